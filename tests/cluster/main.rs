//! Integration tests on real clusters of three `remuda server` processes and real agents, which the tests kill, pause
//! and resume.
//!
//! `fixture/cluster.rs` adds a client and a pool to the test bed's `ReplicaSet`, which owns the processes and proxies.
//!
//! After each test, every worker must be Available, all replicas must have the same state, and every transition must
//! have been logged (`transition_log.rs`). `history.rs` then passes the recorded calls and events to the guarantee
//! checkers.
//!
//! Each failpoint is armed behind a gate file, and counts no hits until the test opens the gate. This lets a test crash
//! a process at exactly the next command that it sends. A failpoint that fires records a *mark*, which the test can
//! wait for.
//!
//! Replicas always run as separate processes, and the tests do not use their internals.

mod access;
mod api;
mod failover;
mod fixture;
mod invalid_input;
mod leases;
mod membership;
mod storage;
mod upgrade;
