//! Tests that the failpoint lists match the code, and that the environment variables are parsed correctly.

use std::path::{Path, PathBuf};

use super::armed::{Action, is_gate_open, parse};
use super::places::{AGENT, SERVER};

/// Collects the failpoint names from all calls of `hit` and `fails` below `directory`.
fn names_in(folder: &Path, found: &mut Vec<String>) {
    for item in std::fs::read_dir(folder).unwrap() {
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
fn the_lists_name_every_place_once() {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo, or .ci/test, says where the package is");
    for (folder, names) in [("server", SERVER), ("agent", AGENT)] {
        let mut found = Vec::new();
        names_in(&PathBuf::from(&package).with_file_name(folder), &mut found);
        found.sort();
        assert_eq!(found, names, "left: in the code of {folder}; right: its list");
        assert!(names.is_sorted_by(|a, b| a < b), "sorted and unique");
        assert!(names.iter().all(|name| name.starts_with("agent.") == (folder == "agent")), "{folder}");
    }
}

#[test]
fn the_variable_is_read_as_documented() {
    let armed = parse("log.sync=error*3; log.write=sleep(250);agent.stop.after_term=abort").unwrap();
    assert_eq!((armed["log.sync"].action, armed["log.sync"].only), (Action::Error, Some(3)));
    assert_eq!((armed["log.write"].action, armed["log.write"].only), (Action::Sleep(250), None));
    assert_eq!(armed["agent.stop.after_term"].action, Action::Abort);
    assert!(parse("").unwrap().is_empty());
    for wrong in ["log.sync", "log.sync=", "log.sync=fall", "log.sync=sleep(x)", "log.sync=abort*", "agent.none=abort"]
    {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn a_gate_is_one_for_all_places_or_one_for_each() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().join("gates");
    assert!(!is_gate_open(&folder, "log.sync"));
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("log.sync"), "").unwrap();
    assert!(is_gate_open(&folder, "log.sync") && !is_gate_open(&folder, "log.write"));
    assert!(is_gate_open(&folder.join("log.sync"), "log.write"), "a file");
}
