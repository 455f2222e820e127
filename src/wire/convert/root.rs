//! A pool's fresh root: its settings, which the registry keeps as the parameters of the plan's step `root`, and how a host says in
//! that step's evidence which root it has.
//!
//! Invariants
//! * What went in comes out again alike, with every default written out.
//!
//! Never here: looking at a host.

use std::collections::BTreeMap;

use remuda_registry::Millis;
use remuda_registry::plan::{CleaningPlan, PlanStep, StepKind};

use super::step_parameters::{command_in, is_plain_path, list_in};
use super::{Violations, duration, limits};
use crate::v1;
use crate::v1::root_settings::Network;

/// The value of `from` that means the host's own system.
pub const HOST: &str = "host";
/// In the evidence, after the root that jobs get: it is not the one that the pool asks for, which is being made.
pub const MAKING: &str = "; a new one is being made";
/// The same where that has failed. Why follows.
pub const FAILED: &str = "; a new one has failed: ";

/// Making a template where no time is named: a download, and packages for a large build.
const TIMEOUT: Millis = Millis::mins(30);
/// Half of the longest cleaning run, which waits for the first template.
const TIMEOUT_MAX: Millis = Millis::hours(12);
/// Less holds no file system: the unit was left out.
const SIZE_MIN: u64 = 16 << 20;
/// The largest file that ext4 holds.
const SIZE_MAX: u64 = 15 << 40;
/// What a root has of its own, so that no folder of the host can be shown there.
const OWN: [&str; 4] = ["/dev", "/proc", "/sys", "/work"];

/// The time for making a template.
pub(super) fn timeout(given: &v1::RootSettings) -> Millis {
    let named = Violations::default().duration("", given.timeout.as_ref());
    named.filter(|time| (Millis::secs(1)..=TIMEOUT_MAX).contains(time)).unwrap_or(TIMEOUT)
}

/// The parameters of step `root`; none where these settings ask for no fresh root.
pub(super) fn parameters_in(found: &mut Violations, given: &v1::RootSettings) -> Option<BTreeMap<String, String>> {
    if given.from.is_empty() {
        found.require(*given == v1::RootSettings::default(), "root.from", "must be `host` or an absolute path");
        return None;
    }
    let is_host = given.from == HOST;
    let words = match given.from.as_str() {
        "/" => "must not be /, which has the host's secrets: `host` is what every user may read of it",
        _ => {
            "must be `host`, or an absolute path without empty parts, `.` or `..`; `fetch` gets an image from a registry"
        }
    };
    found.require(is_host || is_plain_path(&given.from), "root.from", words);
    found.require(!is_host || given.fetch.is_empty(), "root.fetch", "needs a path in `from`");
    let mut parameters = BTreeMap::from([("from".to_owned(), given.from.clone())]);
    for (name, command) in [("fetch", &given.fetch), ("prepare", &given.prepare), ("start", &given.start)] {
        if !command.is_empty() {
            command_in(found, &format!("root.{name}"), command);
            parameters.insert(name.to_owned(), list_in(command));
        }
    }
    found.require(given.show.len() <= limits::FOLDERS_MAX, "root.show", "must have at most 64 entries");
    let words = "must have absolute paths without empty parts, `.` or `..`";
    found.require(given.show.iter().all(|path| is_plain_path(path)), "root.show", words);
    let is_own = |path: &String| OWN.iter().any(|own| std::path::Path::new(path).starts_with(own));
    found.require(!given.show.iter().any(is_own), "root.show", "must have nothing in /dev, /proc, /sys or /work");
    parameters.insert("show".to_owned(), list_in(&given.show));
    let network = Network::try_from(given.network);
    found.require(network.is_ok(), "root.network", "must be a network that this version knows");
    parameters.insert("network".to_owned(), if network == Ok(Network::Host) { "host" } else { "own" }.to_owned());
    let fits = given.size_bytes == 0 || (SIZE_MIN..=SIZE_MAX).contains(&given.size_bytes);
    found.require(fits, "root.size_bytes", "must be from 16 MiB to 15 TiB");
    parameters.insert("size_bytes".to_owned(), given.size_bytes.to_string());
    let named = found.duration("root.timeout", given.timeout.as_ref());
    found.require(named.is_none_or(|time| time == timeout(given)), "root.timeout", "must be from 1 s to 12 h");
    parameters.insert("timeout_ms".to_owned(), timeout(given).0.to_string());
    parameters.insert("on_demand".to_owned(), given.on_demand.to_string());
    Some(parameters)
}

/// Gives the step `root` its parameters. A plan has one such step, in every run, if and only if there are any.
pub(super) fn place(found: &mut Violations, steps: &mut [PlanStep], parameters: Option<BTreeMap<String, String>>) {
    let mut roots: Vec<_> = steps.iter_mut().filter(|step| step.kind == StepKind::Root).collect();
    match (&mut roots[..], parameters) {
        ([], None) => {}
        ([step], Some(parameters)) if step.from_attempt <= 1 => step.parameters = parameters,
        (_, None) => found.add("cleaning.steps", "may have a step of kind `root` only with `root.from`"),
        (_, Some(_)) => found.add("cleaning.steps", "must have one step of kind `root` in every run, for `root.from`"),
    }
}

/// The settings of a plan's fresh root, as a message has them.
pub(super) fn settings_out(plan: &CleaningPlan) -> Option<v1::RootSettings> {
    let parameters = plan.root()?;
    let text = |name: &str| parameters.get(name).map_or("", String::as_str);
    let list = |name: &str| serde_json::from_str(text(name)).unwrap_or_default();
    Some(v1::RootSettings {
        from: text("from").to_owned(),
        fetch: list("fetch"),
        prepare: list("prepare"),
        start: list("start"),
        show: list("show"),
        network: if text("network") == "host" { Network::Host } else { Network::Own }.into(),
        size_bytes: text("size_bytes").parse().unwrap_or(0),
        timeout: Some(duration(text("timeout_ms").parse().map_or(TIMEOUT, Millis))),
        on_demand: text("on_demand") == "true",
    })
}
