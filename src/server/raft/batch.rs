//! Write batching on the leader. Commands wait in a FIFO queue and are drained into *frames*. A frame is a batch of
//! commands that becomes one Raft log entry.
//!
//! ```text
//!   propose ─encode─> groups ──> queue ──drain ≤ 256 commands and 1 MiB, stamp──> raft.write(frame).with_leader(term)
//!                                                               results, sent to each group's caller <──┘
//! ```
//!
//! 1. Commands that are proposed together form *groups*. A group uses one buffer, one queue item and one response, so
//!    its commands share that overhead.
//! 2. One task drains the queue while up to four earlier frames are in flight. An entry costs every replica far more
//!    than a command within it, so the next frame is sent only when it is full or has as many commands as are still in
//!    flight. One or two callers never wait, and there is no batching timer.
//! 3. A frame's size in bytes is limited too, because a follower must sync it well before its append stream is
//!    considered stalled.
//!
//! # Invariants
//! * A group is never split across frames, and its commands stay in the order in which they were proposed.
//! * A frame is written only while this replica leads the term that the frame is stamped with.
//! * A caller is told that its command had no effect only if the frame was rejected before it entered the log. If the
//!   frame was discarded later, or no response arrived, the outcome is unknown, because an openraft error at that point
//!   proves nothing.
//! * A leader that has lost its quorum accepts no commands and immediately fails those in flight, so that their callers
//!   can find a working leader well before their deadlines.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use remuda_registry::frame::FrameError;
use remuda_registry::limits::FRAME_COMMANDS_MAX;
use remuda_registry::{Command, EncodedRequests, Frame, Request, Revision};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Interval;

use super::Raft;
use super::clock::{Clock, Stamp, TICK};
use super::metrics::RaftMetrics;
use super::propose::{Committed, ProposeError, Proposed, outcome_unknown};
use super::types::{Answer, CommittedLeaderId, Payload, TypeConfig};
use super::wall_clocks::WallClocks;
use crate::failpoint;
use crate::util::ticks;

/// The maximum number of commands in the queue. Beyond it, callers are rejected immediately instead of timing out.
pub(crate) const QUEUE_COMMANDS_MAX: usize = 65_536;
/// The maximum size in bytes of the commands in one log entry (frame), chosen so that the entry is sent and synced well
/// before the replica counts as stalled. A larger command gets an entry to itself.
const MAX_FRAME_BYTES: usize = 1 << 20;
/// The maximum size of one command in bytes. It is twice the size limit of a client request and an eighth of the size
/// limit of a peer message.
pub(crate) const COMMAND_BYTES_MAX: usize = 8 << 20;
/// The maximum number of commands that go through the queue as one item (a group). It is a quarter of what a log entry
/// holds, so that groups of any size fill entries well.
const MAX_GROUP_COMMANDS: usize = FRAME_COMMANDS_MAX / 4;
/// The maximum size in bytes of the commands that go through the queue as one item (a group). It is a quarter of what a
/// log entry holds. A larger command gets a group to itself.
const MAX_GROUP_BYTES: usize = MAX_FRAME_BYTES / 4;
/// The maximum number of log entries (frames) in flight per term: one being synced, one being replicated, one being
/// applied, and a spare so that no stage sits idle.
const MAX_FRAMES_IN_FLIGHT: usize = 4;
/// The longest time to wait for the result of a proposed log entry, regardless of the callers' deadlines. A deposed
/// leader may never get the result.
const FRAME_RESULT_TIMEOUT: Duration = Duration::from_secs(120);

/// A group of commands that is waiting in the leader's queue to be put into a log entry.
struct QueueItem {
    /// The commands, already encoded by the task that proposed them.
    requests: EncodedRequests,
    /// If set, the commands may only be proposed in this term.
    term: Option<u64>,
    /// The time after which the commands are rejected instead of proposed.
    deadline: Instant,
    /// The caller that receives the results.
    answer: WaitingCaller,
    /// The permits that count these commands against [`QUEUE_COMMANDS_MAX`].
    _permits: OwnedSemaphorePermit,
}

type Queue = mpsc::UnboundedReceiver<QueueItem>;

/// A caller that is waiting for the results of its queued commands. It receives one result per command, in order.
struct WaitingCaller {
    count: usize,
    answers: oneshot::Sender<Vec<Proposed>>,
}

impl WaitingCaller {
    /// Fails each of the caller's commands with `error`. Does nothing if the caller has stopped waiting.
    fn fail(self, error: &ProposeError) {
        let _ = self.answers.send(vec![Err(error.clone()); self.count]);
    }
}

/// A handle for submitting commands to the leader's batching queue.
#[derive(Clone)]
pub(crate) struct Batcher {
    queue: mpsc::UnboundedSender<QueueItem>,
    /// Limits the length of the queue, with one permit per command.
    capacity: Arc<Semaphore>,
    metrics: RaftMetrics,
}

impl Batcher {
    /// Spawns the task that drains the queue. The task exits when the last handle is dropped.
    pub(crate) fn start(raft: Raft, clock: Arc<Clock>, wall_clocks: Arc<WallClocks>, metrics: RaftMetrics) -> Batcher {
        let (sender, queue) = mpsc::unbounded_channel();
        let writer = FrameWriter { raft, clock, wall_clocks, metrics: metrics.clone() };
        tokio::spawn(run(writer, queue));
        Batcher::new(sender, metrics)
    }

    fn new(queue: mpsc::UnboundedSender<QueueItem>, metrics: RaftMetrics) -> Batcher {
        Batcher { queue, capacity: Arc::new(Semaphore::new(QUEUE_COMMANDS_MAX)), metrics }
    }

    /// Queues `requests` in order and waits until `deadline` for their results.
    pub(crate) async fn propose(&self, term: Option<u64>, requests: Vec<Request>, deadline: Instant) -> Vec<Proposed> {
        let parts = split_into_groups(&requests);
        drop(requests);
        self.propose_parts(term, parts, deadline).await
    }

    /// Like [`Batcher::propose`], but takes an already encoded batch of requests that a follower has forwarded.
    ///
    /// # Errors
    /// Fails if this replica cannot decode the frame. None of its requests are proposed in that case.
    pub(crate) async fn propose_frame(
        &self,
        term: Option<u64>,
        frame: &[u8],
        deadline: Instant,
    ) -> Result<Vec<Proposed>, FrameError> {
        let parts = split_forwarded_frame(frame)?;
        Ok(self.propose_parts(term, parts, deadline).await)
    }

    async fn propose_parts(&self, term: Option<u64>, parts: Vec<ProposalPart>, deadline: Instant) -> Vec<Proposed> {
        let count: usize = parts.iter().map(ProposalPart::count).sum();
        let _pending = self.metrics.pending(count);
        let mut answers = Vec::with_capacity(count);
        let waits: Vec<_> = parts.into_iter().map(|part| self.enqueue(part, term, deadline)).collect();
        for (count, wait) in waits {
            let error = match wait {
                Ok(wait) => match tokio::time::timeout_at(deadline.into(), wait).await {
                    Ok(Ok(part)) => {
                        answers.extend(part);
                        continue;
                    }
                    Ok(Err(_)) => outcome_unknown("the replica stopped before the result arrived"),
                    Err(_) => outcome_unknown("the deadline passed before the result arrived"),
                },
                Err(error) => error,
            };
            answers.extend(std::iter::repeat_n(Err(error), count));
        }
        answers
    }

    /// Adds `part`, a group of consecutive commands from one proposal, to the leader's queue. Returns the number of
    /// commands, and either a receiver for their results or the reason why they were rejected.
    fn enqueue(
        &self,
        part: ProposalPart,
        term: Option<u64>,
        deadline: Instant,
    ) -> (usize, Result<oneshot::Receiver<Vec<Proposed>>, ProposeError>) {
        let requests = match part {
            ProposalPart::Group(requests) => requests,
            ProposalPart::TooLarge(bytes) => {
                return (1, Err(not_accepted_error(&format!("a command of {bytes} bytes is too large"))));
            }
        };

        let count = requests.count();
        let Ok(capacity) = Arc::clone(&self.capacity).try_acquire_many_owned(count as u32) else {
            return (count, Err(not_accepted_error("the leader's queue is full")));
        };

        let (answers, wait) = oneshot::channel();
        let sent = self.queue.send(QueueItem {
            requests,
            term,
            deadline,
            answer: WaitingCaller { count, answers },
            _permits: capacity,
        });
        (count, sent.map(|()| wait).map_err(|_| not_accepted_error("the replica is stopping")))
    }
}

/// A run of consecutive commands from one proposal, which is either queued or rejected as a whole.
#[derive(Debug, PartialEq)]
enum ProposalPart {
    /// Commands that go through the queue as one item.
    Group(EncodedRequests),
    /// A single command that exceeds [`COMMAND_BYTES_MAX`], with its size in bytes.
    TooLarge(usize),
}

impl ProposalPart {
    fn count(&self) -> usize {
        match self {
            ProposalPart::Group(requests) => requests.count(),
            ProposalPart::TooLarge(_) => 1,
        }
    }
}

/// Encodes `requests` and splits them into groups, each of which goes through the queue as one item. A large request
/// gets a group to itself.
fn split_into_groups(requests: &[Request]) -> Vec<ProposalPart> {
    let mut parts = Vec::with_capacity(requests.len().div_ceil(MAX_GROUP_COMMANDS));
    let mut group = EncodedRequests::default();
    for (index, request) in requests.iter().enumerate() {
        if group.count() == 0 {
            group = EncodedRequests::with_room((requests.len() - index).min(MAX_GROUP_COMMANDS));
        }
        let size = group.push(request);

        let is_group_too_large = group.count() > 1 && group.size() > MAX_GROUP_BYTES;
        if is_group_too_large || size > COMMAND_BYTES_MAX {
            let last = group.pop(size);
            if group.count() > 0 {
                parts.push(ProposalPart::Group(std::mem::take(&mut group)));
            }
            if size > COMMAND_BYTES_MAX {
                parts.push(ProposalPart::TooLarge(size));
            } else {
                group = last;
            }
        }

        if group.count() == MAX_GROUP_COMMANDS {
            parts.push(ProposalPart::Group(std::mem::take(&mut group)));
        }
    }

    if group.count() > 0 {
        parts.push(ProposalPart::Group(group));
    }
    parts
}

/// Splits an encoded batch of requests from a follower into queue items, reusing its bytes if it fits into one item.
///
/// The frame is decoded even then, because a replica stops if it finds an entry in the log that it cannot decode.
///
/// # Errors
/// Fails if this replica cannot decode the frame.
fn split_forwarded_frame(frame: &[u8]) -> Result<Vec<ProposalPart>, FrameError> {
    let requests = Frame::decode(frame)?.requests;
    let fits =
        |group: &EncodedRequests| (1..=MAX_GROUP_COMMANDS).contains(&group.count()) && group.size() <= MAX_GROUP_BYTES;
    let whole = EncodedRequests::of_frame(frame).filter(fits);
    Ok(whole.map_or_else(|| split_into_groups(&requests), |whole| vec![ProposalPart::Group(whole)]))
}

/// The handles that the batching task needs to submit batches of commands to Raft.
struct FrameWriter {
    raft: Raft,
    clock: Arc<Clock>,
    wall_clocks: Arc<WallClocks>,
    metrics: RaftMetrics,
}

async fn run(writer: FrameWriter, mut queue: Queue) {
    let mut slots = FrameSlots::new();
    let mut gathered: VecDeque<QueueItem> = VecDeque::with_capacity(FRAME_COMMANDS_MAX);
    loop {
        if gathered.is_empty() {
            let Some(item) = queue.recv().await else { return };
            gathered.push_back(item);
        }
        let Some(slot) = slots.next(&writer.clock, &mut queue, &mut gathered).await else {
            // Reject the commands now, because earlier frames may hold their slots until a new leader decides their
            // fate.
            gathered.drain(..).for_each(|item| reject_as_not_leader(item.answer));
            continue;
        };
        let frame = take_items_for_frame(&mut gathered, |item| (item.requests.count(), item.requests.size()));
        submit_frame(&writer, frame, slot).await;
    }
}

/// Limits the number of log entries (frames) in flight. Each term has its own slots, because openraft may take a long
/// time to resolve the entries of an earlier term, and a re-elected leader must not wait for them.
struct FrameSlots {
    term: Option<u64>,
    pipeline: Arc<TermPipeline>,
    /// The interval at which a waiting task checks whether this replica is still the leader.
    leadership_checks: Interval,
}

/// Tracks the log entries that have been proposed in one term and have no result yet.
#[derive(Default)]
struct TermPipeline {
    load: Mutex<InFlightCounts>,
    /// Notified when a proposed log entry completes, which makes room for another.
    freed: Notify,
}

#[derive(Default)]
struct InFlightCounts {
    frames: usize,
    commands: usize,
}

/// The reason why the next batch of commands cannot be submitted to Raft yet.
#[derive(Debug, PartialEq, Eq)]
enum FrameDelayReason {
    /// The maximum number of log entries is already in flight.
    NoFreeSlot,
    /// The batch has fewer commands than are already in flight, so it waits for more.
    TooFewCommands,
}

/// A guard that counts a proposed log entry as in flight until it is dropped.
struct FrameSlot {
    pipeline: Arc<TermPipeline>,
    commands: usize,
}

impl FrameSlots {
    /// Creates the limiter with no log entries in flight. Must be called within a tokio runtime.
    fn new() -> Self {
        Self { term: None, pipeline: Arc::default(), leadership_checks: ticks::aligned_interval(TICK) }
    }

    /// Waits until another log entry may be proposed, meanwhile moving commands from `queue` into `gathered`. Returns a
    /// guard that counts the entry as in flight, or `None` if this replica is not the leader or has lost its quorum.
    async fn next(
        &mut self,
        clock: &Clock,
        queue: &mut Queue,
        gathered: &mut VecDeque<QueueItem>,
    ) -> Option<FrameSlot> {
        loop {
            let term = clock.leads_in().filter(|_| !clock.has_lost_quorum())?;
            if self.term != Some(term) {
                (self.term, self.pipeline) = (Some(term), Arc::default());
            }

            let mut commands: usize = gathered.iter().map(|item| item.requests.count()).sum();
            while commands < FRAME_COMMANDS_MAX
                && let Ok(item) = queue.try_recv()
            {
                commands += item.requests.count();
                gathered.push_back(item);
            }

            let reason = match TermPipeline::try_acquire_slot(&self.pipeline, commands.min(FRAME_COMMANDS_MAX)) {
                Ok(slot) => return Some(slot),
                Err(reason) => reason,
            };
            tokio::select! {
                biased;
                () = self.pipeline.freed.notified() => {}
                Some(item) = queue.recv(), if reason == FrameDelayReason::TooFewCommands => gathered.push_back(item),
                _ = self.leadership_checks.tick() => {}
            }
        }
    }
}

impl TermPipeline {
    /// Checks whether a log entry with this many commands may be proposed now. Returns a guard that counts the entry as
    /// in flight, or the reason why the entry must wait.
    fn try_acquire_slot(pipeline: &Arc<Self>, commands: usize) -> Result<FrameSlot, FrameDelayReason> {
        let mut load = pipeline.load.lock();
        if load.frames == MAX_FRAMES_IN_FLIGHT {
            return Err(FrameDelayReason::NoFreeSlot);
        }
        if commands < load.commands.min(FRAME_COMMANDS_MAX) {
            return Err(FrameDelayReason::TooFewCommands);
        }
        load.frames += 1;
        load.commands += commands;
        Ok(FrameSlot { pipeline: Arc::clone(pipeline), commands })
    }
}

impl Drop for FrameSlot {
    fn drop(&mut self) {
        let mut load = self.pipeline.load.lock();
        load.frames -= 1;
        load.commands -= self.commands;
        drop(load);
        self.pipeline.freed.notify_one();
    }
}

/// Tells `caller` that this replica is not a leader that can accept its commands.
fn reject_as_not_leader(caller: WaitingCaller) {
    caller.fail(&ProposeError::NoLeader { hint: None });
}

/// Removes and returns as many queued items as fit into one log entry, but at least one. `size` returns an item's
/// number of commands and bytes.
fn take_items_for_frame<T>(gathered: &mut VecDeque<T>, size: impl Fn(&T) -> (usize, usize)) -> Vec<T> {
    let mut count = 0;
    let mut commands = 0;
    let mut bytes = 0;
    for item in gathered.iter() {
        let (item_commands, item_bytes) = size(item);
        (commands, bytes) = (commands + item_commands, bytes + item_bytes);
        if count > 0 && (commands > FRAME_COMMANDS_MAX || bytes > MAX_FRAME_BYTES) {
            break;
        }
        count += 1;
    }
    gathered.drain(..count).collect()
}

/// Combines the queued commands in `items` into one timestamped log entry and submits it to openraft. Commands are
/// rejected if their deadline has passed or they are restricted to another term.
async fn submit_frame(writer: &FrameWriter, items: Vec<QueueItem>, slot: FrameSlot) {
    let FrameWriter { raft, clock, wall_clocks, metrics } = writer;
    let term = clock.leads_in().filter(|_| !clock.has_lost_quorum());
    let now = Instant::now();

    let mut requests = Vec::with_capacity(items.len());
    let mut answers = Vec::with_capacity(items.len());
    for item in items {
        // Skip commands whose deadline has passed. They never enter the log.
        if item.deadline <= now {
            item.answer.fail(&not_accepted_error("the deadline passed while the command waited for the leader"));
        } else if term.is_none() || item.term.is_some_and(|wanted| Some(wanted) != term) {
            reject_as_not_leader(item.answer);
        } else {
            requests.push(item.requests);
            answers.push(item.answer);
        }
    }

    let Some((term, stamp)) = term.and_then(|term| clock.stamp(term).map(|stamp| (term, stamp))) else {
        return fail_all(answers, &ProposeError::NoLeader { hint: None });
    };
    if requests.is_empty() {
        if stamp.gap {
            clock.mark_gap_again(term);
        }
        return;
    }

    let frame = Frame::join(term, stamp.time, wall_clocks.correct(wall_ms(), Instant::now()), stamp.gap, &requests);
    let (responder, response) = ProgressResponder::<TypeConfig, ClientWriteResult<TypeConfig>>::complete_only();
    // Tests aim the failpoints at a command, which a tick could precede at any moment.
    let has_failpoints = cfg!(debug_assertions) && !is_tick(&requests);
    if has_failpoints {
        failpoint::hit("propose.before_write");
    }

    let write = raft.write(Payload::from(frame)).with_leader(CommittedLeaderId::new(term)).responder(responder);
    let started = Instant::now();
    if let Err(fatal) = write.await {
        return fail_all(answers, &outcome_unknown(&format!("the replica has stopped: {fatal}")));
    }

    let clock = Arc::clone(clock);
    let commit_seconds = metrics.commit_seconds.clone();
    tokio::spawn(async move {
        let mut response = std::pin::pin!(tokio::time::timeout(FRAME_RESULT_TIMEOUT, response));
        let (response, answers) = tokio::select! {
            biased;
            response = &mut response => (response, Some(answers)),
            () = wait_for_quorum_loss(&clock) => {
                fail_all(answers, &outcome_unknown("the leader has lost its quorum"));
                // The frame keeps its slot until openraft resolves it.
                (response.await, None)
            }
        };

        let response = response.ok().and_then(Result::ok);
        drop(slot);
        if matches!(response, Some(Ok(_))) {
            commit_seconds.observe(started.elapsed().as_secs_f64());
            if has_failpoints {
                failpoint::hit("propose.after_commit");
            }
        }
        finish_frame(&clock, term, stamp, response, answers);
    });
}

/// Returns `true` if this batch of requests does nothing but advance the replicated clock.
fn is_tick(requests: &[EncodedRequests]) -> bool {
    let mut tick = EncodedRequests::default();
    tick.push(&Request::unmarked(Command::Tick));
    requests == [tick]
}

/// Waits until this replica is a leader that has lost its quorum.
async fn wait_for_quorum_loss(clock: &Clock) {
    let mut leadership_checks = tokio::time::interval(TICK);
    loop {
        leadership_checks.tick().await;
        if clock.has_lost_quorum() {
            return;
        }
    }
}

/// Sends the results of a proposed log entry to the callers that are still waiting for them.
fn finish_frame(
    clock: &Clock,
    term: u64,
    stamp: Stamp,
    response: Option<ClientWriteResult<TypeConfig>>,
    callers: Option<Vec<WaitingCaller>>,
) {
    let error = match response {
        Some(Ok(response)) => {
            if let Some(callers) = callers {
                deliver_results(response.data, callers);
            }
            return;
        }
        Some(Err(ClientWriteError::ForwardToLeader(_))) => {
            if stamp.gap {
                clock.mark_gap_again(term);
            }
            ProposeError::NoLeader { hint: None }
        }
        Some(Err(error)) => outcome_unknown(&format!("this replica did not apply the command's log entry: {error}")),
        None => outcome_unknown("the Raft log returned no result for the entry"),
    };
    fail_all(callers.unwrap_or_default(), &error);
}

/// Fails all commands of `callers` with `error`.
fn fail_all(callers: Vec<WaitingCaller>, error: &ProposeError) {
    callers.into_iter().for_each(|caller| caller.fail(error));
}

fn deliver_results(answer: Answer, callers: Vec<WaitingCaller>) {
    let commands: usize = callers.iter().map(|caller| caller.count).sum();
    assert_eq!(answer.results.len(), commands, "applying a frame returns one result per command");
    let revision = Revision(answer.revision);
    let term = answer.term;
    let repeated = answer.repeated;
    let mut committed = (0..).zip(answer.results).map(|(ordinal, result)| {
        let first = repeated.get(&ordinal).copied();
        Ok(Committed { revision, term, ordinal, result, first })
    });
    for caller in callers {
        // The send fails only if the caller has stopped waiting.
        let _ = caller.answers.send(committed.by_ref().take(caller.count).collect());
    }
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
pub(crate) fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn not_accepted_error(reason: &str) -> ProposeError {
    ProposeError::NotAccepted { reason: reason.to_owned() }
}

#[cfg(test)]
mod tests;
