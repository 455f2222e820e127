//! The debug-build implementation of failpoints, which reads their configuration from the environment.

use std::collections::HashMap;
use std::io::Write;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::places;

/// How often a failpoint with the `hold` action checks whether the test has released it, which the test does through
/// the path in `REMUDA_FAILPOINT_GATE`.
const GATE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The action that a failpoint performs when it triggers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailpointAction {
    Abort,
    Error,
    Hold,
    Pause,
    Sleep(u64),
}

impl FailpointAction {
    fn as_str(self) -> &'static str {
        match self {
            FailpointAction::Abort => "abort",
            FailpointAction::Error => "error",
            FailpointAction::Hold => "hold",
            FailpointAction::Pause => "pause",
            FailpointAction::Sleep(_) => "sleep",
        }
    }
}

/// A failpoint that the environment has enabled.
#[derive(Debug)]
pub(super) struct Failpoint {
    pub(super) action: FailpointAction,
    /// If set, the action triggers only the Nth time that the failpoint is reached, counting from 1. If `None`, it
    /// triggers every time.
    pub(super) only: Option<u64>,
    hits: AtomicU64,
}

/// Performs the action configured for the failpoint `name`, if any. The `error` action is ignored.
pub fn hit(name: &'static str) {
    if let Some(action) = triggered_action(name)
        && action != FailpointAction::Error
    {
        perform_action(name, action);
    }
}

/// Performs the action configured for the failpoint `name`, and returns `true` if the caller should simulate a failure.
pub fn fails(name: &'static str) -> bool {
    let Some(action) = triggered_action(name) else { return false };
    perform_action(name, action);
    action == FailpointAction::Error
}

fn triggered_action(name: &'static str) -> Option<FailpointAction> {
    static ENABLED_FAILPOINTS: OnceLock<HashMap<String, Failpoint>> = OnceLock::new();
    let armed = ENABLED_FAILPOINTS.get_or_init(|| {
        let text = std::env::var("REMUDA_FAILPOINTS").unwrap_or_default();
        parse(&text).unwrap_or_else(|reason| panic!("REMUDA_FAILPOINTS: {reason}"))
    });
    let failpoint = armed.get(name)?;
    // Hits do not count until the gate file exists.
    if !is_enabled_by_gate(name) {
        return None;
    }
    let hits = failpoint.hits.fetch_add(1, Ordering::Relaxed) + 1;
    failpoint.only.is_none_or(|only| only == hits).then_some(failpoint.action)
}

/// Returns `true` if the failpoint `name` may trigger now: either `REMUDA_FAILPOINT_GATE` is unset, or the path in it
/// enables this failpoint.
fn is_enabled_by_gate(name: &str) -> bool {
    std::env::var_os("REMUDA_FAILPOINT_GATE").is_none_or(|gate| is_gate_open(Path::new(&gate), name))
}

/// Returns `true` if the path in `REMUDA_FAILPOINT_GATE` currently allows the failpoint `name` to trigger. An existing
/// file allows all failpoints, while a directory must contain a file named after the failpoint.
pub(super) fn is_gate_open(gate: &Path, name: &str) -> bool {
    if gate.is_dir() { gate.join(name).exists() } else { gate.exists() }
}

fn perform_action(name: &'static str, action: FailpointAction) {
    record_hit(name, action);
    match action {
        FailpointAction::Error => {}
        FailpointAction::Abort => std::process::abort(),
        FailpointAction::Hold => {
            while is_enabled_by_gate(name) {
                std::thread::sleep(GATE_POLL_INTERVAL);
            }
        }
        FailpointAction::Pause => loop {
            std::thread::park();
        },
        FailpointAction::Sleep(millis) => std::thread::sleep(Duration::from_millis(millis)),
    }
}

fn record_hit(name: &str, action: FailpointAction) {
    let Some(path) = std::env::var_os("REMUDA_FAILPOINT_MARKS") else { return };
    let line = format!("{name} {} {}\n", action.as_str(), std::process::id());
    let file = std::fs::OpenOptions::new().create(true).append(true).open(&path);
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        panic!("REMUDA_FAILPOINT_MARKS: {}: {error}", path.display());
    }
}

pub(super) fn parse(text: &str) -> Result<HashMap<String, Failpoint>, String> {
    let items = text.split(';').map(str::trim).filter(|item| !item.is_empty());
    items.map(|item| parse_failpoint_entry(item).map_err(|reason| format!("`{item}`: {reason}"))).collect()
}

fn parse_failpoint_entry(item: &str) -> Result<(String, Failpoint), String> {
    let (name, rest) = item.split_once('=').ok_or("expected name=action")?;
    if !places::SERVER.contains(&name) && !places::AGENT.contains(&name) {
        return Err("no failpoint has this name".to_owned());
    }
    let (word, only) = match rest.split_once('*') {
        Some((word, n)) => (word, Some(n.parse().map_err(|_| "expected a number after `*`")?)),
        None => (rest, None),
    };
    let sleep = word.strip_prefix("sleep(").and_then(|rest| rest.strip_suffix(')'));
    let action = match (word, sleep.map(str::parse)) {
        ("abort", _) => FailpointAction::Abort,
        ("error", _) => FailpointAction::Error,
        ("hold", _) => FailpointAction::Hold,
        ("pause", _) => FailpointAction::Pause,
        (_, Some(Ok(millis))) => FailpointAction::Sleep(millis),
        (_, Some(Err(_)) | None) => return Err("expected abort, error, hold, pause or sleep(MILLISECONDS)".to_owned()),
    };
    Ok((name.to_owned(), Failpoint { action, only, hits: AtomicU64::new(0) }))
}
