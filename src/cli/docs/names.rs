//! Tests that the settings, environment variables and metrics mentioned in the documentation exist.

use std::collections::BTreeSet;

use prost_reflect::{Kind, MessageDescriptor};
use remuda_daemon::settings::Schema;
use remuda_wire::v1::PoolSpec;

use super::assert_no_problems;
use super::pages::{Page, files_with_extension, read_pages, repo_root};
use crate::output::{API_DESCRIPTORS, NamedMessage as _};
use crate::pool_spec::DURATION_TYPE_NAME;

const SCHEMAS: [Schema; 2] = [remuda_server::config::SCHEMA, remuda_agent::config::SCHEMA];
/// The directories whose source code is searched for environment variables.
const SOURCE_DIRS: [&str; 4] = ["src", "tests", "cluster", "jepsen"];
/// File extensions, used to tell file names such as `lease.rs` from settings such as `lease.ttl`.
const FILE_EXTENSIONS: [&str; 10] = ["rs", "toml", "md", "proto", "json", "jsonl", "html", "svg", "service", "log"];

/// Returns the dotted paths of all replica, agent and pool settings.
fn all_setting_paths() -> BTreeSet<String> {
    let mut paths: BTreeSet<String> =
        SCHEMAS.iter().flat_map(|schema| schema.keys).map(|key| key.path.to_owned()).collect();
    let spec = API_DESCRIPTORS.get_message_by_name(PoolSpec::NAME).expect("the spec is in the descriptors");
    collect_field_paths(&spec, "", &mut paths);
    paths
}

fn collect_field_paths(message: &MessageDescriptor, parent: &str, paths: &mut BTreeSet<String>) {
    for field in message.fields() {
        let path = format!("{parent}{}", field.name());
        if let Kind::Message(inner) = field.kind()
            && inner.full_name() != DURATION_TYPE_NAME
        {
            collect_field_paths(&inner, &format!("{path}."), paths);
        }
        paths.insert(path);
    }
}

/// Returns the setting that a code span mentions, written as either `section.key` or `key = value`.
fn mentioned_setting(code: &str) -> Option<&str> {
    let is_path =
        |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_lowercase() || b == b'_' || b == b'.');
    if let Some((key, _)) = code.split_once(" = ") {
        return Some(key).filter(|key| is_path(key));
    }
    let is_file = FILE_EXTENSIONS.iter().any(|ending| code.rsplit('.').next() == Some(ending));
    Some(code).filter(|code| is_path(code) && code.contains('.') && !code.starts_with('.') && !is_file)
}

#[test]
fn every_setting_that_is_named_exists() {
    let settings = all_setting_paths();
    let sections: BTreeSet<&str> = settings.iter().filter_map(|path| Some(path.split_once('.')?.0)).collect();
    let exists = |named: &str| {
        let named = named.trim_start_matches("pool.");
        let of_ours = named.split_once('.').is_none_or(|(section, _)| sections.contains(section));
        !of_ours || settings.iter().any(|path| path == named || path.ends_with(&format!(".{named}")))
    };
    let mut found = Vec::new();
    let mut seen = 0;
    for page in read_pages() {
        for span in &page.spans {
            let Some(named) = mentioned_setting(&span.text) else { continue };
            seen += 1;
            if !exists(named) {
                found.push(page.problem_at(span.line, format!("`{named}` is not a known setting")));
            }
        }
    }
    assert_no_problems(&found);
    assert!(seen > 10, "only {seen} settings were found");
}

/// Finds each identifier in `text` that starts with `prefix` and consists of characters accepted by `fits`, with its
/// line number.
fn find_identifiers<'a>(
    text: &'a str,
    prefix: &'a str,
    fits: fn(char) -> bool,
) -> impl Iterator<Item = (usize, &'a str)> {
    let is_whole =
        move |at: usize| !text[..at].ends_with(|character: char| character.is_alphanumeric() || character == '_');
    text.match_indices(prefix).filter(move |(at, _)| is_whole(*at)).map(move |(at, _)| {
        let rest = &text[at..];
        let end = rest.find(|character: char| !fits(character)).unwrap_or(rest.len());
        (text[..at].matches('\n').count() + 1, &rest[..end])
    })
}

fn is_variable_char(character: char) -> bool {
    character.is_ascii_uppercase() || character.is_ascii_digit() || character == '_'
}

fn is_metric_char(character: char) -> bool {
    character.is_ascii_lowercase() || character == '_'
}

#[test]
fn every_variable_that_is_named_exists() {
    let settings = SCHEMAS.iter().flat_map(|schema| {
        schema.keys.iter().map(|key| format!("{}{}", schema.prefix, key.path.to_uppercase().replace('.', "__")))
    });
    let mut known: BTreeSet<String> = settings.collect();

    let root = repo_root();
    let mut sources: Vec<_> =
        SOURCE_DIRS.iter().flat_map(|directory| files_with_extension(&root.join(directory), true, "rs")).collect();
    // Variables such as `REMUDA_2_WORKER` are composed at run time, so only their tests name them.
    sources.extend(files_with_extension(&root.join("tests/cli"), true, "sh"));
    sources.extend([root.join("Makefile"), root.join(".ci/targets.mk")]);
    for source in sources.iter().filter(|path| !path.starts_with(root.join("src/cli/docs"))) {
        let text = std::fs::read_to_string(source).expect("a source can be read");
        let code = text.lines().filter(|line| !line.trim_start().starts_with("//") && !line.starts_with("# "));
        known.extend(
            code.flat_map(|line| find_identifiers(line, "REMUDA_", is_variable_char)).map(|(_, name)| name.to_owned()),
        );
    }

    let mut found = Vec::new();
    for page in read_pages() {
        for (line, name) in find_identifiers(&page.text, "REMUDA_", is_variable_char) {
            // `REMUDA_SERVER__`, alone or followed by `SECTION__KEY`, is a pattern for all settings and not a real
            // variable.
            let pattern = name.ends_with('_') || name.ends_with("__KEY");
            if !pattern && !known.contains(name) {
                found.push(page.problem_at(line, format!("{name} is not a known variable")));
            }
        }
    }
    assert_no_problems(&found);
}

#[test]
fn every_check_of_the_cluster_is_explained() {
    let pages = read_pages();
    let page = pages
        .iter()
        .find(|page| page.path == "docs/operations/troubleshooting.md")
        .expect("the troubleshooting page exists");
    let rows: Vec<&str> = page.text.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    let missing = remuda_server::health::cluster::names().filter(|name| !rows.contains(name));
    assert_no_problems(&missing.map(|name| page.problem_at(1, format!("{name} has no row"))).collect::<Vec<_>>());
}

#[test]
fn every_metric_that_is_named_exists() {
    let catalogue = remuda_server::metrics::Metrics::catalogue()
        + &remuda_agent::metrics::Metrics::catalogue()
        + &remuda_runners::metrics_catalogue();
    let series: BTreeSet<&str> = catalogue.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
    let families = catalogue.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let metrics: BTreeSet<&str> = families.chain(series).collect();

    let crates = std::fs::read_to_string(repo_root().join("Cargo.toml"))
        .expect("the workspace has a manifest")
        .replace('-', "_");
    let plugin = repo_root().join("src/clients/python/pytest_remuda.py");
    let plugin = std::fs::read_to_string(plugin).expect("there is a pytest plugin");

    let mut found = Vec::new();
    let alerts = "cluster/alerts.yml".to_owned();
    let text = std::fs::read_to_string(repo_root().join(&alerts)).expect("there are alert rules");
    for page in read_pages().into_iter().chain([Page { path: alerts, text, ..Default::default() }]) {
        for prefix in ["remuda_", "grpc_server_"] {
            for (line, name) in find_identifiers(&page.text, prefix, is_metric_char) {
                let is_crate = crates.contains(&format!("{name} = "));
                let is_fixture = [format!("def {name}("), format!("\"{name}\"")].iter().any(|own| plugin.contains(own));
                if !name.ends_with('_') && !is_crate && !is_fixture && !metrics.contains(name) {
                    found.push(page.problem_at(line, format!("{name} is not a known metric")));
                }
            }
        }
    }
    assert_no_problems(&found);
}

#[test]
fn distinguishes_settings_from_other_code_spans() {
    for (code, named) in [
        ("lease.ttl", Some("lease.ttl")),
        ("containment = \"off\"", Some("containment")),
        ("lease.rs", None),
        ("jobs", None),
        ("a.B", None),
        ("let x = 1", None),
    ] {
        assert_eq!(mentioned_setting(code), named, "{code}");
    }
    assert!(
        all_setting_paths().contains("cleaning.hooks.pre_clean.command")
            && all_setting_paths().contains("raft.heartbeat_ms")
    );
    let found: Vec<_> = find_identifiers("a\nREMUDA_LOG=x XREMUDA_NO", "REMUDA_", is_variable_char).collect();
    assert_eq!(found, [(2, "REMUDA_LOG")]);
}
