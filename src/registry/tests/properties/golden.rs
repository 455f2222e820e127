//! Golden logs: each release has a recorded log, which every later release must replay to the same digests.
//!
//! A file has one line per entry: the revision, the term, the state's digest after the entry, and either the frame in
//! hexadecimal or the voters of a membership. `make golden` writes the current release's file from random commands,
//! covering every kind of command and every feature level. A released file is never rewritten, so any later change to
//! the behavior of `apply` needs a higher feature level.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use remuda_harness::Content;
use remuda_registry::{ReplicaId, State, limits};

use crate::chaos::Chaos;
use crate::kinds;

/// The environment variable that makes the test rewrite the current release's log.
const WRITE_ENV_VAR: &str = "REMUDA_WRITE_GOLDEN";
/// The seed of the recorded run.
const SEED: u64 = 1;
/// The minimum number of commands. It covers worker lifecycles from registration to retirement, and keeps the file to a
/// few hundred kilobytes.
const COMMANDS_MIN: usize = 1_000;
/// The maximum number of commands to generate while waiting for every kind to be accepted.
const COMMANDS_MAX: usize = 10_000;
/// The prefix that marks a membership entry in the file.
const VOTERS_PREFIX: &str = "voters:";

fn package() -> PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR").expect("CARGO_MANIFEST_DIR is set by cargo or .ci/test").into()
}

fn golden_dir() -> PathBuf {
    package().join("tests/golden")
}

/// Returns `true` if this version is listed in `tests/releases`.
fn is_released(version: &str) -> bool {
    let list = fs::read_to_string(package().join("../../tests/releases")).expect("the list of releases can be read");
    list.lines().any(|line| line.split_whitespace().nth(1) == Some(version))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writing to a String cannot fail");
        text
    })
}

fn bytes(hex: &str) -> Option<Vec<u8>> {
    let pairs = hex.as_bytes().chunks(2);
    pairs.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()).collect()
}

/// Formats an entry's payload as one field of a line.
fn format_content(content: &Content) -> String {
    match content {
        Content::Frame(bytes) => hex(bytes),
        Content::Membership(voters) => {
            VOTERS_PREFIX.to_owned() + &voters.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
        }
    }
}

fn content(field: &str) -> Option<Content> {
    let Some(voters) = field.strip_prefix(VOTERS_PREFIX) else { return bytes(field).map(Content::Frame) };
    voters.split(',').map(|voter| Some(ReplicaId(voter.parse().ok()?))).collect::<Option<_>>().map(Content::Membership)
}

/// Replays a log and returns it in the file format, with the resulting digests.
fn replay(log: &[(u64, u64, Content)]) -> Result<String, String> {
    let mut state = State::new();
    let mut text = String::new();
    for (revision, term, content) in log {
        content.apply(&mut state, *revision, *term).map_err(|error| format!("revision {revision}: {error}"))?;
        writeln!(text, "{revision} {term} {} {}", state.digest(), format_content(content))
            .expect("writing to a String cannot fail");
    }
    state.check()?;
    Ok(text)
}

/// Parses the entries of a golden log, or returns `None` if it is malformed.
fn parse_log(text: &str) -> Option<Vec<(u64, u64, Content)>> {
    let entry = |line: &str| {
        let mut fields = line.split(' ');
        let revision = fields.next()?.parse().ok()?;
        let term = fields.next()?.parse().ok()?;
        Some((revision, term, content(fields.nth(1)?)?))
    };
    text.lines().map(entry).collect()
}

/// Generates a log in which every kind of command was accepted.
fn generate_log() -> String {
    let mut chaos = Chaos::at_first_level(SEED);
    // These commands need thousands of waiters, which would make up most of the file.
    let crowded = ["EmptyPool", "GrantOwed"];
    let wanted = || kinds::floors().filter(|(kind, min)| *min > 0 && !crowded.contains(kind));
    let lacks = |chaos: &Chaos| wanted().any(|(kind, _)| !chaos.accepted.contains_key(kind));
    for number in 0.. {
        if number >= COMMANDS_MIN && !lacks(&chaos) {
            break;
        }
        assert!(number < COMMANDS_MAX, "some kinds were never accepted: {:?}", chaos.accepted);
        if number == COMMANDS_MIN / 3 {
            chaos.upgrade_to(limits::FEATURE_LEVEL_MIN);
        }
        if number == COMMANDS_MIN * 2 / 3 {
            chaos.upgrade();
        }
        chaos.step();
    }
    replay(&chaos.bench.log).expect("what was applied a moment ago can be replayed")
}

#[test]
fn log_spanning_all_feature_levels_replays_to_its_digests() {
    let text = generate_log();
    let log = parse_log(&text).unwrap();
    let mut state = State::new();
    let levels = log.iter().map(|(revision, term, content)| {
        content.apply(&mut state, *revision, *term).unwrap();
        state.feature_level()
    });
    let mut levels: Vec<_> = levels.collect();
    levels.dedup();
    assert_eq!(levels, (limits::FEATURE_LEVEL_FIRST..=limits::FEATURE_LEVEL).collect::<Vec<_>>());
    assert!(
        log.iter().any(|(.., content)| matches!(content, Content::Membership(_))),
        "the log has no membership entry"
    );
    assert!(replay(&log).as_ref() == Ok(&text), "replaying the log gives different digests");
}

#[test]
fn every_release_s_log_replays_to_its_digests() {
    let own = golden_dir().join(format!("{}.log", env!("CARGO_PKG_VERSION")));
    if std::env::var_os(WRITE_ENV_VAR).is_some() {
        let version = env!("CARGO_PKG_VERSION");
        assert!(!is_released(version), "{version} is released, so its log must not change: raise the version first");
        fs::create_dir_all(golden_dir()).expect("the directory can be created");
        fs::write(&own, generate_log()).expect("the file can be written");
    }
    assert!(own.is_file(), "{} is missing: `make golden` writes it", own.display());

    let files = fs::read_dir(golden_dir()).expect("the directory of logs can be read");
    let files = files.map(|file| file.expect("the directory's entries can be read").path());
    // The directory also holds each release's data directory, which the cluster tests open.
    let mut files: Vec<_> = files.filter(|file| file.extension().is_some_and(|extension| extension == "log")).collect();
    files.sort();

    for file in files {
        let name = file.display();
        let text = fs::read_to_string(&file).expect("a log can be read");
        let entries = parse_log(&text).unwrap_or_else(|| panic!("{name} is malformed"));
        assert!(entries.len() >= COMMANDS_MIN / 2, "{name} has only {} entries", entries.len());

        let now = replay(&entries).unwrap_or_else(|error| panic!("{name}: {error}"));
        let differs = text.lines().zip(now.lines()).find(|(then, now)| then != now);
        if let Some((then, now)) = differs {
            let digest = |line: &str| line.split(' ').take(3).collect::<Vec<_>>().join(" ");
            panic!("{name}: revision, term and digest were {}, now they are {}", digest(then), digest(now));
        }
        assert_eq!(text.len(), now.len(), "{name} is cut short");
    }
}
