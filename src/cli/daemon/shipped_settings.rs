//! Tests that the settings files in the repository load correctly: those in `cluster/`, for starting a cluster by hand,
//! and those in `packaging/etc/`, which packages install.
//!
//! The tests start nothing, because the ports named in the files may be in use.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use remuda_agent::config::AgentConfig;
use remuda_daemon::settings::{ConfigError, Form, Schema, Sources, Unset};
use remuda_server::config::ServerConfig;
use remuda_wire::v1;

use crate::pool_spec;

/// Resolves a path relative to the repository root.
pub(super) fn repo_path(path: &str) -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("CARGO_MANIFEST_DIR is set by cargo or .ci/test");
    Path::new(&package).join("../..").join(path)
}

/// Returns settings sources that consist of one file, with no environment variables or flags.
fn sources_from_file(path: &str) -> Sources {
    Sources { file: Some(repo_path(path)), environment: Vec::new(), flags: Vec::new() }
}

#[test]
fn example_cluster_files_are_valid_and_consistent() {
    let replicas: Vec<_> = (1..=3)
        .map(|id| {
            ServerConfig::load(&sources_from_file(&format!("cluster/server{id}.toml")))
                .unwrap_or_else(|error| panic!("{error}"))
        })
        .collect();
    for (id, replica) in (1..).zip(&replicas) {
        assert_eq!(replica.replica_id, Some(id));
        assert_eq!(replica.cluster, replicas[0].cluster, "the same text on every replica");
        assert_eq!(replica.client_endpoint(), replica.listen.client.to_string());
        assert_eq!(replica.peer_endpoint(), replica.listen.peer.to_string());
    }
    let data_dirs: BTreeSet<_> = replicas.iter().map(|replica| &replica.data_dir).collect();
    assert_eq!(data_dirs.len(), 3, "{data_dirs:?}");

    let agent = AgentConfig::load(&sources_from_file("cluster/agent.toml")).unwrap_or_else(|error| panic!("{error}"));
    let endpoints: Vec<_> = replicas.iter().map(|replica| format!("http://{}", replica.client_endpoint())).collect();
    assert_eq!(agent.endpoints, endpoints);

    let file = repo_path("cluster/pools.toml");
    let pools = pool_spec::parse_file(&file, &std::fs::read_to_string(&file).unwrap())
        .unwrap_or_else(|problems| panic!("{problems:?}"));
    for pool in &pools {
        // Apply the validation that a replica performs before submitting the request to the registry.
        let pool_id = pool.name.trim_start_matches("pools/").to_owned();
        let request = v1::CreatePoolRequest { pool_id, spec: Some(pool.spec.clone()), ..Default::default() };
        remuda_wire::convert::pool::create_pool_from_proto(&request)
            .unwrap_or_else(|found| panic!("{}: {found:?}", pool.name));
    }
    let named: BTreeSet<_> = pools.iter().map(|pool| pool.name.clone()).collect();
    let wanted: BTreeSet<_> = agent.workers.iter().map(|worker| format!("pools/{}", worker.pool)).collect();
    assert!(!wanted.is_empty() && wanted.is_subset(&named), "the agent's workers want {wanted:?}, there are {named:?}");
}

/// Returns every key and value in a settings file, including those that are commented out.
fn keys_and_values(text: &str) -> Vec<(String, &str)> {
    let mut section = String::new();
    let mut found = Vec::new();
    for line in text.lines().map(|line| line.strip_prefix('#').unwrap_or(line)) {
        if line.starts_with('[') {
            section = format!("{}.", line.trim_matches(['[', ']']));
        } else if let Some((key, value)) = line.split_once(" = ").filter(|(key, _)| !key.contains(' ')) {
            found.push((format!("{section}{key}"), value));
        }
    }
    found
}

#[test]
fn installed_settings_name_every_key_with_its_default() {
    type ConfigLoader = fn(&Sources) -> Result<(), ConfigError>;
    let files: [(&str, Schema, ConfigLoader); 2] = [
        ("packaging/etc/server.toml", remuda_server::config::SCHEMA, |from| ServerConfig::load(from).map(drop)),
        ("packaging/etc/agent.toml", remuda_agent::config::SCHEMA, |from| AgentConfig::load(from).map(drop)),
    ];
    for (path, schema, load) in files {
        let text = std::fs::read_to_string(repo_path(path)).unwrap();
        let named = keys_and_values(&text);
        let keys: Vec<_> = schema.keys.iter().filter(|key| !matches!(key.form, Form::Tables)).collect();
        let found: Vec<_> = named.iter().map(|(key, _)| key.as_str()).collect();
        let wanted: Vec<_> = keys.iter().map(|key| key.path).collect();
        assert_eq!(found, wanted, "{path}");
        for (key, (_, value)) in keys.iter().zip(&named) {
            if let Unset::Default(default) = key.unset {
                assert_eq!(value.trim_matches('"'), default, "{path}: {}", key.path);
            }
        }

        // The file must also be valid with all its keys uncommented, because that is how people will use it.
        let used =
            text.lines().map(|line| line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')).unwrap_or(line));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), used.collect::<Vec<_>>().join("\n")).unwrap();
        let sources = Sources { file: Some(file.path().to_path_buf()), ..Sources::default() };
        load(&sources).unwrap_or_else(|error| panic!("{path}: {error}"));
    }
}
