//! Tests that every invalid replica or agent setting is reported with its file, line and key.
//!
//! The tests iterate over the schemas. Invalid values are derived from each key's form where possible. Keys with
//! free-form values need explicit cases in the tables below, and a test fails if one is missing.

use std::collections::BTreeSet;
use std::path::PathBuf;

use remuda_agent::config::AgentConfig;
use remuda_daemon::settings::{ConfigError, Form, Origin, Problem, Schema, Sources, Unset};
use remuda_server::config::ServerConfig;

/// The schema and test cases of one kind of daemon.
struct Daemon {
    schema: Schema,
    load: fn(&Sources) -> Result<(), ConfigError>,
    /// The keys and values of a valid settings file. Each key is written on its own line.
    good: &'static [(&'static str, &'static str)],
    /// Invalid TOML values for the keys that have their own validation rules.
    invalid_values: &'static [(&'static str, &'static [&'static str])],
    /// Combinations of settings that conflict, each with the key that the error should name.
    conflicts: &'static [(&'static [(&'static str, &'static str)], &'static str)],
}

const SERVER: Daemon = Daemon {
    schema: remuda_server::config::SCHEMA,
    load: |sources| ServerConfig::load(sources).map(|_| ()),
    good: &[
        ("replica_id", "2"),
        ("data_dir", "\"/var/lib/remuda\""),
        ("cluster", "[\"1=a:7401\", \"2=b:7401,7400\", \"3=c:7401,c:7400\"]"),
    ],
    invalid_values: &[
        (
            "cluster",
            &[
                "[]",
                "[\"\"]",
                "[\"1\"]",
                "[\"0=a:1\"]",
                "[\"-1=a:1\"]",
                "[\"x=a:1\"]",
                "[\"1=a\"]",
                "[\"1=a:99999\"]",
                "[\"1=:1\"]",
                "[\"1=http://a:1\"]",
                "[\"1=a:1,b:c\"]",
                "[\"1=a:1\", \"1=b:1\"]",
            ],
        ),
        ("advertise.client", &["\"http://a:1\"", "\"a\"", "\":1\"", "\"a:-1\"", "\"a:65536\""]),
        ("advertise.peer", &["\"http://a:1\"", "\"a\"", "\":1\"", "\"a:-1\"", "\"a:65536\""]),
        ("tls.peer_name", &["\"\"", "\"a\"", "\"a b.c\"", "\"10.0.0.1\"", "\"http://a.b\""]),
        ("console.hosts", &["[\"\"]", "[\"a:1\"]", "[\"http://a\"]", "[\"a b\"]", "[\"[a]\"]"]),
    ],
    conflicts: &[
        (&[("replica_id", "4")], "replica_id"),
        (&[("cluster", "[\"1=a:1\", \"2=a:1\"]")], "cluster"),
        (&[("listen.client", "\"0.0.0.0:7400\"")], "listen.client"),
        (&[("listen.peer", "\"10.0.0.1:7401\"")], "listen.peer"),
        (&[("listen.admin", "\"[::]:7402\"")], "listen.admin"),
        (&[("listen.client", "\"127.0.0.1:9\""), ("listen.peer", "\"127.0.0.1:9\"")], "listen.peer"),
        (&[("listen.peer", "\"127.0.0.1:9\""), ("listen.admin", "\"127.0.0.1:9\"")], "listen.admin"),
        (&[("tls.cert", "\"/c\"")], "tls.key"),
        (&[("tls.cert", "\"/c\""), ("tls.key", "\"/k\"")], "tls.ca"),
        (&[("tls.client_cert", "\"/c\""), ("tls.client_key", "\"/k\"")], "tls.cert"),
        (&[("raft.heartbeat_ms", "200"), ("raft.election_min_ms", "300")], "raft.election_min_ms"),
        (&[("raft.election_min_ms", "1200")], "raft.election_max_ms"),
        (&[("agents.heartbeat_max_ms", "500")], "agents.heartbeat_max_ms"),
        (&[("shutdown.transfer_ms", "15000")], "shutdown.transfer_ms"),
    ],
};

const AGENT: Daemon = Daemon {
    schema: remuda_agent::config::SCHEMA,
    load: |sources| AgentConfig::load(sources).map(|_| ()),
    good: &[
        ("endpoints", "[\"127.0.0.1:7400\", \"http://127.0.0.1:7410\"]"),
        ("state_dir", "\"/var/lib/agent\""),
        ("workers.pool", "\"ci\""),
        ("workers.name", "\"w-1\""),
    ],
    invalid_values: &[
        ("endpoints", &["[]", "[\"\"]", "[\"a\"]", "[\"ftp://a:1\"]", "[\"http://a:1/x\"]", "[\"a:1\", \"a:99999\"]"]),
        ("listen", &["\"\"", "\"localhost:1\"", "\"1.2.3.4\"", "\"1.2.3.4:99999\""]),
        ("proxy", &["\"\"", "\"a:99999\"", "\"https://a:1\"", "\"socks5://a:1\""]),
        ("advertise", &["\"\"", "\"a\"", "\"ftp://a:1\"", "\"http://a\"", "\"http://a:1/x\""]),
        ("tools", &["[\"bin\"]", "[\"/opt/../root\"]"]),
        ("shared_paths", &["[\"cache\"]", "[\"/srv/../root\"]"]),
        ("host_ports", &["[0]", "[65536]", "[-1]", "[\"3128\"]"]),
        ("docker_hub_mirror", &["\"\"", "\"https://a\"", "\"a/\"", "\"a/../b\"", "\"a/b:1\"", "\"a:99999\""]),
        ("groups", &["[\"\"]", "[\"a b\"]", "[\"a:b\"]"]),
        (
            "env",
            &["{ A = 1 }", "{ \"A=B\" = \"c\" }", "{ \"\" = \"c\" }", "{ TMPDIR = \"/x\" }", "{ REMUDA_JOB = \"j\" }"],
        ),
        ("workers", &["[]"]),
        ("workers.pool", &["\"\"", "\"CI\"", "\"1ci\"", "\"ci-\"", "\"pools/ci\""]),
        ("workers.name", &["\"\"", "\"W\"", "\"1w\"", "\"w_1\"", "\"w-\""]),
        ("workers.labels", &["{ a = 1 }", "{ a = [\"b\"] }", "{ \"a b\" = \"c\" }", "{ a = \"b c\" }"]),
        ("workers.annotations", &["{ a = 1 }", "{ a = { b = \"c\" } }", "{ \"a b\" = \"c\" }"]),
        ("workers.resource", &["\"a b\"", "\"without-commands-false\""]),
        ("workers.devices", &["[\"nvidia0\"]", "[\"/dev/\"]", "[\"/dev/../etc/passwd\"]", "[\"/dev/nvidia*\"]"]),
        ("workers.groups", &["[\"\"]", "[\"a b\"]"]),
        ("workers.env", &["{ A = 1 }", "{ \"A=B\" = \"c\" }", "{ TMPDIR = \"/x\" }"]),
    ],
    conflicts: &[
        (&[("listen", "\"10.0.0.1:1\"")], "listen"),
        (&[("admin", "\"[::]:1\"")], "admin"),
        (&[("endpoints", "[\"https://a:1\"]")], "ca"),
        (&[("listen", "\"127.0.0.1:9\""), ("admin", "\"127.0.0.1:9\"")], "admin"),
    ],
};

/// The text of a settings file, with the line number of each key.
#[derive(Default)]
struct SettingsFile {
    lines: Vec<String>,
    key_lines: Vec<(String, usize)>,
}

impl SettingsFile {
    /// Builds the valid file with the given changes applied. A value of `None` removes the key.
    fn with_changes(daemon: &Daemon, changes: &[(&str, Option<&str>)]) -> Self {
        let mut set: Vec<(String, String)> = Vec::new();
        for (key, value) in daemon.good {
            let change = changes.iter().find(|(changed, _)| changed == key);
            set.extend(change.map_or(Some(*value), |(_, value)| *value).map(|v| ((*key).to_owned(), v.to_owned())));
        }
        for (key, value) in changes {
            let new = !daemon.good.iter().any(|(good, _)| good == key);
            set.extend(value.filter(|_| new).map(|value| ((*key).to_owned(), value.to_owned())));
        }

        // If `workers` is set directly, omit its `[[workers]]` table.
        if changes.iter().any(|(key, _)| *key == "workers") {
            set.retain(|(key, _)| !key.starts_with("workers."));
        }

        let mut text = Self::default();
        let top: Vec<_> = set.iter().filter(|(key, _)| !key.contains('.')).cloned().collect();
        top.iter().for_each(|(key, value)| text.line(key, key, value));

        let sections: BTreeSet<_> = set.iter().filter_map(|(key, _)| Some(key.split_once('.')?.0.to_owned())).collect();
        for section in sections {
            let list = daemon.schema.keys.iter().any(|key| key.path == section);
            text.lines.push(if list { format!("[[{section}]]") } else { format!("[{section}]") });
            for (key, value) in &set {
                if let Some(name) = key.strip_prefix(&format!("{section}.")) {
                    text.line(key, name, value);
                }
            }
        }
        text
    }

    fn line(&mut self, key: &str, name: &str, value: &str) {
        self.lines.push(format!("{name} = {value}"));
        self.key_lines.push((key.to_owned(), self.lines.len()));
    }

    fn place(&self, key: &str) -> usize {
        self.key_lines.iter().find(|(known, _)| known == key).expect("the key was set").1
    }
}

/// Loads a settings file and returns its path and the problems reported.
fn problems(daemon: &Daemon, text: &SettingsFile) -> (PathBuf, Vec<Problem>) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("settings.toml");
    std::fs::write(&path, text.lines.join("\n")).expect("a file can be written");
    let sources = Sources { file: Some(path.clone()), ..Sources::default() };
    match (daemon.load)(&sources) {
        Ok(()) => (path, Vec::new()),
        Err(ConfigError::Problems(problems)) => (path, problems),
        Err(other) => panic!("{}\n{other}", text.lines.join("\n")),
    }
}

/// Returns a key as errors show it. A key inside a list refers to the list's first table.
fn reported_key(key: &str) -> String {
    key.replace("workers.", "workers[0].")
}

/// Asserts that loading the file reports problems only for `key`, at `line`.
fn assert_only_problem(daemon: &Daemon, text: &SettingsFile, key: &str, line: usize) {
    let (path, found) = problems(daemon, text);
    let all = text.lines.join("\n");
    assert!(!found.is_empty(), "no problem was reported for\n{all}");
    let expected = format!("{}:{line}: {}: ", path.display(), reported_key(key));
    for problem in &found {
        let reported = problem.to_string();
        assert!(reported.starts_with(&expected) && reported.len() > expected.len(), "{expected}\n{reported}\n{all}");
    }
}

/// Returns TOML values that do not match `form`.
fn mistyped_values(form: &Form) -> Vec<String> {
    let kinds = [
        ("string", "\"\\u0000 nonsense\""),
        ("integer", "7"),
        ("negative", "-7"),
        ("float", "1.5"),
        ("flag", "true"),
        ("date", "1979-05-27"),
        ("list", "[[1]]"),
        ("table", "{ a = 1 }"),
    ];

    let fits = |kind: &str| match form {
        Form::Number { min, max } => kind == "integer" && (*min..=*max).contains(&7),
        Form::Flag => kind == "flag",
        Form::Path
        | Form::Address
        | Form::Word(_)
        | Form::Text(_)
        | Form::List { .. }
        | Form::Ports
        | Form::Table
        | Form::Tables => false,
    };

    let mut values: Vec<String> =
        kinds.iter().filter(|(kind, _)| !fits(kind)).map(|(_, value)| (*value).to_owned()).collect();
    match form {
        Form::Number { min, max } => {
            values.extend(["-1".to_owned(), i64::MAX.to_string(), i64::MIN.to_string(), (max + 1).to_string()]);
            values.extend(min.checked_sub(1).map(|below| below.to_string()));
        }
        Form::Address => {
            values.extend(["\"\"", "\"localhost:1\"", "\"1.2.3.4\"", "\"1.2.3.4:99999\""].map(str::to_owned))
        }
        Form::Path | Form::Word(_) => values.push("\"\"".to_owned()),
        Form::Flag | Form::Text(_) | Form::List { .. } | Form::Ports | Form::Table | Form::Tables => {}
    }
    values
}

fn assert_rejects_mistyped_values(daemon: &Daemon) {
    for key in daemon.schema.keys {
        for value in mistyped_values(&key.form) {
            let text = SettingsFile::with_changes(daemon, &[(key.path, Some(&value))]);
            let line = text.place(key.path);
            if matches!(key.form, Form::Tables) && value.starts_with('[') {
                // A list item that is not a table is reported by its index.
                let (path, found) = problems(daemon, &text);
                let expected = format!("{}:{line}: {}[0]: ", path.display(), key.path);
                assert!(found.iter().all(|problem| problem.to_string().starts_with(&expected)), "{found:?}");
                assert!(!found.is_empty(), "{}={value}", key.path);
            } else {
                assert_only_problem(daemon, &text, key.path, line);
            }
        }
    }
}

#[test]
fn every_key_rejects_mistyped_values() {
    assert_rejects_mistyped_values(&SERVER);
    assert_rejects_mistyped_values(&AGENT);
}

#[test]
fn free_form_keys_reject_their_invalid_values() {
    for daemon in [&SERVER, &AGENT] {
        for key in daemon.schema.keys {
            let open = matches!(key.form, Form::Text(_) | Form::List { .. } | Form::Ports | Form::Table | Form::Tables);
            let rows = daemon.invalid_values.iter().find(|(path, _)| *path == key.path);
            assert_eq!(open, rows.is_some(), "{} lacks explicit test cases, or has unneeded ones", key.path);
            for value in rows.map_or(&[][..], |(_, values)| *values) {
                let text = SettingsFile::with_changes(daemon, &[(key.path, Some(value))]);
                assert_only_problem(daemon, &text, key.path, text.place(key.path));
            }
        }
    }
}

#[test]
fn reports_exactly_the_missing_required_key() {
    for daemon in [&SERVER, &AGENT] {
        let (_, found) = problems(daemon, &SettingsFile::with_changes(daemon, &[]));
        assert!(found.is_empty(), "the valid file was rejected: {found:?}");
        for key in daemon.schema.keys {
            let needed = key.unset == Unset::Refused;
            // `replica_id` is optional, but the valid file needs it because `cluster` does not list this replica's
            // address. `workers.name` keeps the table from disappearing when `workers.pool` is removed.
            let is_optional = ["replica_id", "workers.name"].contains(&key.path);
            let good = daemon.good.iter().any(|(path, _)| *path == key.path) && !is_optional;
            assert_eq!(good, needed, "{}", key.path);
            if needed {
                let (path, found) = problems(daemon, &SettingsFile::with_changes(daemon, &[(key.path, None)]));
                let reported: Vec<_> = found.iter().map(ToString::to_string).collect();
                let named = format!(": {}: ", reported_key(key.path));
                assert!(reported.len() == 1 && reported[0].contains(&named), "{} is missing: {reported:?}", key.path);
                assert!(reported[0].starts_with(&path.display().to_string()), "{reported:?}");
            }
        }
    }
}

#[test]
fn reports_misspelled_key_at_its_line() {
    for daemon in [&SERVER, &AGENT] {
        for key in daemon.schema.keys {
            for typo in [format!("{}x", key.path), key.path[..key.path.len() - 1].to_owned(), key.path.to_uppercase()] {
                if daemon.schema.keys.iter().any(|known| known.path == typo) || typo.ends_with('.') {
                    continue;
                }
                // Upper-casing a section's name makes it a different section, which is reported at its header.
                let in_list = key.path.contains('.') && typo.starts_with(char::is_uppercase);
                let text = SettingsFile::with_changes(daemon, &[(&typo, Some("1"))]);
                let (path, found) = problems(daemon, &text);
                let line = if in_list { text.place(&typo) - 1 } else { text.place(&typo) };
                let expected = format!("{}:{line}: ", path.display());
                let reported: Vec<_> = found.iter().map(ToString::to_string).collect();
                assert!(
                    reported.len() == 1 && reported[0].starts_with(&expected),
                    "{typo}: {reported:?}\n{}",
                    text.lines.join("\n")
                );
                assert!(reported[0].contains("is not a setting"), "{reported:?}");
            }
        }
    }
}

#[test]
fn reports_conflicting_keys_once() {
    for daemon in [&SERVER, &AGENT] {
        for (set, blamed) in daemon.conflicts {
            let changes: Vec<_> = set.iter().map(|(key, value)| (*key, Some(*value))).collect();
            let text = SettingsFile::with_changes(daemon, &changes);
            let (path, found) = problems(daemon, &text);
            let reported: Vec<_> = found.iter().map(ToString::to_string).collect();
            let named = found.iter().filter(|problem| problem.key == *blamed).count();
            assert!(found.len() == 1 && named == 1, "{blamed}: {reported:?}\n{}", text.lines.join("\n"));

            // A key that was not set is reported at the start of its section, if the file has that section.
            let place = text.key_lines.iter().find(|(key, _)| key == blamed).map(|(_, line)| *line);
            let section = blamed.split_once('.').map(|(section, _)| format!("[{section}]"));
            let begins = || text.lines.iter().position(|line| Some(line) == section.as_ref()).map(|at| at + 1);
            let expected = match place.or_else(begins) {
                Some(line) => Origin::File { path, line },
                None => Origin::Whole(path),
            };
            assert_eq!(found[0].origin, expected, "{reported:?}");
        }
    }

    let twice = ["[[workers]]", "pool = \"ci\"", "name = \"w-1\""].map(str::to_owned);
    let mut text = SettingsFile::with_changes(&AGENT, &[]);
    text.lines.extend(twice);
    let (path, found) = problems(&AGENT, &text);
    let expected = format!("{}:{}: workers[1].name: ", path.display(), text.lines.len());
    assert!(found.len() == 1 && found[0].to_string().starts_with(&expected), "{expected} {found:?}");
}

#[test]
fn devices_must_divide_evenly_among_the_workers_of_a_table() {
    let changes = [("workers.count", Some("2")), ("workers.devices", Some("[\"/dev/nvidia0\"]"))];
    let (_, found) = problems(&AGENT, &SettingsFile::with_changes(&AGENT, &changes));
    assert_eq!(found.iter().map(|problem| problem.key.as_str()).collect::<Vec<_>>(), ["workers[0].devices"]);
}

#[test]
fn errors_name_the_variable_or_flag() {
    for daemon in [&SERVER, &AGENT] {
        for key in daemon.schema.keys {
            let directory = tempfile::tempdir().unwrap();
            let file = directory.path().join("settings.toml");
            std::fs::write(&file, SettingsFile::with_changes(daemon, &[]).lines.join("\n"))
                .expect("a file can be written");

            let variable = format!("{}{}", daemon.schema.prefix, key.path.replace('.', "__").to_uppercase());
            let bad = "\u{1} nonsense".to_owned();
            let open = matches!(key.form, Form::Path);
            let bad = if open { "\0".to_owned() } else { bad };

            for flag in [false, true] {
                let mut sources = Sources { file: Some(file.clone()), ..Sources::default() };
                if flag {
                    sources.flags.push((key.path.to_owned(), bad.clone()));
                } else {
                    sources.environment.push((variable.clone().into(), bad.clone().into()));
                }

                let reported = (daemon.load)(&sources).expect_err(key.path).to_string();
                let place = if flag { "flag".to_owned() } else { variable.clone() };
                assert!(reported.starts_with(&format!("{place}: {}: ", key.path)), "{reported}");
                assert_eq!(reported.lines().count(), 1, "{reported}");
            }
        }
    }
}

#[test]
fn rejects_invalid_log_filter_and_defaults_empty_one() {
    let asked = |text: &str| super::log_filter(Some(text.into()), "error").map(|filter| filter.to_string());
    assert_eq!(super::log_filter(None, "error").map(|filter| filter.to_string()).ok().as_deref(), Some("error"));
    assert_eq!(asked("").ok().as_deref(), Some("error"));
    assert_eq!(asked("warn").ok().as_deref(), Some("warn"));
    for wrong in ["remuda=loud", "a=b=c"] {
        let refused = asked(wrong).expect_err("it is refused");
        assert_eq!(refused.status(), crate::error::EXIT_USAGE, "{wrong}");
    }
}
