//! Adjusts the environment that the children of `remuda dev` inherit.
//!
//! Children inherit everything, so that variables can configure the whole cluster. The exception is settings that must
//! differ per child, where a shared value would keep all but the first child from starting.

use std::ffi::OsString;

use remuda_agent::config::SCHEMA as AGENT;
use remuda_daemon::settings::unquote;
use remuda_server::config::SCHEMA as SERVER;

/// The settings that `remuda dev` chooses separately for each child, grouped by variable prefix.
const PER_CHILD_SETTINGS: [(&str, &[&str]); 2] = [
    (
        SERVER.prefix,
        &[
            "replica_id",
            "data_dir",
            "cluster",
            "listen.client",
            "listen.peer",
            "listen.admin",
            "advertise.client",
            "advertise.peer",
        ],
    ),
    (AGENT.prefix, &["endpoints", "state_dir", "listen", "advertise", "admin"]),
];
/// The number of Unix user IDs that each agent reserves for its jobs, starting at its `uids_from` setting.
const UIDS_PER_AGENT: u64 = 1 << 16;

/// Returns the `inherited` environment variables that must be overridden for replica or agent number `id`. Settings
/// that `remuda dev` chooses per child become empty, which counts as unset. `uids_from` is shifted so that each agent
/// has its own user IDs.
pub(super) fn child_env_overrides(
    id: u16,
    inherited: impl Iterator<Item = (OsString, OsString)>,
) -> Vec<(OsString, String)> {
    let override_for = |(name, value): (OsString, OsString)| {
        let (prefix, key) = parse_setting_variable(&name)?;
        if PER_CHILD_SETTINGS.iter().any(|(of, keys)| *of == prefix && keys.contains(&key.as_str())) {
            return Some((name, String::new()));
        }
        // Leave a non-numeric value alone, so that the child reports the error.
        let first: u64 = value
            .to_str()
            .map(str::trim)
            .map(unquote)
            .filter(|_| prefix == AGENT.prefix && key == "uids_from")?
            .parse()
            .ok()?;
        let first = first.checked_add(u64::from(id.saturating_sub(1)) * UIDS_PER_AGENT)?;
        Some((name, first.to_string()))
    };
    inherited.filter_map(override_for).collect()
}

/// Splits a variable name into its prefix and settings key, the same way as `remuda_daemon::settings`.
fn parse_setting_variable(name: &OsString) -> Option<(&'static str, String)> {
    let name = name.to_str()?;
    let prefix = [SERVER.prefix, AGENT.prefix].into_iter().find(|prefix| name.starts_with(prefix))?;
    Some((prefix, name[prefix.len()..].to_ascii_lowercase().replace("__", ".")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_only_per_child_settings() {
        let environment = [
            ("REMUDA_AGENT__UIDS_FROM", "131072"),
            ("REMUDA_AGENT__LISTEN", "127.0.0.1:1"),
            ("REMUDA_AGENT__CONTAINMENT", "off"),
            ("REMUDA_SERVER__LISTEN__PEER", "127.0.0.1:1"),
            ("REMUDA_SERVER__RAFT__HEARTBEAT_MS", "50"),
            ("LISTEN", "x"),
        ];
        let of =
            |id| child_env_overrides(id, environment.iter().map(|(name, value)| ((*name).into(), (*value).into())));
        let is = |first: &str| {
            let overrides =
                [("REMUDA_AGENT__UIDS_FROM", first), ("REMUDA_AGENT__LISTEN", ""), ("REMUDA_SERVER__LISTEN__PEER", "")];
            overrides.map(|(name, value)| (OsString::from(name), value.to_owned()))
        };
        assert_eq!(of(1), is("131072"));
        assert_eq!(of(3), is("262144"));
    }

    #[test]
    fn per_child_keys_exist_in_the_schemas() {
        for ((_, keys), schema) in PER_CHILD_SETTINGS.iter().zip([SERVER, AGENT]) {
            assert!(keys.iter().all(|key| schema.keys.iter().any(|known| known.path == *key)));
        }
    }
}
