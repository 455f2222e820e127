//! Settings files of replicas and agents. Further keys go before these texts, further tables after them.

use std::fmt::Display;
use std::path::Path;

/// A table for replicas that are to keep their leader on a machine that stands still for seconds.
pub const PATIENT: &str = "[raft]\nelection_min_ms = 2000\nelection_max_ms = 2400\n";

/// An entry of the setting `cluster`: a replica that founds it.
pub fn founder(id: impl Display, peer: &str, client: &str) -> String {
    format!("{id}={peer},{client}")
}

/// A replica's settings. Without an id it is a spare, which waits until it is added.
pub fn replica(id: Option<u64>, data: &Path, founders: &[String], [client, peer, admin]: [String; 3]) -> String {
    let id = id.map(|id| format!("replica_id = {id}\n")).unwrap_or_default();
    let cluster = if founders.is_empty() { String::new() } else { format!("cluster = {founders:?}\n") };
    format!("{id}data_dir = {data:?}\n{cluster}[listen]\nclient = {client:?}\npeer = {peer:?}\nadmin = {admin:?}\n")
}

/// An agent's settings, without its workers.
pub fn agent(endpoints: &[String], state: &Path, listen: &str) -> String {
    format!("endpoints = {endpoints:?}\nstate_dir = {state:?}\nlisten = {listen:?}\n")
}

/// The table of an agent's worker `w-NUMBER`.
pub fn worker(pool: &str, number: impl Display) -> String {
    format!("[[workers]]\npool = {pool:?}\nname = \"w-{number}\"\n")
}
