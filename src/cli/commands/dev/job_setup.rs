//! Decides whether the jobs of `remuda dev` get the user's tools and network settings, and tells the user what they
//! get.
//!
//! By default they only get them when the command runs in a terminal, so that a cluster that a script starts does not
//! depend on who runs the script.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use remuda_daemon::escape;
use remuda_wire::convert::root::HOST;
use remuda_wire::v1::root_settings::Network;

use super::tools::{ToolSearch, Tools};
use super::{FreshRootChoice, POOL_NAME, network};
use crate::args::ToolsMode;
use crate::output::terminal;

/// The tools and variables that jobs get, and the lines that describe them to the user.
#[derive(Debug, Default)]
pub(super) struct JobSetup {
    pub(super) tools: Tools,
    pub(super) description: Vec<String>,
}

/// Finds the user's toolchains and network settings to pass on to jobs, if `mode` (the `--tools` option) allows that.
/// By default it is allowed when stdout is a terminal, unless `root` gives jobs a different operating system.
pub(super) fn prepare(mode: Option<ToolsMode>, root: &FreshRootChoice, data_directory: &Path) -> JobSetup {
    // Tools that were built for this machine may not run on another system.
    let has_other_system = root.as_ref().is_ok_and(|root| root.from != HOST);
    if !mode.map_or(terminal::stdout_is_terminal() && !has_other_system, |mode| mode == ToolsMode::Auto) {
        return JobSetup::default();
    }
    let text_pairs =
        std::env::vars_os().map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let environment: BTreeMap<String, String> = text_pairs.flatten().collect();
    let is_root = rustix::process::geteuid().is_root();
    let sudo_home = environment.get("SUDO_USER").filter(|_| is_root).and_then(|user| home_of(user));
    let homes = sudo_home.clone().into_iter().chain(environment.get("HOME").map(PathBuf::from));
    // Service accounts and containers often have `/` as their home.
    let homes: Vec<PathBuf> = homes.filter(|home| home.is_absolute() && home.parent().is_some()).collect();
    let search = ToolSearch { environment: &environment, homes: &homes, data_directory };

    let mut tools = search.run();
    let mut warnings = network::add_network_settings(&search, &mut tools);
    let list = |directories: &mut dyn Iterator<Item = &PathBuf>| {
        directories.map(|directory| abbreviate_home(directory, &environment)).collect::<Vec<_>>().join(" ")
    };
    // An agent that runs as root gives jobs their own users.
    let is_closed = |directory: &PathBuf| is_root && fs::metadata(directory).is_ok_and(|it| it.mode() & 0o005 != 0o005);
    if tools.directories.iter().any(is_closed) {
        let closed = list(&mut tools.directories.iter().filter(|directory| is_closed(directory)));
        warnings
            .push(format!("Jobs run as other users, and cannot read these until you run `chmod -R o+rX {closed}`."));
    }
    if let Some(home) = sudo_home.filter(|home| !tools.directories.iter().any(|it| it.starts_with(home))) {
        warnings.push(format!(
            "Jobs get no tools from {}. If sudo has reset your PATH, use `sudo -E env PATH=\"$PATH\" remuda dev`.",
            home.display()
        ));
    }
    let on_loopback = network::loopback_variables(&tools.variables).join(" and ");
    if !on_loopback.is_empty() && root.as_ref().is_ok_and(|root| root.network() != Network::Host) {
        warnings.push(format!(
            "Jobs have their own loopback interface, so they cannot reach the server in {on_loopback} until you run \
             `remuda pool update {POOL_NAME} --set root.network=host`."
        ));
    }

    let mut description = Vec::new();
    if !tools.directories.is_empty() {
        description.push(format!("Jobs can read your tools in {}", list(&mut tools.directories.iter())));
    }
    if !tools.variables.is_empty() {
        let names: Vec<&str> = tools.variables.keys().map(String::as_str).collect();
        description.push(format!("Jobs get the variables {}", names.join(" ")));
    }
    let description = description.iter().chain(&warnings).map(|line| escape::line(line).into_owned()).collect();
    JobSetup { tools, description }
}

/// Returns the home directory of a local user.
fn home_of(user: &str) -> Option<PathBuf> {
    let accounts = fs::read_to_string("/etc/passwd").ok()?;
    let account = accounts.lines().find(|line| line.split(':').next() == Some(user))?;
    account.split(':').nth(5).map(PathBuf::from)
}

/// Formats a path with `~` in place of the home directory.
fn abbreviate_home(path: &Path, environment: &BTreeMap<String, String>) -> String {
    match environment.get("HOME").and_then(|home| path.strip_prefix(home).ok()) {
        Some(rest) => format!("~/{}", rest.display()),
        None => path.display().to_string(),
    }
}
