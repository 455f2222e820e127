//! Generates settings files for replicas and agents. Put additional top-level keys before the generated text, and
//! additional tables after it.

use std::fmt::Display;
use std::path::Path;

/// Settings with long election timeouts, so that a cluster keeps its leader when the machine stalls for a moment.
/// Followers replace a silent leader after half of `election_min_ms`, so these tolerate a stall of two seconds.
pub const PATIENT: &str = "[raft]\nelection_min_ms = 4400\nelection_max_ms = 4800\n";
/// The alternative to [`PATIENT`] that keeps the default election timeouts.
pub const PRODUCTION: &str = "";

/// Formats a founding replica as an entry of the `cluster` setting.
pub fn founder(id: impl Display, peer: &str, client: &str) -> String {
    format!("{id}={peer},{client}")
}

/// Returns a replica's settings. A replica without an id is a spare, which waits to be added to a cluster.
pub fn replica(id: Option<u64>, data: &Path, founders: &[String], [client, peer, admin]: [String; 3]) -> String {
    let id = id.map(|id| format!("replica_id = {id}\n")).unwrap_or_default();
    let cluster = if founders.is_empty() { String::new() } else { format!("cluster = {founders:?}\n") };
    format!("{id}data_dir = {data:?}\n{cluster}[listen]\nclient = {client:?}\npeer = {peer:?}\nadmin = {admin:?}\n")
}

/// Returns an agent's settings, without any workers.
pub fn agent(endpoints: &[String], state: &Path, listen: &str) -> String {
    format!("endpoints = {endpoints:?}\nstate_dir = {state:?}\nlisten = {listen:?}\n")
}

/// Returns the settings table for an agent's worker `w-NUMBER`.
pub fn worker(pool: &str, number: impl Display) -> String {
    format!("[[workers]]\npool = {pool:?}\nname = \"w-{number}\"\n")
}

/// Returns the settings tables for an agent's workers with these numbers.
pub fn workers(pool: &str, numbers: impl Iterator<Item = impl Display>) -> String {
    numbers.map(|number| worker(pool, number)).collect()
}
