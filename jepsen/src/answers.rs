//! Tests that the table in `answers.md` names a checker or test for every field of the protocol.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::ValueEnum as _;
use remuda_wire::json::descriptors;

use crate::generator::{Fault, QUICK_FAULTS, Workload, value_name};
use crate::report::is_checker;

const PACKAGE: &str = "remuda.v1";
/// Messages that mean the same everywhere. Fields of these types need no row in the table.
const SHARED_MESSAGES: [&str; 3] = ["ResponseHeader", "ReadOptions", "RequestOptions"];
/// The placeholder in the checker column for fields that no program acts on.
const NO_CHECKER: &str = "nobody";
/// Workloads and clients that a quick run does not include. The `mixed` workload covers the roles of all others.
const NOT_QUICK: [&str; 5] = ["share", "sharer", "guest", "keeper", "earlier"];

/// A protocol field, identified by its message name and field name.
type Field = (String, String);

/// Returns the root directory of the repository.
fn root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo, or .ci/test, says where the package is");
    Path::new(&package).join("..")
}

/// Returns every field that can occur in a request or a response.
fn fields() -> BTreeSet<Field> {
    let services = descriptors().services().filter(|service| service.package_name() == PACKAGE);
    let mut todo: Vec<_> = services
        .flat_map(|service| service.methods().flat_map(|call| [call.input(), call.output()]).collect::<Vec<_>>())
        .collect();
    let mut known = BTreeSet::new();
    let mut found = BTreeSet::new();
    while let Some(message) = todo.pop() {
        if !known.insert(message.full_name().to_owned()) {
            continue;
        }
        for field in message.fields() {
            let kind = field.kind();
            let ours = kind.as_message().filter(|held| held.package_name() == PACKAGE && !held.is_map_entry());
            if ours.is_none_or(|held| !SHARED_MESSAGES.contains(&held.name())) {
                found.insert((message.name().to_owned(), field.name().to_owned()));
            }
            todo.extend(ours.cloned());
        }
    }
    found
}

/// A row of the table: the code spans in each cell, plus the raw text of the last cell.
struct Row {
    messages: Vec<String>,
    fields: Vec<String>,
    checkers: Vec<String>,
    seen: Vec<String>,
    last_cell: String,
}

/// Parses the table's rows. Header and separator lines are skipped because they contain no code spans.
fn rows(page: &str) -> Vec<Row> {
    let code = |cell: &str| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>();
    let row = |line: &str| {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [messages, fields, checkers, last] = cells[..] else { panic!("expected four cells: {line}") };
        let messages = code(messages);
        let fields = code(fields);
        let checkers = code(checkers);
        Row { messages, fields, checkers, seen: code(last), last_cell: last.to_owned() }
    };
    page.lines().filter(|line| line.starts_with("| `")).map(row).collect()
}

/// Returns the problems with a row, such as checkers, tests or workloads that do not exist.
fn row_problems(row: &Row) -> Vec<String> {
    if row.checkers == [NO_CHECKER] {
        return if row.last_cell.is_empty() {
            vec!["it does not say what it is there for".to_owned()]
        } else {
            Vec::new()
        };
    }
    let (tests, ours): (Vec<&String>, Vec<&String>) = row.checkers.iter().partition(|judge| judge.contains('/'));
    let tests: Vec<PathBuf> = tests.into_iter().map(|test| root().join(test)).collect();
    let mut row_problems: Vec<String> =
        tests.iter().filter(|test| !test.exists()).map(|test| format!("{test:?}")).collect();
    let by_harness = !ours.is_empty();
    row_problems.extend(ours.into_iter().filter(|judge| !is_checker(judge)).cloned());
    let has = |test: &PathBuf, name: &str| {
        let function =
            format!("{} {name}(", if test.extension().is_some_and(|end| end == "py") { "def" } else { "fn" });
        test.join(name).is_file() || std::fs::read_to_string(test).is_ok_and(|text| text.contains(&function))
    };
    let in_a_run = |name: &str| {
        let client = root().join("jepsen/src/client").join(format!("{name}.rs"));
        client.exists()
            || Workload::value_variants().iter().any(|known| value_name(*known) == name)
            || Fault::value_variants().iter().any(|known| known.name() == name)
    };
    let exists = |name: &str| (by_harness && in_a_run(name)) || tests.iter().any(|test| has(test, name));
    let is_long = |name: &String| {
        NOT_QUICK.contains(&name.as_str())
            || Fault::value_variants().iter().any(|fault| fault.name() == *name && !QUICK_FAULTS.contains(fault))
    };
    if tests.is_empty() && !row.seen.is_empty() && row.seen.iter().all(is_long) {
        row_problems.push("quick run or test that asks".to_owned());
    }
    row_problems.extend(row.seen.iter().filter(|name| !exists(name)).cloned());
    if row.checkers.is_empty() || row.seen.is_empty() {
        row_problems.push("an empty cell".to_owned());
    }
    row_problems
}

#[test]
fn every_protocol_field_has_a_checker() {
    let page = std::fs::read_to_string(root().join("jepsen/answers.md")).unwrap();
    let fields = fields();
    let rows = rows(&page);
    assert!(fields.len() > 500 && rows.len() > 100, "{} fields, {} rows: the scan is broken", fields.len(), rows.len());
    let mut left = fields.clone();
    for row in &rows {
        let row_problems = row_problems(row);
        assert!(row_problems.is_empty(), "{:?} {:?}: there is no {row_problems:?}", row.messages, row.fields);
        for field in &row.fields {
            let named = row.messages.iter().map(|message| (message.clone(), field.clone()));
            let named: Vec<Field> = named.filter(|field| fields.contains(field)).collect();
            assert!(!named.is_empty(), "none of {:?} has a field {field}", row.messages);
            for field in named {
                assert!(left.remove(&field), "{field:?} has two rows");
            }
        }
        let used = |message: &String| row.fields.iter().any(|field| fields.contains(&(message.clone(), field.clone())));
        assert!(row.messages.iter().all(used), "one of {:?} has none of {:?}", row.messages, row.fields);
    }
    assert!(left.is_empty(), "these fields have no checker; add them to jepsen/answers.md: {left:#?}");
}

#[test]
fn reports_rows_without_a_valid_checker() {
    let row_problems =
        |judge: &str, seen: &str| row_problems(&rows(&format!("| `Lease` | `epoch` | {judge} | {seen} |"))[0]);
    assert_eq!(row_problems("`witness`", "`mixed`"), [""; 0]);
    assert_eq!(row_problems("`nobody`", "for people"), [""; 0]);
    assert_eq!(row_problems("`jury`", "`mixed`"), ["jury"]);
    assert_eq!(row_problems("`witness`", "`quiet`"), ["quiet"]);
    assert_eq!(row_problems("`jepsen/src/answers.rs`", "`nothing`"), ["nothing"]);
    assert_eq!(row_problems("`witness`", "`kill-leader`"), [""; 0]);
    assert_eq!(row_problems("`members`", "`resize`"), ["quick run or test that asks"]);
    assert_eq!(row_problems("`witness`", ""), ["an empty cell"]);
}
