//! Tests that the TOML examples in the documentation load with the real configuration code.

use std::path::Path;

use remuda_agent::config::AgentConfig;
use remuda_daemon::settings::{Schema, Sources, Unset};
use remuda_server::config::ServerConfig;
use remuda_wire::v1::CreatePoolRequest;
use toml::Table;

use super::assert_no_problems;
use super::pages::read_pages;
use crate::pool_spec;

/// The required replica settings, which are merged into examples that omit them.
const REQUIRED_REPLICA_SETTINGS: &str = "replica_id = 1\ndata_dir = \"/x\"\ncluster = [\"1=127.0.0.1:7401\"]\n";
/// The header that turns a fragment of pool settings into a complete pool file.
const POOL_HEADER: &str = "[[pool]]\nname = \"p\"\n";
/// The required agent settings, which are merged into examples that omit them.
const REQUIRED_AGENT_SETTINGS: &str =
    "endpoints = [\"127.0.0.1:7400\"]\nstate_dir = \"/x\"\nworkers = [{ pool = \"p\", name = \"w\" }]\n";

#[test]
fn every_example_of_settings_is_accepted() {
    let mut found = Vec::new();
    let mut seen = 0;
    for page in read_pages() {
        for (_, block) in page.blocks.iter().filter(|(language, _)| language == "toml") {
            seen += 1;
            if let Err(why) = check_example(&block.text) {
                found.push(page.problem_at(block.line, why));
            }
        }
    }
    assert_no_problems(&found);
    assert!(seen > 0, "no examples were found");
}

/// Validates an example, using its keys to tell whether it configures a pool, a replica or an agent.
fn check_example(text: &str) -> Result<(), String> {
    if text.contains("[[pool]]") {
        return check_pools(text);
    }
    let table: Table = text.parse().map_err(|error| format!("{error}"))?;
    if table.contains_key("dependencies") {
        return Ok(());
    }
    let fits = |schema: &Schema| {
        let sections = schema.keys.iter().filter_map(|key| key.path.split('.').next()).collect::<Vec<_>>();
        table.keys().all(|key| sections.contains(&key.as_str()))
    };
    let mut read = Vec::new();
    if fits(&remuda_server::config::SCHEMA) {
        read.push(load_example(&table, REQUIRED_REPLICA_SETTINGS, |sources| ServerConfig::load(sources).map(|_| ())));
    }
    if fits(&remuda_agent::config::SCHEMA) {
        read.push(load_example(&table, REQUIRED_AGENT_SETTINGS, |sources| AgentConfig::load(sources).map(|_| ())));
    }
    // Some keys are valid for both replicas and agents. An example that fits neither is treated as pool settings.
    let good = read.iter().position(Result::is_ok);
    let part = || check_pools(&format!("{POOL_HEADER}{text}"));
    good.or(read.len().checked_sub(1)).map_or_else(part, |which| read.swap_remove(which))
}

/// Parses pools as `remuda pool apply` does, and validates them as a replica does.
fn check_pools(text: &str) -> Result<(), String> {
    let pools = pool_spec::parse_file(Path::new("pools.toml"), text).map_err(|problems| problems[0].to_string())?;
    pools.into_iter().try_for_each(|pool| {
        let pool_id = pool.name.trim_start_matches("pools/").to_owned();
        let request = CreatePoolRequest { pool_id, spec: Some(pool.spec), ..Default::default() };
        remuda_wire::convert::pool::create_pool_from_proto(&request)
            .map(|_| ())
            .map_err(|found| format!("{}: {found:?}", pool.name))
    })
}

/// Loads an example as a settings file, taking any required settings that it omits from `required_settings`.
fn load_example<E: std::fmt::Display>(
    table: &Table,
    required_settings: &str,
    load: impl Fn(&Sources) -> Result<(), E>,
) -> Result<(), String> {
    let mut merged: Table = required_settings.parse().expect("the required settings are valid TOML");
    merged.extend(table.clone());
    let file = tempfile::NamedTempFile::new().map_err(|error| error.to_string())?;
    std::fs::write(file.path(), merged.to_string()).map_err(|error| error.to_string())?;
    let sources = Sources { file: Some(file.path().to_owned()), ..Default::default() };
    load(&sources).map_err(|error| error.to_string())
}

#[test]
fn accepts_valid_examples_and_rejects_invalid_ones() {
    for (text, good) in [
        ("[[pool]]\nname = \"a\"\nmax_uses = 3", true),
        ("[[pool]]\nname = \"a\"\nmax_use = 3", false),
        ("[[pool]]\nname = \"a\"\n[pool.lease]\nttl = \"1ms\"", false),
        ("[raft]\nheartbeat_ms = 50", true),
        ("[raft]\nheartbeat = 50", false),
        ("[listen]\nclient = \"0.0.0.0:7400\"", false),
        ("containment = \"off\"", true),
        ("containment = \"none\"", false),
        ("max_uses = 3\n[pool.lease]\nttl = \"4s\"", true),
        ("[pool.lease]\ncolour = 3", false),
        ("colour = 1", false),
    ] {
        assert_eq!(check_example(text).is_ok(), good, "{text}");
    }

    // Check that the constants above cover every required setting.
    for (schema, required_settings) in [
        (remuda_server::config::SCHEMA, REQUIRED_REPLICA_SETTINGS),
        (remuda_agent::config::SCHEMA, REQUIRED_AGENT_SETTINGS),
    ] {
        let required = schema.keys.iter().filter(|key| key.unset == Unset::Refused && !key.path.contains('.'));
        required.for_each(|key| assert!(required_settings.contains(key.path), "{} is needed", key.path));
    }
}
