//! The `remuda join` command, which turns this machine into a replica or a worker host.
//!
//! ```text
//!   bundle ──> replica.rs ─┐
//!                          ├─> Plan ─> files.rs installs it ─> service.rs starts the daemon ─> startup.rs waits for it
//!   invite ──> host.rs ────┘
//! ```
//!
//! `settings.rs` decides whether an existing settings file may be replaced. For a replica, `restore.rs` fills the data
//! directory from a backup, and `membership.rs` adds the replica to an existing cluster.
//!
//! # Invariants
//!
//! * Nothing is written until the bundle or invite and all existing files have been checked.
//! * Repeating a command that has completed changes no file and restarts no service.
//! * Edits to a settings file are kept. Only a replica's `cluster` and `bootstrap` follow its bundle, and a host's
//!   unusable `endpoints` follow a new invite.
//! * An installed CA file is never changed.

mod certificate;
mod files;
mod host;
mod host_settings;
mod membership;
mod preset;
mod replica;
mod replica_settings;
mod restore;
mod route;
mod service;
mod settings;
mod startup;

use std::net::SocketAddr;
use std::path::PathBuf;

use remuda_agent::config::AgentConfig;
use remuda_server::config::{ServerConfig, Sources};
use serde_json::json;

use crate::args::{Context, JoinArgs};
use crate::error::Failure;
use crate::invite::Credentials;
use crate::output::formatting::key_value_list;
use crate::output::streams::print_note;
use crate::output::{self, Format};
use crate::run_until_signal;
use files::{Layout, NewFile, User};
use restore::Restore;
use route::RouteCheck;
use service::Service;
use startup::StartupCheck;

/// The changes that make this machine a replica or a host.
struct Plan {
    /// The subcommand that runs the daemon: `server` or `agent`.
    daemon: &'static str,
    /// The files to write, in order. Files that are up to date are not listed.
    files: Vec<NewFile>,
    settings_path: PathBuf,
    data_dir: PathBuf,
    /// The user that runs the daemon, if that is not the current user.
    user: Option<User>,
    /// The addresses on which the daemon listens.
    addresses: Vec<SocketAddr>,
    /// The backup to restore before the daemon starts.
    restore: Option<Restore>,
    /// Whether a running daemon must be restarted. It reloads certificates and tokens by itself.
    needs_restart: bool,
    /// The check that tells whether the daemon has started successfully.
    started: StartupCheck,
    /// The check that replicas can reach the daemon, if it is an agent that runs commands.
    route: Option<RouteCheck>,
    /// Messages to print once the files are installed.
    notes: Vec<String>,
}

pub(crate) async fn join_cluster(context: &Context, args: &JoinArgs) -> Result<(), Failure> {
    let credentials = Credentials::read(&args.file)?;
    let layout = Layout::new(args.dir.as_deref())?;
    let (role, plan) = match credentials {
        Credentials::Bundle(bundle) => ("replica", replica::plan(&layout, &bundle, args).await?),
        Credentials::Invite(invite) => ("host", host::plan(context, &layout, invite, args).await?),
    };
    if !args.share_machine {
        check_has_no_other_role(&layout, &plan)?;
    }
    let installed_service = if layout.is_system { Service::find(&layout, plan.daemon) } else { None };
    if let Some(service) = installed_service.as_ref().filter(|_| plan.needs_restart) {
        service.record_pending_restart(&layout)?;
    }
    let service = installed_service.filter(|_| !args.no_start);
    if let Some(service) = &service {
        service.check_ports_are_free(&plan.addresses)?;
    }

    files::install(&layout, &plan)?;
    plan.notes.iter().for_each(print_note);
    if let Some(restore) = &plan.restore {
        restore.run(&plan.settings_path, plan.user)?;
    }
    let command = service::manual_command(&plan);
    match &service {
        Some(service) => run_until_signal(service.start(&plan)).await?,
        None => {
            print_note(format_args!("no service was started; to start the {role}, run: {command}"));
            if !args.no_start {
                run_until_signal(plan.started.finish_without_service(&plan)).await?;
            }
        }
    }

    let route = match &plan.route {
        Some(route) if service.is_some() => run_until_signal(route.check_service()).await?,
        Some(route) if !args.no_start => run_until_signal(route.check_if_running(plan.needs_restart)).await?,
        Some(_) | None => None,
    };

    let settings = plan.settings_path.display().to_string();
    let unit = service.map(|service| service.unit);
    if context.output == Format::Table {
        let state = unit.map_or_else(|| "not started".to_owned(), |unit| format!("{unit} is running"));
        let rows = vec![("role", role.to_owned()), ("settings", settings), ("service", state)];
        return output::print_line(&key_value_list(rows));
    }
    let changed = !plan.files.is_empty();
    let result = json!({
        "role": role, "settings": settings, "changed": changed, "service": unit, "command": command, "route": route
    });
    output::print_value(context.output, &result, None)
}

/// Fails if the plan would newly put a replica and an agent on one machine, as after a mix-up of two files.
fn check_has_no_other_role(layout: &Layout, plan: &Plan) -> Result<(), Failure> {
    let sources = |name: &str| Sources { file: Some(layout.settings_dir.join(name)), ..Sources::default() };
    let is_replica = ServerConfig::load(&sources("server.toml")).is_ok();
    let is_host = AgentConfig::load(&sources("agent.toml")).is_ok();
    let role = match (plan.daemon, is_replica, is_host) {
        ("agent", true, false) => "a replica",
        ("server", false, true) => "a host",
        _ => return Ok(()),
    };
    Err(Failure::usage(format!(
        "this machine is {role} already. If it were both a replica and a host, whoever may manage one of its pools \
         could take over the cluster, because hooks run as root. To accept that, add --share-machine"
    )))
}
