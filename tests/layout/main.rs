//! Enforces the project layout: which crates and modules may import which, how each file starts, and which dependencies
//! are banned.
//!
//! `cargo metadata` provides the direct dependencies, `cargo tree` the transitive ones, and a scan of the sources
//! covers the rest. docs/development/architecture.md explains the rules, and the files that it names must exist.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

mod imports;

use imports::Imports;

/// The workspace crates that each workspace crate may depend on.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 18] = [
    ("remuda-registry", &[]),
    ("remuda-wire", &["remuda-registry"]),
    ("remuda-transport", &[]),
    ("remuda-client", &["remuda-transport", "remuda-wire"]),
    ("remuda-daemon", &[]),
    ("remuda-measure", &[]),
    ("remuda-transfer", &["remuda-daemon", "remuda-wire"]),
    ("remuda-agent", &["remuda-client", "remuda-daemon", "remuda-transfer", "remuda-transport", "remuda-wire"]),
    ("remuda-server", &["remuda-daemon", "remuda-registry", "remuda-transport", "remuda-wire"]),
    ("remuda-hosts", &["remuda-client", "remuda-wire"]),
    ("remuda-runners", &["remuda-client", "remuda-daemon", "remuda-transfer", "remuda-transport", "remuda-wire"]),
    (
        "remuda",
        &[
            "remuda-agent",
            "remuda-client",
            "remuda-daemon",
            "remuda-hosts",
            "remuda-measure",
            "remuda-runners",
            "remuda-server",
            "remuda-transfer",
            "remuda-transport",
            "remuda-wire",
        ],
    ),
    ("remuda-testbed", &[]),
    ("remuda-harness", &["remuda-registry"]),
    ("remuda-tests", &["remuda-client", "remuda-registry", "remuda-testbed", "remuda-wire"]),
    ("remuda-bench", &["remuda-client", "remuda-measure", "remuda-testbed", "remuda-wire"]),
    ("remuda-demo", &["remuda-client", "remuda-testbed", "remuda-wire"]),
    ("remuda-jepsen", &["remuda-client", "remuda-testbed", "remuda-tests", "remuda-wire"]),
];
/// The agent's top-level modules, from the lowest layer up. Each may import only from those before it.
const AGENT_LAYERS: [&str; 16] = [
    "config",
    "metrics",
    "os",
    "sandbox",
    "host",
    "supervisor",
    "processes",
    "directories",
    "images",
    "rootfs",
    "residue",
    "health",
    "cleanup",
    "worker",
    "helper",
    "daemon",
];
/// The parts of the chaos harness, each with the earlier parts that it may import.
const HARNESS_PARTS: [(&str, &[&str]); 8] = [
    ("plan", &[]),
    ("history", &["plan"]),
    ("cluster", &["plan", "history"]),
    ("workload", &["plan", "history", "cluster"]),
    ("nemesis", &["plan", "history", "cluster"]),
    ("checker", &["plan", "history"]),
    ("report", &["plan", "history", "checker"]),
    ("commands", &["plan", "history", "cluster", "workload", "nemesis", "checker", "report"]),
];
/// The only dependencies that the deterministic registry crate may have.
const REGISTRY_DEPENDENCIES: [&str; 8] =
    ["blake3", "hashbrown", "postcard", "self_cell", "serde", "strum", "thiserror", "xxhash-rust"];
/// The only directory whose code may refer to openraft.
const RAFT_DIRECTORY: &str = "src/server/raft/";
/// The top-level directories that contain Rust sources.
const SOURCE_DIRECTORIES: [&str; 4] = ["src", "tests", "cluster", "jepsen"];

fn root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("CARGO_MANIFEST_DIR is set by cargo or .ci/test");
    Path::new(&package).parent().expect("the package is a directory of the workspace").to_path_buf()
}

/// Runs cargo offline in the workspace root and returns its stdout.
fn cargo(arguments: &[&str]) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo).args(arguments).arg("--offline").current_dir(root()).output();
    let output = output.expect("cargo can be run");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo {}: {errors}", arguments.join(" "));
    String::from_utf8(output.stdout).expect("cargo's output is valid UTF-8")
}

/// Returns the dependencies of each workspace member, excluding dev-dependencies.
fn members() -> BTreeMap<String, BTreeSet<String>> {
    let metadata = cargo(&["metadata", "--format-version", "1", "--no-deps"]);
    let metadata: serde_json::Value = serde_json::from_str(&metadata).expect("cargo writes JSON");
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let list = |value: &serde_json::Value| value.as_array().cloned().unwrap_or_default();
    let members = list(&metadata["packages"]).into_iter().map(|package| {
        let uses = list(&package["dependencies"]).into_iter().filter(|dependency| text(&dependency["kind"]) != "dev");
        (text(&package["name"]), uses.map(|dependency| text(&dependency["name"])).collect())
    });
    members.collect()
}

/// Returns the paths of all Rust source files, relative to the workspace root.
fn sources() -> Vec<String> {
    let root = root();
    let mut directories: Vec<PathBuf> = SOURCE_DIRECTORIES.iter().map(|directory| root.join(directory)).collect();
    let mut found = Vec::new();
    while let Some(directory) = directories.pop() {
        let Ok(entries) = fs::read_dir(&directory) else { continue };
        for entry in entries {
            let path = entry.expect("a source directory can be read").path();
            if path.is_dir() && !path.ends_with("target") {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let relative = path.strip_prefix(&root).expect("the path is inside the repository");
                found.push(relative.to_string_lossy().into_owned());
            }
        }
    }
    found.sort();
    assert!(found.len() > 100, "only {} sources were found", found.len());
    found
}

fn read(source: &str) -> String {
    fs::read_to_string(root().join(source)).expect("a source can be read")
}

#[test]
fn crates_have_only_allowed_dependencies() {
    let members = members();
    let ours: BTreeSet<&str> = members.keys().map(String::as_str).collect();
    let arrows: BTreeMap<&str, &[&str]> = ALLOWED_DEPENDENCIES.into_iter().collect();
    for (member, uses) in &members {
        let allowed =
            arrows.get(member.as_str()).unwrap_or_else(|| panic!("{member} has no list of allowed dependencies"));
        for used in uses.iter().filter(|used| ours.contains(used.as_str())) {
            assert!(allowed.contains(&used.as_str()), "{member} must not depend on {used}");
        }
    }
    for (member, _) in ALLOWED_DEPENDENCIES {
        assert!(ours.contains(member), "{member} is listed, but no longer exists");
    }
}

#[test]
fn agent_modules_import_only_from_lower_layers() {
    let mut imports = Imports::default();
    imports.read("src/agent/lib.rs", &[]);
    let layer_index = |layer: &str| {
        let layer_index = AGENT_LAYERS.iter().position(|known| *known == layer);
        layer_index.unwrap_or_else(|| panic!("src/agent/{layer} is missing from the list of layers"))
    };
    for layer in AGENT_LAYERS {
        assert!(imports.folders.contains(layer), "{layer} is listed, but no longer exists");
    }
    imports.folders.iter().for_each(|directory| assert!(layer_index(directory) < AGENT_LAYERS.len()));
    let mut crossings = 0;
    for (module, path) in imports.paths.iter().filter(|(module, _)| !module.is_empty()) {
        let shown = format!("crate::{}", path.join("::"));
        let used = imports.exports.get(&path[0]).unwrap_or(&path[0]);
        if !imports.folders.contains(used) {
            // The item comes from another crate and is re-exported by `lib.rs`.
            assert!(
                imports.exports.contains_key(&path[0]),
                "{} uses {shown}, which cannot be resolved",
                module.join("::")
            );
            continue;
        }
        crossings += usize::from(*used != module[0]);
        assert!(layer_index(used) <= layer_index(&module[0]), "{} must not use {shown}", module.join("::"));
    }
    assert!(crossings > 200, "only {crossings} imports were found: the scan is broken");
}

#[test]
fn harness_parts_import_in_one_direction() {
    let mut imports = Imports::default();
    imports.read("jepsen/src/main.rs", &[]);
    let allowed = BTreeMap::from(HARNESS_PARTS);
    let parts: BTreeSet<String> = allowed.keys().map(|part| (*part).to_owned()).collect();
    assert_eq!(imports.folders, parts, "the top-level modules of jepsen/src must be those of HARNESS_PARTS");

    let mut crossings = 0;
    for (module, path) in &imports.paths {
        let Some(part) = module.first().filter(|part| **part != path[0]) else { continue };
        let is_allowed = allowed[part.as_str()].contains(&path[0].as_str());
        assert!(is_allowed, "{} must not use crate::{}", module.join("::"), path.join("::"));
        crossings += 1;
    }
    assert!(crossings > 200, "only {crossings} imports were found: the scan is broken");
}

#[test]
fn harness_checkers_import_no_product_code() {
    let parts = ["jepsen/src/checker", "jepsen/src/history", "jepsen/src/plan"];
    for source in sources().iter().filter(|source| parts.iter().any(|part| source.starts_with(part))) {
        let text = read(source).replace("remuda_tests::guarantees", "").replace("remuda_testbed", "");
        assert!(!text.contains("remuda_"), "{source} imports from the product");
    }
}

#[test]
fn cargo_install_includes_the_supervisor() {
    let metadata = cargo(&["metadata", "--format-version", "1", "--no-deps"]);
    let metadata: serde_json::Value = serde_json::from_str(&metadata).expect("cargo writes JSON");
    let packages = metadata["packages"].as_array().expect("there are packages");
    let command =
        packages.iter().find(|package| package["name"] == "remuda").expect("the workspace has the package `remuda`");
    let targets = command["targets"].as_array().expect("a package has targets").iter();
    // `cargo install` skips binaries that require a feature which is not a default one.
    let has_features = |required: &serde_json::Value| required.is_null() || *required == command["features"]["default"];
    let installed = targets.filter(|target| target["kind"][0] == "bin" && has_features(&target["required-features"]));
    let names: BTreeSet<_> = installed.filter_map(|target| target["name"].as_str()).collect();
    assert_eq!(names, ["remuda", "remuda-supervisor"].into());
}

#[test]
fn registry_uses_no_io_clocks_or_hash_order() {
    let members = members();
    for used in &members["remuda-registry"] {
        assert!(REGISTRY_DEPENDENCIES.contains(&used.as_str()), "remuda-registry must not depend on {used}");
    }
    let banned = ["std::time", "std::fs", "std::net", "std::thread", "std::env", "HashMap", "HashSet", "SystemTime"];
    for source in sources().iter().filter(|source| source.starts_with("src/registry/") && !source.contains("/tests")) {
        let text = read(source);
        let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        for line in code {
            let found = banned.iter().find(|word| line.contains(*word));
            assert!(found.is_none(), "{source} uses {found:?}: {line}");
            // Tables look up rows by hash but list them in key order. No other code may use a hash table, whose order
            // is unspecified.
            let hashes = line.contains("hashbrown") && source != "src/registry/store/table.rs";
            assert!(!hashes, "{source} hashes: {line}");
        }
    }
}

#[test]
fn only_the_raft_module_uses_openraft() {
    let mut named = 0;
    for source in sources().iter().filter(|source| *source != "tests/layout/main.rs") {
        let text = read(source);
        let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        let names = code.filter(|line| line.contains("openraft::") || line.contains("openraft_")).count();
        if source.starts_with(RAFT_DIRECTORY) || source == "src/server/raft.rs" {
            named += names;
        } else {
            assert_eq!(names, 0, "{source} names openraft");
        }
    }
    assert!(named > 0, "nothing in {RAFT_DIRECTORY} names openraft: the scan is broken");
}

#[test]
fn guarantee_checkers_import_no_product_code() {
    for source in sources().iter().filter(|source| source.starts_with("tests/guarantees")) {
        let text = read(source);
        let mut code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        assert!(code.all(|line| !line.contains("remuda_")), "{source} imports from the product");
    }
}

#[test]
fn no_source_embeds_its_build_directory() {
    // Clones can share a target directory, so cargo may reuse a binary that was built in another clone which no longer
    // exists.
    let banned_macro = ["env!", "(\"CARGO_MANIFEST_DIR\")"].concat();
    let found: Vec<_> = sources().into_iter().filter(|source| read(source).contains(&banned_macro)).collect();
    assert_eq!(found, [""; 0], "read CARGO_MANIFEST_DIR at run time instead");
}

#[test]
fn every_file_starts_with_a_module_comment() {
    let undocumented = |source: &String| {
        let text = read(source);
        let first = text.lines().next().unwrap_or_default().to_owned();
        let has_comment = first.starts_with("//! ") && first.len() > 12;
        (!has_comment).then(|| format!("{source} opens with {first:?}"))
    };
    let undocumented: Vec<String> = sources().iter().filter_map(undocumented).collect();
    assert!(undocumented.is_empty(), "{}", undocumented.join("\n"));
}

#[test]
fn the_client_only_command_pulls_in_no_daemon_code() {
    let tree = cargo(&["tree", "-p", "remuda", "--no-default-features", "--edges", "normal,build", "--prefix", "none"]);
    assert!(tree.contains("remuda-client v"), "unexpected output from `cargo tree`:\n{tree}");
    for banned in ["remuda-server", "remuda-agent", "librocksdb-sys", "bindgen", "tikv-jemalloc", "procfs"] {
        let found = tree.lines().find(|line| line.starts_with(banned));
        assert!(found.is_none(), "the client-only command pulls in {found:?}");
    }
}

#[test]
fn the_client_pulls_in_neither_storage_nor_raft() {
    let tree = cargo(&["tree", "-p", "remuda-client", "--edges", "normal,build", "--prefix", "none"]);
    assert!(tree.contains("tonic v"), "unexpected output from `cargo tree`:\n{tree}");
    for banned in ["rocksdb", "librocksdb-sys", "openraft", "remuda-daemon", "remuda-server"] {
        let found = tree.lines().find(|line| line.starts_with(banned));
        assert!(found.is_none(), "remuda-client pulls in {found:?}");
    }
}

#[test]
fn release_builds_contain_no_failpoints() {
    let manifest = read("Cargo.toml");
    let release: Vec<_> = manifest.split("\n[").filter(|section| section.starts_with("profile.release")).collect();
    assert!(!release.is_empty(), "the manifest has no profile for releases");
    assert!(
        release.iter().all(|section| !section.contains("debug-assertions")),
        "debug assertions would enable failpoints in a release: {release:?}"
    );
}

/// Returns the module names in a crate's layer diagram in docs/development/architecture.md, from top to bottom.
fn layers_in_diagram(heading: &str) -> Vec<String> {
    let page = read("docs/development/architecture.md");
    let section = page.split(heading).nth(1).expect("the architecture page has a section for the crate");
    let picture = section.split("```").nth(1).expect("the section has a diagram");
    let names = picture.lines().filter_map(|line| line.trim().split("  ").next()).flat_map(|names| names.split(", "));
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

#[test]
fn architecture_diagrams_match_the_layers() {
    assert_eq!(layers_in_diagram("### `src/agent`"), AGENT_LAYERS);
    assert_eq!(layers_in_diagram("### `src/server`"), SERVER_LAYERS);
}

#[test]
fn developer_docs_name_existing_files_and_functions() {
    let mut named = 0;
    let mut functions = 0;
    for page in ["docs/development/architecture.md", "CONTRIBUTING.md"] {
        let mut directory = String::new();
        for line in read(page).lines() {
            if line.starts_with('#') {
                // Under a crate's heading, paths are relative to that crate.
                directory = line.split('`').nth(1).unwrap_or_default().to_owned();
            }
            let quoted: Vec<&str> = line.split('`').skip(1).step_by(2).collect();
            for path in quoted.iter().filter(|word| word.ends_with(".rs") || word.ends_with('/')) {
                let exists = [root().join(&directory).join(path), root().join(path)].iter().any(|path| path.exists());
                assert!(exists, "{page} names {path}, which is neither at the top nor in {directory:?}");
                named += 1;
            }
            // The docs name a function directly before the file that defines it.
            for pair in quoted.windows(2) {
                let Some(function) = pair[0].strip_suffix("()") else { continue };
                assert!(read(pair[1]).contains(&format!("fn {function}(")), "{page}: {} has no {function}", pair[1]);
                functions += 1;
            }
        }
    }
    assert!(named > 50 && functions > 10, "only {named} files and {functions} functions: the scan is broken");
}

/// The modules of `src/server`, from the lowest layer up. Each may import only those before it, so neither the
/// background loops that propose commands nor the streams depend on a service. Each module in `tasks/` is a layer of
/// its own.
const SERVER_LAYERS: [&str; 28] = [
    "util",
    "config",
    "history",
    "raft_runtime",
    "transport",
    "callbacks",
    "raft",
    "backups",
    "digest",
    "watchdog",
    "hub",
    "verdict",
    "metrics",
    "health",
    "failure",
    "access",
    "lists",
    "diagnostics",
    "renewals",
    "liveness",
    "coordinator",
    "waiting_calls",
    "replica",
    "watch",
    "admin",
    "service",
    "serve",
    "console",
];

#[test]
fn the_servers_modules_import_only_those_before_them() {
    let mut imports = Imports::default();
    imports.read("src/server/lib.rs", &[]);
    let layer_of = |path: &[String]| {
        let name = path.iter().find(|part| *part != "tasks")?;
        SERVER_LAYERS.iter().position(|layer| *layer == name.as_str())
    };
    for source in sources().iter().filter(|source| source.starts_with("src/server/") && !source.contains("/tests")) {
        let module =
            source["src/server/".len()..].trim_start_matches("tasks/").split(['/', '.']).next().unwrap_or_default();
        let is_root = module == "lib" || module == "tasks";
        assert!(is_root || SERVER_LAYERS.contains(&module), "{source} is missing from SERVER_LAYERS");
    }
    let mut crossings = 0;
    for (module, path) in &imports.paths {
        let Some(own) = layer_of(module) else { continue };
        let Some(used) = layer_of(path) else {
            // A former path that `lib.rs` keeps for compatibility would hide which layer is being imported.
            let is_alias = imports.exports.get(&path[0]).is_some_and(|source| imports.folders.contains(source));
            assert!(!is_alias, "{} must import crate::{} from where it is defined", module.join("::"), path[0]);
            continue;
        };
        assert!(used <= own, "{} must not use crate::{}", module.join("::"), path.join("::"));
        crossings += usize::from(used < own);
    }
    assert!(crossings > 50, "only {crossings} imports were found: the scan is broken");
}
