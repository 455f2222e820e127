//! Parses the `report` command of a script into a receipt with the requested faults.

use remuda_harness::{receipt, session_of};
use remuda_registry::plan::{CheckOutcome, CleaningPlan, Receipt, StepOutcome};
use remuda_registry::{Command, SessionId, Token};

use super::{Args, Parsed, worker};
use crate::script::Script;

/// Parses `report w1 [run=3] [session=1]`, followed by any of these:
///
/// * Step faults: `failed=stop`, `timed_out=stop`, `unobserved=files`, `left=sockets`, `omit=files`.
/// * Probe faults: `probe_failed=db`, `probe_unknown=db`, `probe_timed_out=db`.
/// * Measurements: `low=disk|inodes|memory`, `unmeasured=disk`, or a value by name, such as `runnable=9000`,
///   `disk_permille=21` or `oom_host=1`.
/// * Shared residue and declarations: `shared=yes`, `declared=broken`.
pub(super) fn report(script: &Script, args: &mut Args<'_>) -> Parsed<Command> {
    let (worker, row) = worker(script, args)?;
    let cleaning = row.as_ref().and_then(|row| row.cleaning());
    let closed = row.as_ref().and_then(|row| row.closed.as_ref());
    let run = args.token("run")?.or(cleaning.map(|open| open.run)).or(closed.map(|closed| closed.run));
    let session = args.parsed("session")?.map_or(session_of(row.as_ref()), SessionId);
    let latest = script.specs.range((worker.pool.clone(), 0)..=(worker.pool.clone(), u64::MAX)).next_back();
    let generation = cleaning.map_or(latest.map_or(1, |((_, generation), _)| *generation), |open| open.generation);
    let spec = script.specs.get(&(worker.pool.clone(), generation));
    let mut plan = spec.map_or_else(CleaningPlan::default, |spec| spec.plan.clone());
    if let Some(open) = cleaning {
        plan = plan.for_attempt(open.attempt, open.cause);
        plan = if open.stop_only.is_some() { plan.stop_only() } else { plan };
    }
    let mut receipt = receipt::clean(&plan, args.parsed("generation")?.unwrap_or(generation));
    apply_faults(&mut receipt, args)?;
    Ok(Command::CompleteCleaning { worker, run: run.unwrap_or(Token(0)), session, receipt: receipt.into() })
}

fn apply_faults(receipt: &mut Receipt, args: &mut Args<'_>) -> Parsed<()> {
    for (key, outcome) in [
        ("failed", StepOutcome::Failed),
        ("timed_out", StepOutcome::TimedOut),
        ("unsupported", StepOutcome::Unsupported),
        ("unobserved", StepOutcome::Done),
    ] {
        if let Some(name) = args.key(key) {
            let step = receipt::step(receipt, name).ok_or_else(|| format!("no step {name}"))?;
            (step.outcome, step.observed) = (outcome, false);
        }
    }
    if let Some(name) = args.key("left") {
        let step = receipt::step(receipt, name).ok_or_else(|| format!("no step {name}"))?;
        (step.observed, step.left) = (false, 1);
    }
    if let Some(name) = args.key("omit") {
        receipt.steps.retain(|step| &*step.name != name);
    }

    match args.key("low") {
        None => {}
        Some("disk") => receipt.measures.disk_free_bytes = Some(1),
        Some("inodes") => receipt.measures.inodes_free_permille = Some(1),
        Some("memory") => receipt.measures.memory_available_bytes = Some(1),
        Some(what) => return Err(format!("unknown measure {what}").into()),
    }
    if args.key("unmeasured") == Some("disk") {
        receipt.measures.disk_free_bytes = None;
    }

    let m = &mut receipt.measures;
    for (key, place) in [
        ("runnable", &mut m.runnable_per_cpu_permille),
        ("disk_permille", &mut m.disk_free_permille),
        ("cpu", &mut m.cpu_pressure_centipercent),
        ("memory_pressure", &mut m.memory_pressure_centipercent),
        ("io", &mut m.io_pressure_centipercent),
        ("swap", &mut m.swap_used_permille),
        ("read_only", &mut m.read_only),
        ("oom_host", &mut m.oom_kills_host),
        ("oom_worker", &mut m.oom_kills_worker),
        ("skew", &mut m.clock_skew_ms),
        ("round_trip", &mut m.round_trip_ms),
    ] {
        *place = args.parsed(key)?.or(*place);
    }

    for (key, outcome) in [
        ("probe_failed", CheckOutcome::Failed),
        ("probe_unknown", CheckOutcome::Unknown),
        ("probe_timed_out", CheckOutcome::TimedOut),
    ] {
        if let Some(name) = args.key(key) {
            let check = receipt.checks.iter_mut().find(|check| &*check.name == name);
            check.ok_or_else(|| format!("no probe {name}"))?.outcome = outcome;
        }
    }

    receipt.shared_residue = args.key("shared").is_some();
    receipt.declared = args.key("declared").map(super::declared).transpose()?;
    Ok(())
}
