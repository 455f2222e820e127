//! End-to-end tests of everyday use, which run shell commands against the real executables.
//!
//! Each file covers one topic and uses the fixture in `machine.rs`. Starting a cluster takes seconds, so the cases of a
//! file share one where they can. A failure names its case.

mod acquire_command;
mod availability;
mod backups;
mod caches;
mod certificates;
mod cp;
mod databases_guide;
mod dev_conflicts;
mod dev_tools;
mod environment;
mod exec_and_shell;
mod exit_statuses;
mod fetch;
mod file_arguments;
mod first_build;
mod first_steps;
mod fixture;
mod fleet;
mod grpcurl;
mod handover;
mod hosts;
mod images;
mod job_host_failures;
mod job_permissions;
mod jobs;
mod join;
mod large_responses;
mod lease_only;
mod leases;
mod log_readers;
mod logins;
mod many_clients;
mod multi_acquire;
mod nohup;
mod operator_actions;
mod out_of_memory;
mod output;
mod pipes;
mod project_git;
mod projects;
mod replicas;
mod resource_commands;
mod resources;
mod roots;
mod run_from_programs;
mod run_in_shell;
mod sessions;
mod setup;
mod sharing;
mod system_cas;
mod systemd;
mod terminal_jobs;
mod values;
