//! Tests that the failpoint lists match the code, and that the environment variables are parsed correctly.

use std::path::{Path, PathBuf};

use super::armed::{FailpointAction, is_gate_open, parse};
use super::places::{AGENT, SERVER};

/// Collects the failpoint names from all calls of `hit` and `fails` below `directory`.
fn names_in(directory: &Path, found: &mut Vec<String>) {
    for item in std::fs::read_dir(directory).unwrap() {
        let path = item.unwrap().path();
        if path.is_dir() {
            names_in(&path, found);
        } else if path.extension().is_some_and(|e| e == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            for call in ["failpoint::hit(\"", "failpoint::fails(\""] {
                let names = text.split(call).skip(1).filter_map(|rest| rest.split('"').next());
                found.extend(names.map(str::to_owned));
            }
        }
    }
}

#[test]
fn lists_match_the_failpoints_in_the_code() {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("CARGO_MANIFEST_DIR is set by cargo or .ci/test");
    for (directory, names) in [("server", SERVER), ("agent", AGENT)] {
        let mut found = Vec::new();
        names_in(&PathBuf::from(&package).with_file_name(directory), &mut found);
        found.sort();
        assert_eq!(found, names, "the failpoints in the code of {directory} (left) differ from its list (right)");
        assert!(names.is_sorted_by(|a, b| a < b), "the names must be sorted and unique");
        assert!(names.iter().all(|name| name.starts_with("agent.") == (directory == "agent")), "{directory}");
    }
}

#[test]
fn parses_the_failpoints_variable() {
    let armed = parse("log.sync=error*3; log.write=sleep(250);agent.stop.after_term=abort").unwrap();
    assert_eq!((armed["log.sync"].action, armed["log.sync"].only), (FailpointAction::Error, Some(3)));
    assert_eq!((armed["log.write"].action, armed["log.write"].only), (FailpointAction::Sleep(250), None));
    assert_eq!(armed["agent.stop.after_term"].action, FailpointAction::Abort);
    assert!(parse("").unwrap().is_empty());
    for wrong in ["log.sync", "log.sync=", "log.sync=fall", "log.sync=sleep(x)", "log.sync=abort*", "agent.none=abort"]
    {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn gate_file_opens_all_failpoints_and_gate_directory_opens_each() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path().join("gates");
    assert!(!is_gate_open(&directory, "log.sync"));
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join("log.sync"), "").unwrap();
    assert!(is_gate_open(&directory, "log.sync") && !is_gate_open(&directory, "log.write"));
    assert!(is_gate_open(&directory.join("log.sync"), "log.write"), "a regular file must open every gate");
}
