//! End-to-end tests of everyday use, which run shell commands against the real executables.
//!
//! Each file covers one topic and uses the fixture in `machine.rs`. Starting a cluster takes seconds, so the cases of a
//! file share one where they can. A failure names its case.

mod availability;
mod backups;
mod by_hand;
mod caches;
mod certificates;
mod copies;
mod environment;
mod first_build;
mod first_steps;
mod hang_ups;
mod held;
mod hosts;
mod job_hosts;
mod job_rights;
mod jobs;
mod large_answers;
mod leases;
mod log_readers;
mod machine;
mod many_clients;
mod named_files;
mod orders;
mod output;
#[path = "../cluster/permit.rs"]
mod permit;
mod pipes;
#[path = "../cluster/program.rs"]
mod program;
mod projects;
mod replicas;
mod results;
mod root_faults;
mod root_hosts;
mod root_templates;
mod roots;
mod services;
mod sessions;
mod several_devs;
mod sharing;
mod shell;
mod statuses;
mod together;
mod tools;
mod values;
