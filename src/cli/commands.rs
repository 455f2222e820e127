//! The subcommands, each in a module that is named after it. `acquire`, `renew` and `return` are in `leases`, and the
//! commands that run something on a worker are in `run`.

pub(crate) mod account;
pub(crate) mod cert;
pub(crate) mod cluster;
pub(crate) mod console;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod hosts;
pub(crate) mod jobs;
pub(crate) mod leases;
pub(crate) mod login;
pub(crate) mod needs;
pub(crate) mod pool;
pub(crate) mod returning;
pub(crate) mod returns;
pub(crate) mod root;
pub(crate) mod run;
pub(crate) mod runners;
pub(crate) mod traces;
pub(crate) mod worker;

// These commands need the code of the server or the agent.
#[cfg(feature = "daemons")]
pub(crate) mod backup;
#[cfg(feature = "daemons")]
pub(crate) mod bench;
#[cfg(feature = "daemons")]
pub(crate) mod dev;
#[cfg(feature = "daemons")]
pub(crate) mod generate;
#[cfg(feature = "daemons")]
pub(crate) mod join;
#[cfg(feature = "daemons")]
pub(crate) mod recover;
