//! The additional output of `remuda-demo --verbose`.

use super::{STUBBORN_JOB, UNHEALTHY_JOB};
use crate::answers::{Event, Return, Worker, short, word};
use crate::jobs;
use crate::report::heading;

/// Prints every worker and return, and the events of the two returns that were disturbed.
pub(super) fn print(workers: &[Worker], returns: &[Return], events: &[Event]) {
    heading("Workers");
    println!("  {:<24} {:<12} {:>4}  last return", "worker", "state", "uses");
    for Worker { name, state, uses, last_return } in workers {
        println!("  {:<24} {:<12} {uses:>4}  {}", short(name), word(state), short(last_return));
    }
    heading("Returns");
    returns.iter().for_each(print_return);
    let disturbed = [jobs::id(UNHEALTHY_JOB), jobs::id(STUBBORN_JOB)];
    for ret in returns.iter().filter(|ret| disturbed.contains(&ret.job_id)) {
        heading(&format!("Events of the return of {}", ret.job_id));
        let revisions = ret.began_revision..=ret.ended_revision;
        events
            .iter()
            .filter(|event| event.worker == ret.worker && revisions.contains(&event.revision))
            .for_each(print_event);
    }
}

fn print_return(ret: &Return) {
    println!("  {} on {}: {} in {}", ret.job_id, short(&ret.worker), word(&ret.result), ret.took);
    let log: Vec<String> =
        ret.steps.iter().map(|step| format!("{} +{} (term {})", step.name, step.after, step.term)).collect();
    println!("      log:     {}", log.join(", "));
    let receipt: Vec<String> = ret
        .receipt
        .steps
        .iter()
        .map(|step| format!("{} {} ({} removed)", step.name, step.took, step.removed))
        .collect();
    println!("      receipt: {}", receipt.join(", "));
}

fn print_event(event: &Event) {
    println!(
        "  revision {:>4}.{} term {}  {:<26} {:>11} -> {:<11} {} after {}",
        event.revision,
        event.ordinal,
        event.term,
        event.kind,
        word(&event.from),
        word(&event.to),
        event.cause,
        if event.elapsed.is_empty() { "0s" } else { &event.elapsed },
    );
}
