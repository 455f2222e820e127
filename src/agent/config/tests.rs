//! Tests loading and validating the agent's configuration.

use super::*;

const VALID_CONFIG: &str = r#"
endpoints = ["http://127.0.0.1:7400", "http://127.0.0.1:7410"]
state_dir = "/var/lib/remuda"
cgroup = "off"

[[workers]]
pool = "ci"
name = "w-1"
labels = { os = "linux" }

[[workers]]
pool = "ci"
name = "w-2"
"#;

fn load(text: &str, environment: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<AgentConfig, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("agent.toml");
    std::fs::write(&path, text).unwrap();
    let environment = environment.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
    let flags = flags.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
    AgentConfig::load(&Sources { file: Some(path), environment, flags })
}

fn parse(text: &str) -> Result<AgentConfig, ConfigError> {
    load(text, &[], &[])
}

/// Returns the validation errors, each starting with the file name, the variable name or `flag`.
fn violations(result: Result<AgentConfig, ConfigError>) -> Vec<String> {
    let Err(ConfigError::Problems(problems)) = result else { panic!("expected problems, got {result:?}") };
    let short = |text: String| text.find("agent.toml").map(|at| text[at..].to_owned()).unwrap_or(text);
    problems.iter().map(|problem| short(problem.to_string())).collect()
}

#[test]
fn a_file_is_read_with_its_defaults() {
    let config = parse(VALID_CONFIG).unwrap();
    assert_eq!(config.cgroup, CgroupMode::Off);
    assert_eq!((config.containment, config.uids_from), (ContainmentMode::Strongest, None));
    assert_eq!((config.max_parallel_cleans, config.job_output_bytes), (4, 64 << 20));
    assert_eq!(config.workers[0].labels["os"], "linux");
    assert_eq!(config.workers[1].name, "w-2");
}

#[test]
fn configuration_round_trips_through_toml() {
    let config = parse(VALID_CONFIG).unwrap();
    let text = toml::to_string(&config).unwrap();
    assert_eq!(parse(&text).unwrap(), config);
}

#[test]
fn settings_for_a_fleet_need_no_names_and_no_advertised_address() {
    let text = "endpoints = [\"a:1\"]\nstate_dir = \"s\"\nca = \"ca.pem\"\nlisten = \"0.0.0.0:7500\"\n\
                [[workers]]\npool = \"ci\"\ncount = 4\n[[workers]]\npool = \"ci\"\n";
    let config = parse(text).unwrap();
    assert_eq!(config.workers.iter().map(WorkerConfig::worker_count).collect::<Vec<_>>(), [4, 1]);
    assert_eq!(parse(&toml::to_string(&config).unwrap()).unwrap(), config);
}

#[test]
fn the_environment_overrides_the_file_and_flags_override_both() {
    let environment =
        [("REMUDA_AGENT__MAX_PARALLEL_CLEANS", "7"), ("REMUDA_AGENT__ENDPOINTS", "a:1, http://b:2"), ("HOME", "/")];
    let config = load(VALID_CONFIG, &environment, &[("max_parallel_cleans", "9")]).unwrap();
    assert_eq!(config.max_parallel_cleans, 9);
    assert_eq!(config.endpoints, ["http://a:1", "http://b:2"]);
}

#[test]
fn containment_is_weaker_only_on_request() {
    use crate::host::capability::Switches;
    let cases = [("own-uid", &["namespaces"][..]), ("namespaces", &["own-uid"]), ("off", &["namespaces", "own-uid"])];
    for (mode, without) in cases {
        let config = load(VALID_CONFIG, &[("REMUDA_AGENT__CONTAINMENT", mode)], &[]).unwrap();
        assert_eq!(config.containment.without(), without, "{mode}");
        assert!(Switches::without(without.iter().copied()).is_ok(), "{mode}: unknown capability name");
    }
    assert!(load(VALID_CONFIG, &[], &[("containment", "none")]).is_err());
    assert!(load(VALID_CONFIG, &[], &[("uids_from", "1000")]).is_err(), "overlaps the IDs of regular users");
    assert!(load(VALID_CONFIG, &[], &[("uids_from", "2147418113")]).is_err(), "exceeds the range of user IDs");
    assert_eq!(load(VALID_CONFIG, &[], &[("uids_from", "2147418112")]).unwrap().uids_from, Some(2_147_418_112));
}

#[test]
fn invalid_values_are_reported_with_file_line_and_key() {
    let text = "endpoints = [\"ftp://x\"]\nstate_dir = \"\"\n[[workers]]\npool = \"CI\"\nname = \"w\"\n";
    let violations = violations(parse(text));
    let expected = [
        "agent.toml:1: endpoints: must hold endpoints of the form [http[s]://]host:port, not \"ftp://x\"",
        "agent.toml:2: state_dir: must be a path, not \"\"",
        "agent.toml:4: workers[0].pool: must be 1 to 63 lower-case letters",
    ];
    for expected in expected {
        assert!(violations.iter().any(|line| line.starts_with(expected)), "{expected} in {violations:#?}");
    }
    assert_eq!(violations.len(), expected.len(), "{violations:#?}");
}

#[test]
fn enforces_rules_that_span_several_keys() {
    let twice = VALID_CONFIG.replace("w-2", "w-1");
    let numbered = VALID_CONFIG.replace("w-2", "w") + "count = 2\n";
    let too_many = format!("{VALID_CONFIG}count = 1000\n");
    let too_long = VALID_CONFIG.replace("w-2", &"w".repeat(61)) + "count = 10\n";
    let odd = format!("{VALID_CONFIG}env = {{ \"A=B\" = \"c\" }}\n");
    let with_env = format!("env = {{ TMPDIR = \"/x\" }}\n{VALID_CONFIG}");
    let cases = [
        (twice.as_str(), None, "agent.toml:13: workers[1].name: must be unique, but `w-1` is listed twice"),
        ("endpoints = [\"a:1\"]\nstate_dir = \"s\"\n", None, "agent.toml: workers: must list 1 to"),
        (VALID_CONFIG, Some(("listen", "0.0.0.0:1")), "flag: listen: 0.0.0.0:1 is not a loopback address"),
        (numbered.as_str(), None, "agent.toml:13: workers[1].name: must be unique, but `w-1` is listed twice"),
        (too_many.as_str(), None, "agent.toml:6: workers: must list 1 to 1000 workers, not 1001"),
        (too_long.as_str(), None, "agent.toml:13: workers[1].name: must leave room for a number"),
        (VALID_CONFIG, Some(("admin", "10.0.0.1:1")), "flag: admin: 10.0.0.1:1 is not"),
        (with_env.as_str(), None, "agent.toml:1: env: cannot set TMPDIR: it is reserved for the agent"),
        (odd.as_str(), None, "agent.toml:14: workers[1].env: must hold pairs of the form"),
    ];
    for (text, flag, expected) in cases {
        let violations = violations(load(text, &[], flag.as_slice()));
        assert!(violations.iter().any(|line| line.starts_with(expected)), "{expected} in {violations:#?}");
    }
    assert!(load(VALID_CONFIG, &[], &[("admin", "10.0.0.1:1"), ("insecure", "true")]).is_ok());
}

#[test]
fn rejects_more_labels_or_annotations_than_the_cluster_accepts() {
    for field in ["labels", "annotations"] {
        let with = |count: usize| {
            let pairs: Vec<_> = (0..count).map(|number| format!("k{number} = \"v\"")).collect();
            parse(&format!("{VALID_CONFIG}{field} = {{ {} }}\n", pairs.join(", ")))
        };

        assert!(with(64).is_ok(), "{field}");
        let expected = format!("agent.toml:14: workers[1].{field}: must have at most 64 entries, not 65");
        assert_eq!(violations(with(65)), [expected]);
    }
}

#[test]
fn env_allows_cli_variables_and_rejects_reserved_ones() {
    let with = |name: &str| parse(&format!("env = {{ {name} = \"x\" }}\n{VALID_CONFIG}"));
    for name in ["REMUDA_ENDPOINTS", "REMUDA_CACERT", "PATH"] {
        assert_eq!(with(name).unwrap().env[name], "x");
    }
    for name in ["REMUDA_WORKER", "REMUDA_LABEL_OS", "REMUDA_LEASE_MARK", "REMUDA_TOKEN", "TMPDIR"] {
        assert!(violations(with(name))[0].contains(name), "{name}");
    }
}

#[test]
fn non_loopback_ports_require_tls_unless_insecure() {
    let ports = |flags: &[(&str, &str)]| {
        let config = load(VALID_CONFIG, &[], flags).unwrap();
        (config.execution_requires_tls(), config.execution_address(config.listen))
    };
    let near = ("listen", "127.0.0.1:7500");
    let far = ("listen", "10.0.0.1:7500");
    assert_eq!(ports(&[near]), (false, "127.0.0.1:7500".to_owned()));
    assert_eq!(ports(&[far, ("ca", "ca.pem")]), (true, "10.0.0.1:7500".to_owned()));
    assert_eq!(ports(&[far, ("insecure", "true"), ("advertise", "http://h:1/")]), (false, "h:1".to_owned()));
    assert_eq!(ports(&[far, ("ca", "ca.pem"), ("advertise", "h:1")]), (true, "h:1".to_owned()));
    assert_eq!(ports(&[near, ("advertise", "https://h:1")]), (true, "h:1".to_owned()));
}

#[test]
fn loopback_listener_is_suspicious_only_with_remote_replicas() {
    let warns = |flags: &[(&str, &str)]| load(VALID_CONFIG, &[], flags).unwrap().is_unreachable_for_remote_clients();
    let remote = ("endpoints", "127.0.0.1:7400,replica-2:7400");
    assert!(warns(&[remote]));
    assert!(!warns(&[("endpoints", "localhost:1,[::1]:2,127.0.0.9:3")]));
    assert!(!warns(&[remote, ("advertise", "tunnel:7500")]));
    assert!(!warns(&[remote, ("listen", "0.0.0.0:7500"), ("ca", "ca.pem")]));
    assert!(!warns(&[remote, ("commands", "false")]));
}

#[test]
fn every_key_rejects_a_wrong_type_and_reports_its_line() {
    for key in SCHEMA.keys {
        let bad = match key.form {
            Form::Flag | Form::Number { .. } | Form::List { .. } | Form::Ports | Form::Table | Form::Tables => {
                "\"text\""
            }
            Form::Text(_) | Form::Address | Form::Path | Form::Word(_) => "[1]",
        };
        let (text, line) = match key.path.strip_prefix("workers.") {
            Some(name) => (format!("[[workers]]\n{name} = {bad}\n"), 2),
            None => (format!("{} = {bad}\n", key.path), 1),
        };
        let violations = violations(parse(&text));
        let field = key.path.replace("workers.", "workers[0].");
        let expected = format!("agent.toml:{line}: {field}: ");
        assert!(violations.iter().any(|violation| violation.starts_with(&expected)), "{expected} in {violations:#?}");
    }
}

#[test]
fn settings_of_release_0_1_0_are_accepted() {
    let text = r#"
endpoints = ["http://127.0.0.1:7400"]
state_dir = "/var/lib/remuda"
listen = "127.0.0.1:7500"
advertise = "http://h:7500"
admin = "127.0.0.1:7501"
insecure = true
max_parallel_cleans = 2
job_output_bytes = 65536
cgroup = "off"
containment = "own-uid"
uids_from = 100000
exit_with_parent = false
drain = true
supervisor = "/usr/bin/remuda-supervisor"
workers = [{ pool = "ci", name = "w-1", labels = { os = "linux" }, annotations = { rack = "r1" } }]
"#;
    let config = parse(text).unwrap();
    assert_eq!((config.uids_from, config.workers[0].annotations["rack"].as_str()), (Some(100_000), "r1"));
}

#[test]
fn callbacks_are_off_by_default_and_need_consistent_settings() {
    let uses_callbacks = |flags: &[(&str, &str)]| load(VALID_CONFIG, &[], flags).unwrap().uses_callbacks();
    let none = ("listen", "none");
    let far = ("listen", "10.0.0.1:7500");
    let on = ("callbacks", "true");
    assert!(!uses_callbacks(&[far, ("ca", "ca.pem")]));
    assert!(uses_callbacks(&[far, ("ca", "ca.pem"), on]));
    assert!(uses_callbacks(&[none]));
    assert!(!uses_callbacks(&[none, ("commands", "false")]));

    for flags in
        [&[on][..], &[far, on, ("insecure", "true")], &[none, ("callbacks", "false")], &[none, ("advertise", "h:1")]]
    {
        assert!(violations(load(VALID_CONFIG, &[], flags))[0].contains("listen = \"none\""), "{flags:?}");
    }

    let portless = load(VALID_CONFIG, &[], &[none]).unwrap();
    assert_eq!(parse(&toml::to_string(&portless).unwrap()).unwrap(), portless);
}
