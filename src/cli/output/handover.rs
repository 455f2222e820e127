//! Formats the messages for a worker that cannot be cleaned until its former holder has stopped using it, including how
//! to end that wait. This only happens to lease-only workers, which clients use directly and not through an agent.

use remuda_wire::v1;

use crate::output::formatting::{format_time, short_name};

/// The kind of problem that `remuda needs` reports for workers whose cleaning waits for their former holders to stop.
pub(crate) const NEED_KIND: &str = "HANDOVER_WAITING";

/// Says how long a worker's cleaning waits for its former lease holder, as a phrase without a subject, such as
/// `waits until TIME for job build-7 to stop`.
pub(crate) fn describe_wait(handover: &v1::Handover) -> String {
    if !handover.leased_worker.is_empty() {
        return format!("waits {}", describe_awaited_lease(&handover.leased_worker));
    }

    let holder = match handover.job_id.as_str() {
        "" => "a former holder".to_owned(),
        job => format!("job {job}"),
    };
    format!("waits until {} for {holder} to stop", format_time(handover.deadline))
}

/// The remedy for a cleaning that waits for another worker's running lease, whose holder has no reason to stop.
pub(crate) const AWAITED_LEASE_REMEDY: &str = "to avoid such waits, set `resource` for each worker";

fn describe_awaited_lease(worker: &str) -> String {
    format!("for the lease of {}, whose labels or annotations changed while it was leased", short_name(worker))
}

/// Tells an operator how to start a cleaning that is waiting for the worker's former holder. `selection` is a worker's
/// name, or the options that select several workers.
pub(crate) fn describe_remedy(selection: &str) -> String {
    format!("if the work has stopped, end the wait with `remuda worker confirm-stopped {selection}`")
}

/// Formats the `remuda needs` entry for workers whose cleaning waits for their former holders: when the wait ends, and
/// how to end it sooner.
pub(crate) fn describe_need(need: &v1::Need) -> String {
    if !need.leased_worker.is_empty() {
        return format!("{}; {AWAITED_LEASE_REMEDY}", describe_awaited_lease(&need.leased_worker));
    }

    let selection = match need.worker.as_str() {
        "" => format!("--pool {}", short_name(&need.pool)),
        worker => short_name(worker),
    };
    format!("until {}; {}", format_time(need.until), describe_remedy(&selection))
}
