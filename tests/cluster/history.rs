//! Records a test cluster's calls, responses and watched events, and passes them to the guarantee checkers.
//!
//! A watcher follows the events from the first revision, across any replica failures. At the end, a second watch reads
//! all events again, and both must have received the same.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Result, ensure};
use remuda_client::{Client, From, Part, WatchOptions};
use remuda_tests::guarantees::history::{
    Answer, Call, Condition, Effect, Ending, Event, History, Op, Watch, WatchItem,
};
use remuda_tests::guarantees::{self, Judge};
use remuda_wire::v1;

/// The checkers for the guarantees that can be verified from outside, without host observations or request IDs.
const CHECKERS: [Judge; 8] = [
    guarantees::single_holder::judge,
    guarantees::one_door::judge,
    guarantees::acked_is_durable::judge,
    guarantees::exactly_once::judge,
    guarantees::no_lost_worker::judge,
    guarantees::linearizable::judge,
    guarantees::faithful_events::judge,
    guarantees::resumed_return::judge,
];
/// The event kinds that are worker transitions. Other worker events change neither the state nor the cleaning run.
pub(crate) const TRANSITION_KINDS: [&str; 18] = [
    "WORKER_REGISTERED",
    "WORKER_LEASED",
    "WORKER_RETURNING",
    "WORKER_CLEANED",
    "RUN_FAILED",
    "RUN_REPLACED",
    "WORKER_FAILED",
    "WORKER_SPENT",
    "WORKER_ADMITTED",
    "WORKER_WITHHELD",
    "WORKER_RECHECKED",
    "WORKER_LOST",
    "WORKER_RECONNECTED",
    "WORKER_RETRIED",
    "WORKER_RESUMED",
    "WORKER_MAINTAINED",
    "WORKER_RETIRED",
    "WORKER_GIVEN_UP",
];

/// The time at which a call began, in microseconds since the recorder was created.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallStart(u64);

/// Records the calls that a test makes and the events that a background watcher receives.
pub(crate) struct Recorder {
    began: Instant,
    ops: Mutex<Vec<Op>>,
    watched: Arc<Mutex<Vec<Part>>>,
}

impl Recorder {
    /// Creates a recorder and starts its background watcher.
    pub(crate) fn new(client: &Client) -> Self {
        let watched = Arc::<Mutex<Vec<Part>>>::default();
        let (sink, mut watch) = (Arc::clone(&watched), client.watch(watch_from_start(false)));
        tokio::spawn(async move {
            while let Some(part) = watch.next().await {
                if let Ok(part) = part {
                    sink.lock().unwrap_or_else(PoisonError::into_inner).push(part);
                }
            }
        });
        Self { began: Instant::now(), ops: Mutex::default(), watched }
    }

    /// Returns the start timestamp for a call that is about to be made.
    pub(crate) fn call_start(&self) -> CallStart {
        CallStart(self.now())
    }

    /// Records a call that succeeded.
    pub(crate) fn record_success(&self, asked: CallStart, call: Call, revision: u64, effect: Effect, served_by: u64) {
        let mut ops = self.ops.lock().unwrap_or_else(PoisonError::into_inner);
        let id = ops.len() as u64;
        ops.push(Op {
            id,
            process: format!("call-{id}"),
            invoked_at: asked.0,
            returned_at: Some(self.now()),
            request_id: None,
            attempt: 1,
            not_after: None,
            served_by,
            call,
            answer: Answer::Ok { revision, effect },
        });
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).expect("a test is short")
    }

    /// Runs all checkers on the recorded history, and fails if any guarantee was violated.
    pub(crate) fn check_guarantees(&self, events: Vec<v1::Event>, workers: &[v1::Worker]) -> Result<()> {
        check_no_duplicate_events(&events)?;
        // Ignore the workers of other pools. They belong to fake agents, and each test checks them itself.
        let ours = |event: &v1::Event| event.worker.is_empty() || event.worker.starts_with("pools/default/");
        let events = renumber_ordinals(events.into_iter().filter(ours));
        let agents: BTreeMap<&str, &str> = workers.iter().map(|w| (w.name.as_str(), w.agent.as_str())).collect();
        let convert = |event: &v1::Event| event_from(event, &agents);
        let watched = self.watched.lock().unwrap_or_else(PoisonError::into_inner);
        let items = watched.iter().filter_map(|part| match part {
            Part::Events { events, .. } => {
                let batch = renumber_ordinals(events.iter().filter(|event| ours(event)).cloned());
                (!batch.is_empty()).then(|| WatchItem::Batch(batch.iter().map(convert).collect()))
            }
            Part::Bookmark { revision, .. } => Some(WatchItem::Bookmark(*revision)),
            Part::Workers { .. } => None,
        });
        // Ignore whatever the watcher received after `events` was read.
        let last = events.last().map_or(0, |event| event.revision);
        let items = items.filter(|item| match item {
            WatchItem::Batch(batch) => batch.first().is_some_and(|event| event.revision <= last),
            WatchItem::Bookmark(revision) => *revision <= last,
            WatchItem::From(_) | WatchItem::Compacted(_) => true,
        });
        let items: Vec<_> = std::iter::once(WatchItem::From(0)).chain(items).collect();
        ensure!(items.len() > 1, "the watcher was sent nothing");
        let endings = workers.iter().map(|worker| Ending {
            worker: worker.name.clone(),
            state: condition(worker.state()),
            cordoned: worker.cordon.is_some(),
            agent_alive: true,
            holder_alive: true,
        });
        let history = History {
            to_revision: last,
            events: events.iter().map(convert).collect(),
            ops: self.ops.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            watches: vec![Watch { name: "from the first".into(), prefix: String::new(), items }],
            endings: endings.collect(),
            ..History::default()
        };
        let verdicts: Vec<_> = CHECKERS.iter().map(|checker| checker(&history)).collect();
        let bad: Vec<_> = verdicts.iter().filter(|verdict| !verdict.holds()).collect();
        ensure!(bad.is_empty(), "{bad:#?}");
        let idle = verdicts.iter().find(|verdict| verdict.judged == 0 && verdict.promise != "resumed_return");
        ensure!(history.ops.is_empty() || idle.is_none(), "{idle:?} judged nothing");
        Ok(())
    }
}

fn watch_from_start(no_follow: bool) -> WatchOptions {
    WatchOptions { from: From::Revision(1), no_follow, ..Default::default() }
}

/// Reads all events from the first revision up to the present.
pub(crate) async fn all_events(client: &Client) -> Result<Vec<v1::Event>> {
    let mut watch = client.watch(watch_from_start(true));
    let mut all = Vec::new();
    while let Some(part) = watch.next().await {
        if let Part::Events { events, .. } = part? {
            all.extend(events);
        }
    }
    Ok(all)
}

/// Renumbers the events within each revision, to close the gaps left by filtering.
fn renumber_ordinals(events: impl Iterator<Item = v1::Event>) -> Vec<v1::Event> {
    let mut left: Vec<v1::Event> = Vec::new();
    for mut event in events {
        let last = left.last().filter(|last| last.revision == event.revision);
        event.ordinal = last.map_or(0, |last| last.ordinal + 1);
        left.push(event);
    }
    left
}

/// Checks that no event is duplicated for the same lease, cleaning run or return.
fn check_no_duplicate_events(events: &[v1::Event]) -> Result<()> {
    let mut seen = BTreeSet::new();
    for event in events {
        let token = match event.kind.as_str() {
            "WORKER_LEASED" => event.epoch.to_string(),
            "WORKER_RETURNING" | "WORKER_CLEANED" | "RUN_REPLACED" | "RUN_FAILED" => event.run.to_string(),
            "RETURN_ENDED" => event.return_name.clone(),
            _ => continue,
        };
        ensure!(seen.insert((&event.kind, &event.worker, token)), "a second event: {event:?}");
    }
    Ok(())
}

/// Converts a protobuf event to the form that the checkers use.
fn event_from(event: &v1::Event, agents: &BTreeMap<&str, &str>) -> Event {
    let is_transition = TRANSITION_KINDS.contains(&event.kind.as_str());
    let session = event.detail.strip_prefix("agent ").and_then(|rest| rest.split_once(','));
    let agent = match (event.kind.as_str(), session) {
        ("SESSION_OPENED" | "SESSION_ENDED", Some((agent, _))) => agent,
        _ => agents.get(event.worker.as_str()).copied().unwrap_or_default(),
    };
    Event {
        revision: event.revision,
        ordinal: event.ordinal,
        term: event.term,
        log_time: event.log_time_ms,
        kind: to_pascal_case(&event.kind),
        worker: event.worker.clone(),
        from: is_transition.then(|| condition(event.from())).flatten(),
        to: is_transition.then(|| condition(event.to())).flatten(),
        cause: to_pascal_case(&event.cause),
        epoch: event.epoch,
        run: event.run,
        attempt: event.attempt,
        job: event.job_id.clone(),
        agent: agent.to_owned(),
        verdict: event.detail.split("; ").next().map(to_pascal_case).unwrap_or_default(),
        actor: String::new(),
        deadline: 0,
    }
}

/// Converts a name to Pascal case: `SESSION_OPENED` becomes `SessionOpened`.
fn to_pascal_case(word: &str) -> String {
    let mut made = String::with_capacity(word.len());
    for part in word.split('_') {
        let mut letters = part.chars();
        made.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        made.extend(letters.map(|letter| letter.to_ascii_lowercase()));
    }
    made
}

fn condition(state: v1::worker::State) -> Option<Condition> {
    match state {
        v1::worker::State::Unspecified => None,
        v1::worker::State::Cleaning => Some(Condition::Cleaning),
        v1::worker::State::Ready => Some(Condition::Ready),
        v1::worker::State::Available => Some(Condition::Available),
        v1::worker::State::Busy => Some(Condition::Busy),
        v1::worker::State::Maintenance => Some(Condition::Maintenance),
        v1::worker::State::Lost => Some(Condition::Lost),
        v1::worker::State::Retired => Some(Condition::Retired),
    }
}
