//! The subcommands, each in a module that is named after it. `renew`, and `acquire` without a command, are in
//! `leases`. The commands that use a leased worker share the code in `remote`.

pub(crate) mod account;
pub(crate) mod acquire;
pub(crate) mod cert;
pub(crate) mod cluster;
pub(crate) mod console;
pub(crate) mod copy;
pub(crate) mod enter;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod explain;
pub(crate) mod fetch;
pub(crate) mod hosts;
pub(crate) mod jobs;
pub(crate) mod leases;
pub(crate) mod login;
pub(crate) mod logs;
pub(crate) mod needs;
pub(crate) mod pool;
pub(crate) mod remote;
pub(crate) mod returning;
pub(crate) mod returns;
pub(crate) mod root;
pub(crate) mod run;
pub(crate) mod runners;
pub(crate) mod shell;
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
