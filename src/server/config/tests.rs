//! Tests for loading and validating a replica's settings.

use remuda_daemon::settings::{Form, Key, Origin, Problem, Unset};

use super::*;

fn write(text: &str) -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("server.toml");
    std::fs::write(&path, text).unwrap();
    (directory, path)
}

const VALID_CONFIG: &str = r#"
replica_id = 1
data_dir = "/var/lib/remuda"
cluster = ["1=127.0.0.1:7401,7400", "2=127.0.0.1:7411,127.0.0.1:7410", "3=127.0.0.1:7421"]

[raft]
heartbeat_ms = 50
"#;

fn load(text: &str, environment: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<ServerConfig, ConfigError> {
    let (_directory, path) = write(text);
    ServerConfig::load(&sources(Some(path), environment, flags))
}

fn sources(file: Option<PathBuf>, environment: &[(&str, &str)], flags: &[(&str, &str)]) -> Sources {
    let environment = environment.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
    Sources { file, environment, flags: flags.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect() }
}

fn problems(result: Result<ServerConfig, ConfigError>) -> Vec<Problem> {
    match result {
        Err(ConfigError::Problems(problems)) => problems,
        other => panic!("expected problems, got {other:?}"),
    }
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let environment = [("REMUDA_SERVER__RAFT__HEARTBEAT_MS", "60"), ("REMUDA_SERVER__RAFT__ELECTION_MIN_MS", "300")];
    let config = load(VALID_CONFIG, &environment, &[("raft.heartbeat_ms", "70")]).unwrap();
    assert_eq!(config.raft.heartbeat_ms, 70);
    assert_eq!(config.raft.election_min_ms, 300);
    assert_eq!(config.raft.election_max_ms, 1_200);
    assert_eq!(config.client_endpoint(), "127.0.0.1:7400");
    assert_eq!(config.cluster[&2].client.as_deref(), Some("127.0.0.1:7410"));
    assert_eq!(config.cluster[&3].client, None);
    assert_eq!(config.listen.admin.port(), 7402);
}

#[test]
fn members_can_come_from_a_flag() {
    let flags = [("replica_id", "7"), ("data_dir", "d"), ("cluster", "7=h:1 8=h:2,3")];
    let config = ServerConfig::load(&sources(None, &[], &flags)).unwrap();
    assert_eq!(config.cluster[&8], MemberAddress { peer: "h:2".into(), client: Some("h:3".into()) });
}

#[test]
fn every_problem_is_named_with_file_line_and_key() {
    let text = "replica_id = \"x\"\ndata_dir = \"d\"\ncluster = [\"1=h:1\"]\n[raft]\nheart = 1\nheartbeat_ms = -5\n";
    let found = problems(load(text, &[("REMUDA_SERVER__NONSENSE", "1")], &[]));
    let shown: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert!(shown.iter().any(|p| p.contains("server.toml:1: replica_id: must be a whole number")), "{shown:?}");
    assert!(shown.iter().any(|p| p.contains("server.toml:5: raft.heart: is not a setting")), "{shown:?}");
    assert!(shown.iter().any(|p| p.contains("server.toml:6: raft.heartbeat_ms: must be")), "{shown:?}");
    assert!(shown.iter().any(|p| p.starts_with("REMUDA_SERVER__NONSENSE: nonsense: is not a setting")), "{shown:?}");
    assert_eq!(shown.len(), 4, "{shown:?}");
}

#[test]
fn broken_toml_names_its_line() {
    let found = problems(load("replica_id = 1\n= 2\n", &[], &[]));
    assert!(found[0].to_string().contains("server.toml:2"), "{}", found[0]);
}

#[test]
fn enforces_rules_that_involve_several_keys() {
    for (key, value, blamed) in [
        ("replica_id", "9", "replica_id"),
        ("listen.client", "0.0.0.0:7400", "listen.client"),
        ("tls.cert", "r1.pem", "tls.key"),
        ("raft.election_min_ms", "90", "raft.election_min_ms"),
        ("raft.election_max_ms", "200", "raft.election_max_ms"),
        ("agents.heartbeat_max_ms", "500", "agents.heartbeat_max_ms"),
        ("shutdown.transfer_ms", "15000", "shutdown.transfer_ms"),
    ] {
        let found = problems(load(VALID_CONFIG, &[], &[(key, value)]));
        assert!(found.iter().any(|p| p.key == blamed), "{key}={value}: {found:?}");
    }
    let everywhere = ("listen.client", "0.0.0.0:7400");
    assert!(load(VALID_CONFIG, &[], &[everywhere, ("insecure", "true")]).is_ok());
    assert!(load(VALID_CONFIG, &[], &[everywhere, ("tls.cert", "c"), ("tls.key", "k"), ("tls.ca", "a")]).is_ok());
}

#[test]
fn accounts_are_optional_by_default_on_loopback_or_if_insecure() {
    let required = |flags: &[(&str, &str)]| load(VALID_CONFIG, &[], flags).unwrap().requires_accounts();
    assert!(!required(&[]) && required(&[("access.required", "true")]));
    let open = [("listen.client", "0.0.0.0:7400"), ("insecure", "true")];
    assert!(!required(&open) && required(&[&open[..], &[("access.required", "true")]].concat()));
}

#[test]
fn never_advertises_a_wildcard_address() {
    let advertised = |flags: &[(&str, &str)]| {
        let text = "replica_id = 1\ndata_dir = \"d\"\ninsecure = true\ncluster = [\"1=10.0.0.1:7401\"]\n";
        load(text, &[], flags).unwrap().client_endpoint()
    };
    assert_eq!(advertised(&[("listen.client", "0.0.0.0:7500")]), "10.0.0.1:7500");
    assert_eq!(advertised(&[("listen.client", "[::]:7500")]), "10.0.0.1:7500");
    assert_eq!(advertised(&[("listen.client", "10.0.0.9:7500")]), "10.0.0.9:7500");
    assert_eq!(advertised(&[("listen.client", "0.0.0.0:7500"), ("advertise.client", "lb:80")]), "lb:80");
    assert_eq!(advertised(&[("listen.client", "0.0.0.0:7500"), ("cluster", "1=10.0.0.1:7401,80")]), "10.0.0.1:80");
}

#[test]
fn advertises_the_address_of_the_admin_port() {
    let admin = |flags: &[(&str, &str)]| {
        let text = "replica_id = 1\ndata_dir = \"d\"\ninsecure = true\ncluster = [\"1=10.0.0.1:7401,7400\"]\n";
        load(text, &[], flags).unwrap().admin_endpoint()
    };
    assert_eq!(admin(&[]), "127.0.0.1:7402");
    assert_eq!(admin(&[("listen.admin", "0.0.0.0:7402")]), "10.0.0.1:7402");
    assert_eq!(admin(&[("listen.admin", "0.0.0.0:7402"), ("advertise.peer", "r-1:7401")]), "r-1:7402");
    for (client, expected) in [("r-1.ci.svc:7400", "r-1.ci.svc:7402"), ("r-10:7400", "r-1:7402"), ("lb:80", "r-1:7402")]
    {
        let flags = [("listen.admin", "0.0.0.0:7402"), ("advertise.peer", "r-1:7401"), ("advertise.client", client)];
        assert_eq!(admin(&flags), expected);
    }
    assert_eq!(admin(&[("listen.admin", "10.0.0.9:80")]), "10.0.0.9:80");
    let has_tls = |address| {
        let flags = [("listen.admin", address), ("tls.cert", "c"), ("tls.key", "k"), ("tls.ca", "a")];
        load(VALID_CONFIG, &[], &flags).unwrap().protects_admin()
    };
    assert!(has_tls("10.0.0.9:80") && !has_tls("127.0.0.1:80"));
}

#[test]
fn one_file_serves_all_machines() {
    let text = "data_dir = \"d\"\ninsecure = true\ncluster = [\"1=10.0.0.1:7401,80\", \"2=r-2:7401,7400\"]\n";
    let endpoints = |flags: &[(&str, &str)]| {
        let config = load(text, &[], flags).unwrap();
        (config.peer_endpoint(), config.client_endpoint())
    };
    let listed = endpoints(&[("listen.peer", "10.0.0.1:7401")]);
    assert_eq!(listed, ("10.0.0.1:7401".to_owned(), "10.0.0.1:80".to_owned()));
    let everywhere = [("listen.peer", "0.0.0.0:7401"), ("listen.client", "0.0.0.0:7400")];
    let named = endpoints(&[&everywhere[..], &[("advertise.peer", "r-2:7401")]].concat());
    assert_eq!(named, ("r-2:7401".to_owned(), "r-2:7400".to_owned()));
    let found = problems(load(text, &[], &everywhere));
    assert_eq!(found.iter().map(|problem| problem.key.as_str()).collect::<Vec<_>>(), ["advertise.peer"]);
    // A replica that joins later is not listed in `cluster`.
    let joins = endpoints(&[("listen.peer", "10.0.0.9:7401"), ("listen.client", "10.0.0.9:7400")]);
    assert_eq!(joins, ("10.0.0.9:7401".to_owned(), "10.0.0.9:7400".to_owned()));
}

/// Returns values that are invalid for `key`.
fn invalid_values(key: &Key) -> Vec<String> {
    let own = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
    if key.path == "console.hosts" {
        return own(&["a:1", "http://a", "a/b", "[a]"]);
    }
    match key.form {
        Form::Number { min, max } => {
            let mut bad: Vec<String> = own(&["x", "-1", "1.5", ""]);
            bad.push((max + 1).to_string());
            bad.extend(min.checked_sub(1).map(|below| below.to_string()));
            bad
        }
        Form::Flag => own(&["yes please"]),
        Form::Path => own(&[""]),
        Form::Address => own(&["localhost", "1.2.3.4", "1.2.3.4:99999"]),
        Form::Text(_) => own(&["http://a:1", "a", ":1"]),
        Form::List { .. } => own(&["", "1", "0=a:1", "x=a:1", "1=a", "1=a:1,b:c", "1=a:1 1=b:2"]),
        Form::Word(_) | Form::Ports | Form::Table | Form::Tables => {
            panic!("{} has a form that this test does not cover", key.path)
        }
    }
}

#[test]
fn every_key_rejects_invalid_values() {
    for key in SCHEMA.keys {
        for value in invalid_values(key) {
            let found = problems(load(VALID_CONFIG, &[], &[(key.path, &value)]));
            assert!(found.iter().any(|p| p.key == key.path && p.origin == Origin::Flag), "{}={value:?}", key.path);
        }
    }
}

#[test]
fn reports_every_missing_required_key() {
    let found = problems(load("", &[], &[]));
    let required: Vec<_> = SCHEMA.keys.iter().filter(|key| key.unset == Unset::Refused).map(|key| key.path).collect();
    let missed: Vec<_> = found.iter().map(|problem| problem.key.as_str()).collect();
    assert_eq!(missed, required);
}

#[test]
fn settings_of_release_0_1_0_are_accepted() {
    let text = r#"
replica_id = 1
data_dir = "/var/lib/remuda"
cluster = ["1=h:7401,7400"]
insecure = true
reflection = false
listen = { client = "0.0.0.0:7400", peer = "0.0.0.0:7401", admin = "127.0.0.1:7402" }
advertise = { client = "h:7400", peer = "h:7401" }
raft = { heartbeat_ms = 50, election_min_ms = 300, election_max_ms = 600, snapshot_entries = 1000, log_keep_entries = 0 }
storage = { disk_reserve_bytes = 0 }
agents = { heartbeat_min_ms = 500, heartbeat_max_ms = 5000 }
watch = { ring_events = 1000, lag_messages_max = 100 }
shutdown = { transfer_ms = 0, deadline_ms = 1000 }
"#;
    let config = load(text, &[], &[]).unwrap();
    assert_eq!((config.raft.election_min_ms, config.watch.ring_events), (300, 1_000));
}

#[test]
fn a_short_maximum_election_timeout_keeps_the_minimum_of_earlier_releases() {
    let minimum = |max| load(VALID_CONFIG, &[], &[("raft.election_max_ms", max)]).unwrap().raft.election_min_ms;
    assert_eq!([minimum("400"), minimum("1000"), minimum("1001")], [200, 200, 1_000]);
    let contradictory = [("raft.election_min_ms", "1000"), ("raft.election_max_ms", "400")];
    assert_eq!(problems(load(VALID_CONFIG, &[], &contradictory))[0].key, "raft.election_max_ms");
}
