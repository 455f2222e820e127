//! Expands the `[[workers]]` tables into individual workers, and generates the names that the settings leave out.
//!
//! A generated name consists of the host name, a few characters of the agent's ID and a number, as in `vm-3fa9c1d2-1`.
//! The ID differs between hosts that were started from one image, and changes when a host is reinstalled, so such
//! hosts never compete for a name.
//!
//! # Invariants
//!
//! * A generated name is saved before it is used, and never changes. A host that is renamed keeps its workers.
//! * A retired worker is never replaced under a new number, because that would defeat `max_uses` and `max_age`.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::{WorkerConfig, limits};
use crate::worker::state_folder::{FolderError, StateFolder};

/// The number of hexadecimal digits of the agent's ID in a generated name. They only have to tell apart hosts with the
/// same host name.
const ID_DIGITS: usize = 8;
/// The maximum length of the host name in a generated name. It leaves room for the ID, two dashes and six digits.
const HOST_CHARS_MAX: usize = limits::ID_MAX - ID_DIGITS - 8;

/// Returns one entry with a name for each worker that `tables` declare.
pub(super) fn expand_workers(
    tables: &[WorkerConfig],
    state_dir: &StateFolder,
    host: &str,
    agent_id: &str,
) -> Result<Vec<WorkerConfig>, FolderError> {
    let saved = state_dir.generated_names()?;
    let mut generated = saved.clone();
    let mut taken: BTreeSet<String> = tables.iter().flat_map(WorkerConfig::fixed_names).collect();
    // A generated name that was copied into the settings now belongs to that table.
    generated.values_mut().for_each(|names| names.retain(|name| !taken.contains(name)));
    taken.extend(saved.values().flatten().cloned());

    let prefix = name_prefix(host, agent_id);
    let mut unused = (1..).map(|number: u32| format!("{prefix}-{number}")).filter(|name| !taken.contains(name));

    let mut tables_per_pool = BTreeMap::<&str, usize>::new();
    let mut workers = Vec::new();
    for table in tables {
        let names = if table.name.is_empty() {
            // Each table keeps its own names, so that changing one table's count does not affect the others.
            let position = tables_per_pool.entry(&table.pool).or_default();
            *position += 1;
            let names = generated.entry(format!("{}/{position}", table.pool)).or_default();
            let missing = table.worker_count().saturating_sub(names.len());
            names.extend(unused.by_ref().take(missing));
            names[..table.worker_count()].to_vec()
        } else {
            table.fixed_names()
        };
        for (index, name) in names.into_iter().enumerate() {
            workers.push(WorkerConfig { name, count: None, devices: table.devices_of(index), ..table.clone() });
        }
    }

    if generated != saved {
        state_dir.save_generated_names(generated)?;
    }
    Ok(workers)
}

/// Returns the part that a host's generated names have in common. It is a valid worker name for any host name.
fn name_prefix(host: &str, agent_id: &str) -> String {
    let short = host.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let mut words: Vec<&str> = short.split(|c: char| !c.is_ascii_alphanumeric()).filter(|it| !it.is_empty()).collect();
    if !words.first().is_some_and(|word| word.starts_with(|c: char| c.is_ascii_lowercase())) {
        words.insert(0, "host");
    }
    let host: String = words.join("-").chars().take(HOST_CHARS_MAX).collect();
    let id: String = agent_id.trim_start_matches("agent-").chars().take(ID_DIGITS).collect();
    format!("{}-{id}", host.trim_end_matches('-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGENT: &str = "agent-3fa9c1d2000000000000000000000000";

    fn table(pool: &str, name: &str, count: Option<u32>) -> WorkerConfig {
        WorkerConfig { pool: pool.into(), name: name.into(), count, ..WorkerConfig::default() }
    }

    fn names(tables: &[WorkerConfig], state_dir: &StateFolder, host: &str) -> Vec<String> {
        let workers = expand_workers(tables, state_dir, host, AGENT).unwrap();
        workers.iter().map(|worker| format!("{}/{}", worker.pool, worker.name)).collect()
    }

    #[test]
    fn tables_expand_to_fixed_numbered_and_generated_names() {
        let home = tempfile::tempdir().unwrap();
        let state_dir = StateFolder::open(home.path()).unwrap();
        let tables =
            [table("ci", "a", None), table("ci", "b", Some(2)), table("ci", "", Some(2)), table("db", "", None)];
        let expected = ["ci/a", "ci/b-1", "ci/b-2", "ci/vm-3fa9c1d2-1", "ci/vm-3fa9c1d2-2", "db/vm-3fa9c1d2-3"];
        assert_eq!(names(&tables, &state_dir, "vm.example.com"), expected);
    }

    #[test]
    fn devices_are_divided_among_the_workers_of_a_table() {
        let home = tempfile::tempdir().unwrap();
        let state_dir = StateFolder::open(home.path()).unwrap();
        let devices = ["a", "b", "c", "d"].map(str::to_owned).to_vec();
        let tables = [Some(2), None].map(|count| WorkerConfig { devices: devices.clone(), ..table("ci", "", count) });
        let workers = expand_workers(&tables, &state_dir, "vm", AGENT).unwrap();
        assert_eq!(workers.iter().map(|worker| worker.devices.concat()).collect::<Vec<_>>(), ["ab", "cd", "abcd"]);
    }

    #[test]
    fn generated_names_survive_changes_to_the_host_name_and_the_counts() {
        let home = tempfile::tempdir().unwrap();
        let state_dir = StateFolder::open(home.path()).unwrap();
        let tables = |count| [table("ci", "", Some(count)), table("ci", "", None)];
        assert_eq!(names(&tables(1), &state_dir, "vm"), ["ci/vm-3fa9c1d2-1", "ci/vm-3fa9c1d2-2"]);
        let grown = ["ci/vm-3fa9c1d2-1", "ci/vm-3fa9c1d2-3", "ci/vm-3fa9c1d2-2"];
        assert_eq!(names(&tables(2), &state_dir, "vm"), grown);
        assert_eq!(names(&tables(1), &state_dir, "renamed"), ["ci/vm-3fa9c1d2-1", "ci/vm-3fa9c1d2-2"]);
        assert_eq!(names(&tables(2), &state_dir, "renamed"), grown);
    }

    #[test]
    fn any_host_name_gives_a_valid_worker_name() {
        let long = format!("{}-b", "a".repeat(HOST_CHARS_MAX - 1));
        let cases = [
            ("Build_Box.lan", "build-box"),
            ("4f2a9c", "host-4f2a9c"),
            ("", "host"),
            ("(none)", "none"),
            ("größe", "gr-e"),
            (long.as_str(), &long[..HOST_CHARS_MAX - 1]),
        ];
        for (host, expected) in cases {
            let prefix = name_prefix(host, AGENT);
            assert_eq!(prefix, format!("{expected}-3fa9c1d2"));
            assert!(remuda_wire::name::worker(&format!("pools/ci/workers/{prefix}-999999")).is_ok(), "{prefix}");
        }
    }
}
