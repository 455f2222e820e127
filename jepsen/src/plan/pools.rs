//! The names, zones and limits of a run's pools and workers.

/// The main pool, whose workers are served by real agents.
pub(crate) const POOL: &str = "default";
/// The pool whose workers are served by the harness's fake agent.
pub(crate) const FAKE_AGENT_POOL: &str = "puppets";
/// The pool that teams share in the `share` workload. It also has a fake agent.
pub(crate) const SHARED_POOL: &str = "shared";

/// The pool's highest acquire priority. Some clients deliberately ask for more.
pub(crate) const PRIORITY_MAX: u32 = 2;
/// The number of leases after which a fake agent's worker is retired.
pub(crate) const FAKE_AGENT_MAX_USES: u64 = 5;

/// The values of the `zone` label. Workers alternate between them.
pub(crate) const ZONES: [&str; 2] = ["a", "b"];

/// Returns the index of a worker's zone, derived from the number in its name. Returns `None` for workers without a
/// zone.
pub(crate) fn zone_of(worker: &str) -> Option<usize> {
    let number: usize = worker.rsplit_once("/w-")?.1.parse().ok()?;
    Some(number % ZONES.len())
}

/// Returns the label selector for a zone, or an empty selector for `None`.
pub(crate) fn selector(zone: Option<usize>) -> String {
    zone.map(|zone| format!("zone={}", ZONES[zone])).unwrap_or_default()
}

/// Returns the pool id in a worker name of the form `p/w` or `pools/p/workers/w`.
pub(crate) fn pool_of(worker: &str) -> &str {
    let name = worker.strip_prefix("pools/").unwrap_or(worker);
    name.split_once('/').map_or("", |(pool, _)| pool)
}

/// Shortens `pools/p/workers/w` to `p/w`.
pub(crate) fn short_name(worker: &str) -> String {
    worker.strip_prefix("pools/").unwrap_or(worker).replacen("/workers/", "/", 1)
}
