//! `remuda-jepsen` injects faults into a cluster of real processes and checks every response that the cluster gives.
//!
//! ```text
//!   generator (seed) ──> clients ──> fabric ──> replicas, agents      while the nemesis injects faults
//!                           └──> history.jsonl      └──> log-N.jsonl ──┐
//!                                     └───────────── checker ──────────┴──> results.json, exit code
//! ```
//!
//! The exit code is 0 if the run is valid and 1 if a guarantee was violated. It is 2 if the verdict is unknown or the
//! harness itself failed, so a run is never valid by default.
//!
//! A run starts from a [`plan`]. The [`workload`] uses a [`cluster`] while the [`nemesis`] injects faults, and both
//! write to the [`history`]. The [`checker`] and the [`report`] read only what was stored, and [`commands`] ties the
//! parts together. jepsen/README.md lists which part may import which.

mod checker;
mod cluster;
mod commands;
mod history;
mod nemesis;
mod plan;
mod report;
mod workload;

fn main() -> std::process::ExitCode {
    commands::main()
}
