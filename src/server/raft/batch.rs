//! Write batching on the leader: a first-in, first-out queue of commands, drained into frames. A frame is one entry of the log.
//!
//! ```text
//!   propose ─encode─> groups ──> queue ──drain ≤ 256 commands and 1 MiB, stamp──> raft.write(frame).with_leader(term)
//!                                                                  answers, each group's to its caller <──┘
//! ```
//!
//! 1. Commands that are proposed together become *groups*. A group is one buffer, one item of the queue and one answer, so its
//!    commands share what these cost.
//! 2. One task drains the queue while up to four earlier frames are in flight. An entry costs every replica far more than a
//!    command in it. So the next frame goes once it is full, or has as many commands as are still in flight. One or two
//!    callers never wait, and no timer holds anything back.
//! 3. A frame is bounded in bytes, too: a follower must have synced it well before its append stream counts as stalled.
//!
//! Invariants
//! * A group stands in one frame, in the order in which it was proposed.
//! * A frame is written only as the leader of the term it is stamped in.
//! * A caller hears "absent" only where openraft refused the frame before it entered the log. A frame that was
//!   discarded, or whose answer never came, is unknown: an openraft error after that point proves nothing.
//! * A leader that has lost its quorum takes nothing on, and answers at once what it took on before: its callers may
//!   find one that has a quorum long before their deadlines.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use remuda_registry::frame::FrameError;
use remuda_registry::limits::FRAME_COMMANDS_MAX;
use remuda_registry::{EncodedRequests, Frame, Request, Revision};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Interval;

use super::Raft;
use super::clock::{Clock, Stamp, TICK};
use super::metrics::RaftMetrics;
use super::propose::{Committed, ProposeError, Proposed, unknown};
use super::types::{Answer, CommittedLeaderId, Payload, TypeConfig};
use crate::{failpoint, ticks};

/// Commands that may wait in the queue: above that callers are refused at once, instead of after their deadline.
pub const QUEUE_COMMANDS_MAX: usize = 65_536;
/// Bytes of commands in one frame: sent and synced in a fraction of the stall limit. A larger command goes alone.
const FRAME_BYTES_MAX: usize = 1 << 20;
/// Bytes of one command; above that it is refused. Twice what the client port takes as one request, an eighth of what a
/// peer takes as one message.
pub const COMMAND_BYTES_MAX: usize = 8 << 20;
/// Commands that go through the queue as one: a quarter of a frame, so that frames are filled well by groups of any size.
const GROUP_COMMANDS_MAX: usize = FRAME_COMMANDS_MAX / 4;
/// Bytes of a group, for the same reason. A larger command goes alone.
const GROUP_BYTES_MAX: usize = FRAME_BYTES_MAX / 4;
/// Frames of one term between openraft and their answers: one each that is being synced, replicated and applied, and one
/// more so that none of these waits.
const FRAMES_IN_FLIGHT_MAX: usize = 4;
/// A frame's answer is awaited no longer than this, whatever its callers want: a deposed leader's may never come.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(120);

/// Commands on their way into a frame, together.
struct QueueItem {
    /// The commands, encoded where they were proposed.
    requests: EncodedRequests,
    /// Propose them only in this term.
    term: Option<u64>,
    /// Not worth proposing after this.
    deadline: Instant,
    /// Where their answers go.
    answer: Caller,
    /// Their part of [`QUEUE_COMMANDS_MAX`].
    _room: OwnedSemaphorePermit,
}

type Queue = mpsc::UnboundedReceiver<QueueItem>;

/// Who waits for a group: one answer per command, in their order.
struct Caller {
    count: usize,
    answers: oneshot::Sender<Vec<Proposed>>,
}

impl Caller {
    /// Answers each of its commands with this error. The caller may have gone.
    fn fail(self, error: &ProposeError) {
        let _ = self.answers.send(vec![Err(error.clone()); self.count]);
    }
}

/// The sending end of the queue.
#[derive(Clone)]
pub struct Batcher {
    queue: mpsc::UnboundedSender<QueueItem>,
    /// Bounds the queue: one permit for each command.
    room: Arc<Semaphore>,
    metrics: RaftMetrics,
}

impl Batcher {
    /// Starts the task that drains the queue. It ends when the last handle is dropped.
    pub fn start(raft: Raft, clock: Arc<Clock>, metrics: RaftMetrics) -> Batcher {
        let (sender, queue) = mpsc::unbounded_channel();
        let writer = FrameWriter { raft, clock, metrics: metrics.clone() };
        tokio::spawn(run(writer, queue));
        Batcher::new(sender, metrics)
    }

    fn new(queue: mpsc::UnboundedSender<QueueItem>, metrics: RaftMetrics) -> Batcher {
        Batcher { queue, room: Arc::new(Semaphore::new(QUEUE_COMMANDS_MAX)), metrics }
    }

    /// Queues `requests` in their order and waits for their answers until `deadline`.
    pub async fn propose(&self, term: Option<u64>, requests: Vec<Request>, deadline: Instant) -> Vec<Proposed> {
        let parts = group(&requests);
        drop(requests);
        self.propose_parts(term, parts, deadline).await
    }

    /// As [`Batcher::propose`], the requests of a frame in which a follower hands them on.
    ///
    /// # Errors
    /// This replica does not understand them; nothing of them was proposed.
    pub async fn propose_frame(
        &self,
        term: Option<u64>,
        frame: &[u8],
        deadline: Instant,
    ) -> Result<Vec<Proposed>, FrameError> {
        let parts = group_frame(frame)?;
        Ok(self.propose_parts(term, parts, deadline).await)
    }

    async fn propose_parts(&self, term: Option<u64>, parts: Vec<Part>, deadline: Instant) -> Vec<Proposed> {
        let count: usize = parts.iter().map(Part::count).sum();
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
                    Ok(Err(_)) => unknown("the replica stopped before the answer came"),
                    Err(_) => unknown("the deadline passed before the answer came"),
                },
                Err(error) => error,
            };
            answers.extend(std::iter::repeat_n(Err(error), count));
        }
        answers
    }

    /// Puts a part into the queue: how many commands it has, and where their answers come.
    fn enqueue(
        &self,
        part: Part,
        term: Option<u64>,
        deadline: Instant,
    ) -> (usize, Result<oneshot::Receiver<Vec<Proposed>>, ProposeError>) {
        let requests = match part {
            Part::Group(requests) => requests,
            Part::TooLarge(bytes) => {
                return (1, Err(not_accepted(&format!("a command of {bytes} bytes is too large"))));
            }
        };
        let count = requests.count();
        let Ok(room) = Arc::clone(&self.room).try_acquire_many_owned(count as u32) else {
            return (count, Err(not_accepted("the leader's queue is full")));
        };
        let (answers, wait) = oneshot::channel();
        let sent =
            self.queue.send(QueueItem { requests, term, deadline, answer: Caller { count, answers }, _room: room });
        (count, sent.map(|()| wait).map_err(|_| not_accepted("the replica is stopping")))
    }
}

/// What becomes of commands that are proposed together, in their order.
#[derive(Debug, PartialEq)]
enum Part {
    /// They go through the queue as one.
    Group(EncodedRequests),
    /// One command of so many bytes, which is more than any may have.
    TooLarge(usize),
}

impl Part {
    fn count(&self) -> usize {
        match self {
            Part::Group(requests) => requests.count(),
            Part::TooLarge(_) => 1,
        }
    }
}

/// Encodes requests in groups; a large one goes alone.
fn group(requests: &[Request]) -> Vec<Part> {
    let mut parts = Vec::with_capacity(requests.len().div_ceil(GROUP_COMMANDS_MAX));
    let mut group = EncodedRequests::default();
    for (at, request) in requests.iter().enumerate() {
        if group.count() == 0 {
            group = EncodedRequests::with_room((requests.len() - at).min(GROUP_COMMANDS_MAX));
        }
        let size = group.push(request);
        let outgrown = group.count() > 1 && group.size() > GROUP_BYTES_MAX;
        if outgrown || size > COMMAND_BYTES_MAX {
            let last = group.pop(size);
            if group.count() > 0 {
                parts.push(Part::Group(std::mem::take(&mut group)));
            }
            if size > COMMAND_BYTES_MAX {
                parts.push(Part::TooLarge(size));
            } else {
                group = last;
            }
        }
        if group.count() == GROUP_COMMANDS_MAX {
            parts.push(Part::Group(std::mem::take(&mut group)));
        }
    }
    if group.count() > 0 {
        parts.push(Part::Group(group));
    }
    parts
}

/// The requests that a follower hands on in a frame, as its bytes have them where they are one group. They are decoded all the
/// same: what is in the log every replica must understand, or it stops.
///
/// # Errors
/// This replica does not understand them.
fn group_frame(frame: &[u8]) -> Result<Vec<Part>, FrameError> {
    let requests = Frame::decode(frame)?.requests;
    let fits =
        |group: &EncodedRequests| (1..=GROUP_COMMANDS_MAX).contains(&group.count()) && group.size() <= GROUP_BYTES_MAX;
    let whole = EncodedRequests::of_frame(frame).filter(fits);
    Ok(whole.map_or_else(|| group(&requests), |whole| vec![Part::Group(whole)]))
}

/// What the draining task works with.
struct FrameWriter {
    raft: Raft,
    clock: Arc<Clock>,
    metrics: RaftMetrics,
}

async fn run(writer: FrameWriter, mut queue: Queue) {
    let mut places = Places::new();
    let mut gathered: VecDeque<QueueItem> = VecDeque::with_capacity(FRAME_COMMANDS_MAX);
    loop {
        if gathered.is_empty() {
            let Some(item) = queue.recv().await else { return };
            gathered.push_back(item);
        }
        let Some(place) = places.next(&writer.clock, &mut queue, &mut gathered).await else {
            // Earlier frames may keep their places until another leader has decided on them.
            gathered.drain(..).for_each(|item| refuse(item.answer));
            continue;
        };
        let frame = next_frame(&mut gathered, |item| (item.requests.count(), item.requests.size()));
        send(&writer, frame, place).await;
    }
}

/// The places of frames under way. Each term has its own: openraft answers those of an earlier one in its own time, and a
/// leader that is elected again must not wait for that.
struct Places {
    term: Option<u64>,
    pipeline: Arc<Pipeline>,
    /// When to look whether this replica still leads.
    looks: Interval,
}

/// The frames of a term that are under way.
#[derive(Default)]
struct Pipeline {
    load: Mutex<Load>,
    /// Notified when one has ended.
    freed: Notify,
}

#[derive(Default)]
struct Load {
    frames: usize,
    commands: usize,
}

/// Why a frame cannot go yet.
#[derive(Debug, PartialEq, Eq)]
enum Lack {
    /// All places are taken.
    Place,
    /// It has fewer commands than are under way.
    Commands,
}

/// A frame's place, until it is answered.
struct Place {
    pipeline: Arc<Pipeline>,
    commands: usize,
}

impl Places {
    /// All free. Needs a tokio runtime.
    fn new() -> Self {
        Self { term: None, pipeline: Arc::default(), looks: ticks::every(TICK) }
    }

    /// A place for what is gathered, once there is enough of it; gathers meanwhile. `None` where this replica does not lead, or
    /// leads without a quorum.
    async fn next(&mut self, clock: &Clock, queue: &mut Queue, gathered: &mut VecDeque<QueueItem>) -> Option<Place> {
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
            let lack = match Pipeline::enter(&self.pipeline, commands.min(FRAME_COMMANDS_MAX)) {
                Ok(place) => return Some(place),
                Err(lack) => lack,
            };
            tokio::select! {
                biased;
                () = self.pipeline.freed.notified() => {}
                Some(item) = queue.recv(), if lack == Lack::Commands => gathered.push_back(item),
                _ = self.looks.tick() => {}
            }
        }
    }
}

impl Pipeline {
    /// A place for a frame of so many commands.
    fn enter(pipeline: &Arc<Self>, commands: usize) -> Result<Place, Lack> {
        let mut load = pipeline.load.lock();
        if load.frames == FRAMES_IN_FLIGHT_MAX {
            return Err(Lack::Place);
        }
        if commands < load.commands.min(FRAME_COMMANDS_MAX) {
            return Err(Lack::Commands);
        }
        load.frames += 1;
        load.commands += commands;
        Ok(Place { pipeline: Arc::clone(pipeline), commands })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut load = self.pipeline.load.lock();
        load.frames -= 1;
        load.commands -= self.commands;
        drop(load);
        self.pipeline.freed.notify_one();
    }
}

/// Answers a caller that this replica cannot take its commands on.
fn refuse(caller: Caller) {
    caller.fail(&ProposeError::NoLeader { hint: None });
}

/// Takes what fits into one frame, at least one. `size` returns commands and bytes.
fn next_frame<T>(gathered: &mut VecDeque<T>, size: impl Fn(&T) -> (usize, usize)) -> Vec<T> {
    let (mut count, mut commands, mut bytes) = (0, 0, 0);
    for item in gathered.iter() {
        let (more, larger) = size(item);
        (commands, bytes) = (commands + more, bytes + larger);
        if count > 0 && (commands > FRAME_COMMANDS_MAX || bytes > FRAME_BYTES_MAX) {
            break;
        }
        count += 1;
    }
    gathered.drain(..count).collect()
}

/// Stamps the items that are still wanted in the current term and hands their frame to openraft.
async fn send(writer: &FrameWriter, items: Vec<QueueItem>, place: Place) {
    let FrameWriter { raft, clock, metrics } = writer;
    let term = clock.leads_in().filter(|_| !clock.has_lost_quorum());
    let now = Instant::now();
    let (mut requests, mut answers) = (Vec::with_capacity(items.len()), Vec::with_capacity(items.len()));
    for item in items {
        // A caller that is gone, or late, is spared the work: nothing of it is in the log.
        if item.deadline <= now {
            item.answer.fail(&not_accepted("the deadline passed while the command waited for the leader"));
        } else if term.is_none() || item.term.is_some_and(|wanted| Some(wanted) != term) {
            refuse(item.answer);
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
    let frame = Frame::join(term, stamp.time, wall_ms(), stamp.gap, &requests);
    let (responder, response) = ProgressResponder::<TypeConfig, ClientWriteResult<TypeConfig>>::complete_only();
    failpoint::hit("propose.before_write");
    let write = raft.write(Payload::from(frame)).with_leader(CommittedLeaderId::new(term)).responder(responder);
    let began = Instant::now();
    if let Err(fatal) = write.await {
        return fail_all(answers, &unknown(&format!("the replica has stopped: {fatal}")));
    }
    let (clock, commit_seconds) = (Arc::clone(clock), metrics.commit_seconds.clone());
    tokio::spawn(async move {
        let mut response = std::pin::pin!(tokio::time::timeout(ANSWER_WAIT_MAX, response));
        let (response, answers) = tokio::select! {
            biased;
            response = &mut response => (response, Some(answers)),
            () = lost_quorum(&clock) => {
                fail_all(answers, &unknown("the leader has lost its quorum"));
                // The frame is still openraft's, and keeps its place.
                (response.await, None)
            }
        };
        let response = response.ok().and_then(Result::ok);
        drop(place);
        if matches!(response, Some(Ok(_))) {
            commit_seconds.observe(began.elapsed().as_secs_f64());
        }
        finish(&clock, term, stamp, response, answers);
    });
}

/// Resolves when this replica leads without a quorum.
async fn lost_quorum(clock: &Clock) {
    let mut looks = tokio::time::interval(TICK);
    loop {
        looks.tick().await;
        if clock.has_lost_quorum() {
            return;
        }
    }
}

/// Gives each caller that still waits its part of what became of the frame.
fn finish(
    clock: &Clock,
    term: u64,
    stamp: Stamp,
    response: Option<ClientWriteResult<TypeConfig>>,
    callers: Option<Vec<Caller>>,
) {
    let error = match response {
        Some(Ok(response)) => {
            failpoint::hit("propose.after_commit");
            if let Some(callers) = callers {
                deliver(response.data, callers);
            }
            return;
        }
        Some(Err(ClientWriteError::ForwardToLeader(_))) => {
            if stamp.gap {
                clock.mark_gap_again(term);
            }
            ProposeError::NoLeader { hint: None }
        }
        Some(Err(error)) => unknown(&format!("the entry was not applied here: {error}")),
        None => unknown("the log did not answer"),
    };
    fail_all(callers.unwrap_or_default(), &error);
}

/// Answers all commands of these callers with this error.
fn fail_all(callers: Vec<Caller>, error: &ProposeError) {
    callers.into_iter().for_each(|caller| caller.fail(error));
}

fn deliver(answer: Answer, callers: Vec<Caller>) {
    let commands: usize = callers.iter().map(|caller| caller.count).sum();
    assert_eq!(answer.results.len(), commands, "apply answers every command of a frame");
    let (revision, term, repeated) = (Revision(answer.revision), answer.term, answer.repeated);
    let mut committed = (0..).zip(answer.results).map(|(ordinal, result)| {
        let first = repeated.get(&ordinal).copied();
        Ok(Committed { revision, term, ordinal, result, first })
    });
    for caller in callers {
        // A caller that has gone does not hear it.
        let _ = caller.answers.send(committed.by_ref().take(caller.count).collect());
    }
}

/// The wall clock in milliseconds since 1970.
pub(crate) fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn not_accepted(reason: &str) -> ProposeError {
    ProposeError::NotAccepted { reason: reason.to_owned() }
}

#[cfg(test)]
mod tests;
