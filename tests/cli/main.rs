//! End-to-end tests of the command line that need more than a shell, such as a Rust client or a pipe that nobody reads.
//!
//! The others are the files in `scripts`, which `README.md` describes.

mod acquire_command;
mod backups;
mod cp;
mod first_steps;
mod fixture;
mod fleet;
mod handover;
mod job_permissions;
mod lease_only;
mod log_readers;
mod managed_hosts;
mod many_clients;
mod nohup;
mod output;
mod pipes;
mod replicas;
mod setup;
mod values;
