//! Real clusters: three `remuda server` processes and real agents, killed, stopped and continued.
//!
//! ```text
//!   a test ── cluster.rs ──┬─ shape.rs    what it is made of, and its configuration files
//!                          ├─ permit.rs   so many clusters at once as the machine bears, over all test processes
//!                          ├─ program.rs  the executable with failpoints
//!                          ├─ links.rs    proxies between the replicas, where a test cuts them off
//!                          └─ process.rs  one process: configuration, log, failpoints with gate and marks, signals
//!   after each test: every worker Available, all replicas alike, every transition in a log (transition_log.rs), and
//!   history.rs hands what was asked, answered, watched and committed to the promises' judges
//! ```
//!
//! A test arms a failpoint behind a gate: nothing is counted before the gate opens, so that the process dies at the
//! very command that the test sends next.
//!
//! Never here: a cluster in this process; knowledge of a replica's insides beyond its ports.

mod access;
mod bad;
mod bench;
mod busy_again;
mod caches;
mod checks;
mod cluster;
mod commands;
mod committed;
mod console;
mod contained;
mod dev;
mod dying;
mod faults;
mod figures;
mod full_disk;
mod guards;
mod health;
mod history;
mod identity;
mod links;
mod listed;
mod lists;
mod load;
mod members;
mod metrics;
mod operators;
mod outside;
mod permit;
mod process;
mod program;
mod puppet;
mod restarts;
mod restored;
mod scenarios;
mod secure;
mod shape;
mod shown;
mod stopped;
mod streams;
mod successors;
mod suspected;
mod terminal;
mod time;
mod transition_log;
mod trimmed;
mod upgrade;
