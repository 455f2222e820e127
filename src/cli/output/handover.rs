//! Describes a lease-only worker whose cleaning waits for its former holder, and how to end that wait.

use remuda_wire::v1;

use crate::output::formatting::{format_time, short_name};

/// The kind under which `remuda needs` lists waiting workers.
pub(crate) const NEED_KIND: &str = "HANDOVER_WAITING";

/// Describes a wait as a phrase without a subject, such as `waits until TIME for job build-7 to stop`.
pub(crate) fn describe_wait(handover: &v1::Handover) -> String {
    let holder = match handover.job_id.as_str() {
        "" => "a former holder".to_owned(),
        job => format!("job {job}"),
    };
    format!("waits until {} for {holder} to stop", format_time(handover.deadline))
}

/// Says how an operator ends the wait. `selection` is a worker's name, or the options that select several workers.
pub(crate) fn describe_remedy(selection: &str) -> String {
    format!("if the work has stopped, end the wait with `remuda worker confirm-stopped {selection}`")
}

/// Describes the deadline and the remedy of a pool's waiting workers.
pub(crate) fn describe_need(need: &v1::Need) -> String {
    let selection = match need.worker.as_str() {
        "" => format!("--pool {}", short_name(&need.pool)),
        worker => short_name(worker),
    };
    format!("until {}; {}", format_time(need.until), describe_remedy(&selection))
}
