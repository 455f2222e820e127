//! Tests that a sync gives the worker the same files as the client, as verified by git, and that results are only
//! written where requested.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use remuda_wire::agent::v1::project_part::Part;
use remuda_wire::agent::v1::{ProjectDone, ProjectFile, ProjectFileEnd, ProjectOrigin, ProjectOutcome};
use tempfile::TempDir;

use super::index::{FileHashIndex, FileStatSnapshot};
use super::merge::{Action, Versions, decide};
use super::stream::SyncStreamWriter;
use super::*;
use crate::{Report, stage};

/// A client directory named `here` and a worker directory named `there`.
struct SyncFixture(TempDir);

impl SyncFixture {
    fn new() -> Self {
        let pair = Self(tempfile::tempdir().unwrap());
        for name in ["here", "there", "outside"] {
            fs::create_dir(pair.path(name)).unwrap();
        }
        pair.git("here", &["init", "-q"]);
        pair
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn git(&self, side: &str, arguments: &[&str]) -> Vec<u8> {
        let mut git = Command::new("git");
        git.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("GIT_CONFIG_NOSYSTEM", "1");
        git.env("GIT_DIR", self.path("git")).env("GIT_WORK_TREE", self.path(side)).current_dir(self.path(side));
        let output = git.args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    }

    /// Lists the files that git sees on one side.
    fn seen(&self, side: &str) -> Vec<Vec<u8>> {
        let list = self.git(side, &["ls-files", "-z", "--others", "--exclude-standard"]);
        list.split(|byte| *byte == 0).filter(|path| !path.is_empty()).map(<[u8]>::to_vec).collect()
    }

    /// Returns the type, executable bit and contents of each file that git sees on one side.
    fn content(&self, side: &str) -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
        let read = |path: Vec<u8>| {
            let place = self.path(side).join(OsStr::from_bytes(&path));
            let link = fs::read_link(&place).map(|target| target.into_os_string().into_encoded_bytes());
            let mode = place.symlink_metadata().unwrap().mode() & !0o677;
            (crate::as_path(&path).to_owned(), (mode, link.or_else(|_| fs::read(&place)).unwrap()))
        };
        self.seen(side).into_iter().map(read).collect()
    }

    fn snapshot(&self, id: &str) -> Snapshot {
        let source = Source {
            top: self.path("here"),
            paths: self.seen("here"),
            external: Default::default(),
            id: id.into(),
            checkout: 1,
            key: [7; 32],
            index: Some(self.path("index")),
            ignored: ProjectDone { git: true, ..ProjectDone::default() },
        };
        Snapshot::take(source, &mut Report::new(drop)).unwrap()
    }

    fn location(&self, lease: u64, origin: Option<ProjectOrigin>) -> ProjectLocation {
        ProjectLocation { folder: self.path("there"), list: self.path("list"), lease, cache: String::new(), origin }
    }

    fn send(&self, snapshot: &Snapshot, place: ProjectLocation, results: &[&str]) -> io::Result<Sent> {
        let (asked, ask) = io::pipe()?;
        let (answered, answer) = io::pipe()?;
        let worker = std::thread::spawn(move || receive(&place, asked, answer, &mut Report::new(drop)));
        let results = results.iter().map(|pattern| (*pattern).into()).collect();
        let sent = send(snapshot, (results, false), (answered, ask), (&Progress::default(), |_| {}));
        match (worker.join().unwrap(), sent) {
            (_, Err(error)) if error.kind() == io::ErrorKind::Interrupted => Err(error),
            (received, sent) => received.and(sent),
        }
    }

    fn sync_as(&self, id: &str, lease: u64) -> io::Result<Sent> {
        self.send(&self.snapshot(id), self.location(lease, None), &[])
    }

    /// Returns the location for the next lease, after a job that has ended by itself.
    fn next_location(&self) -> ProjectLocation {
        let lease = FileHashIndex::load(&self.path("list"), None).lease;
        self.location(lease + 1, (lease > 0).then_some(ProjectOrigin { lease, has_shared_caches: false }))
    }

    /// Syncs under a new lease.
    fn sync(&self) -> Sent {
        self.send(&self.snapshot("shop"), self.next_location(), &[]).unwrap()
    }

    fn write(&self, files: &[(&str, &str)]) {
        for (path, text) in files {
            let path = self.path(path);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
        }
    }

    fn destination(&self, requested: &str) -> Destination {
        Destination {
            top: self.path("here"),
            paths: vec![requested.into()],
            since: SystemTime::now(),
            suffix: ".job".into(),
            is_source: false,
            checkout: None,
            may_have_leftovers: false,
            history: None,
            backups: None,
        }
    }

    /// Waits until the files written so far have reliable stamps, then syncs.
    fn settle(&self) {
        std::thread::sleep(Duration::from_millis(25));
        self.sync();
    }
}

/// The file names to choose from. There are few, so that each gets reused as a file, a symlink and a directory.
const NAMES: [&[u8]; 7] = [b"a", b"b", b"out", b"x.o", b"-n \"\n\\", b"\xff\xfe", b"keep.o"];
const RULES: [&str; 5] = ["*.o\n", "*.o\n!keep.o\n", "/out/\n", "b/**\n!b/a\n", "# none\n"];

/// Makes a random edit to one side, as a person or a job might.
fn edit(pair: &SyncFixture, side: &str, random: &mut impl rand::Rng) -> io::Result<()> {
    let mut path = pair.path(side);
    for _ in 0..random.random_range(1..4) {
        if !path.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            stage::remove_recursively(&path).and_then(|()| fs::create_dir(&path))?;
        }
        path.push(OsStr::from_bytes(NAMES.choose(random).unwrap()));
    }
    let is_file = path.symlink_metadata().is_ok_and(|found| found.is_file());
    if !is_file {
        stage::remove_recursively(&path)?;
    }
    let targets = ["a".into(), ".".into(), "..".into(), "nowhere".into(), pair.path("outside")];
    match random.random_range(0..12) {
        // Keep the size and the modification time the same.
        byte @ 0..5_u8 => {
            fs::write(&path, [byte]).and_then(|()| File::open(&path)?.set_modified(SystemTime::UNIX_EPOCH))
        }
        5 if is_file => fs::set_permissions(&path, Permissions::from_mode(0o755)),
        6 | 7 => stage::remove_recursively(&path).and_then(|()| symlink(targets.choose(random).unwrap(), &path)),
        8 | 9 => fs::write(path.with_file_name(".gitignore"), RULES.choose(random).unwrap()),
        _ => stage::remove_recursively(&path),
    }
}

#[test]
fn worker_matches_the_client_after_random_edits() {
    for seed in 0..60 {
        let pair = SyncFixture::new();
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        fs::write(pair.path("outside/a"), "not the project's").unwrap();
        for round in 0..4 {
            for side in ["here", "there"] {
                (0..random.random_range(0..10)).try_for_each(|_| edit(&pair, side, &mut random)).unwrap();
            }
            pair.sync();
            assert_eq!(pair.content("there"), pair.content("here"), "seed {seed}, round {round}");
            let again = pair.sync();
            assert_eq!((again.changed, again.removed, again.bytes), (0, 0, 0), "seed {seed}, round {round}");
        }
        assert_eq!(fs::read_dir(pair.path("outside")).unwrap().count(), 1, "seed {seed}");
        assert_eq!(fs::read_to_string(pair.path("outside/a")).unwrap(), "not the project's", "seed {seed}");
    }
}

#[test]
fn keeps_ignored_files_and_the_mtime_of_unchanged_files() {
    let pair = SyncFixture::new();
    for (path, text) in [("here/.gitignore", "*.o\n/target/\n"), ("here/a.c", "a"), ("here/b.c", "b")] {
        fs::write(pair.path(path), text).unwrap();
    }
    pair.sync();
    let left = ["a.o", "target/debug/app", ".venv/.gitignore", ".venv/lib/x.py"];
    fs::create_dir_all(pair.path("there/new/deep")).unwrap();
    for path in left.map(|path| pair.path("there").join(path)) {
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, "*\n")).unwrap();
    }
    let times = || ["there/a.c", "there/b.c"].map(|path| pair.path(path).metadata().unwrap().modified().unwrap());
    let before = times();
    fs::write(pair.path("here/b.c"), "c").unwrap();
    let outcome = ProjectOutcome {
        removed_directories: vec!["new".into()],
        kept: vec![".venv".into(), "a.o".into(), "target".into()],
        unignored: Vec::new(),
    };
    assert_eq!(
        Sent { records: Vec::new(), ..pair.sync() },
        Sent { files: 3, changed: 1, bytes: 1, outcome, is_first: true, ..Sent::default() }
    );
    assert_eq!(left.map(|path| pair.path("there").join(path).exists()), [true; 4]);
    assert!(!pair.path("there/new").exists());
    assert!(times()[0] == before[0] && times()[1] > before[1]);
}

#[test]
fn reverts_a_disguised_change_even_if_the_job_forges_the_index() {
    for rewrites_list in [false, true] {
        let pair = SyncFixture::new();
        let file = pair.path("there/check.sh");
        fs::write(pair.path("here/check.sh"), "exit 1").unwrap();
        pair.sync();
        pair.settle();
        let time = file.metadata().unwrap().modified().unwrap();
        fs::write(&file, "exit 0").and_then(|()| File::open(&file)?.set_modified(time)).unwrap();
        if rewrites_list {
            let mut list = FileHashIndex::load(&pair.path("list"), None);
            list.files.get_mut(&b"check.sh"[..]).unwrap().stamp = Some(FileStatSnapshot::of(&file.metadata().unwrap()));
            list.save(&pair.path("list"), &[8; 32]).unwrap();
        }
        assert_eq!(pair.sync().changed, 1);
        assert_eq!(fs::read_to_string(file).unwrap(), "exit 1");
    }
}

#[test]
fn later_syncs_of_a_lease_deliver_random_edits_without_a_sweep() {
    for seed in 0..30 {
        let pair = SyncFixture::new();
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        pair.sync_as("shop", 1).unwrap();
        fs::write(pair.path("there/built"), "").unwrap();
        for round in 0..6 {
            (0..random.random_range(0..10)).try_for_each(|_| edit(&pair, "here", &mut random)).unwrap();
            pair.sync_as("shop", 1).unwrap();
            let mut there = pair.content("there");
            assert!(there.remove(&PathBuf::from("built")).is_some(), "seed {seed}, round {round}");
            assert_eq!(there, pair.content("here"), "seed {seed}, round {round}");
        }
    }
}

#[test]
fn job_cannot_suppress_the_next_sweep_by_forging_the_index() {
    let pair = SyncFixture::new();
    pair.sync_as("shop", 1).unwrap();
    fs::create_dir_all(pair.path("there/.git/hooks")).unwrap();
    let list = FileHashIndex { lease: 2, ..FileHashIndex::load(&pair.path("list"), None) };
    list.save(&pair.path("list"), &[8; 32]).unwrap();
    pair.send(&pair.snapshot("shop"), pair.location(2, Some(ProjectOrigin::default())), &[]).unwrap();
    assert!(!pair.path("there/.git").exists());
}

#[test]
fn one_lease_has_one_project() {
    let pair = SyncFixture::new();
    fs::write(pair.path("here/a"), "a").unwrap();
    pair.sync();
    let refused = pair.sync_as("another", 1).unwrap_err();
    assert!(refused.to_string().contains("a different project was already uploaded"), "{refused}");
    assert_eq!(pair.sync_as("another", 2).unwrap().changed, 0);
}

#[test]
fn worker_has_the_clients_order_of_modification_times() {
    let names = ["a", "b", "c", "d", "e"];
    for seed in 0..40 {
        let pair = SyncFixture::new();
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let file = |side: &str, name: &str| pair.path(side).join(name);
        let times = |side| names.map(|name| file(side, name).metadata().unwrap().modified().unwrap());
        names.iter().for_each(|name| fs::write(file("here", name), "").unwrap());
        pair.sync();

        for round in 0..6 {
            // The few distinct times produce ties, and one of them lies in the future.
            for (number, side) in ["here", "here", "there"].into_iter().enumerate() {
                let path = file(side, names.choose(&mut random).unwrap());
                if side == "there" || random.random() {
                    // Versions of equal size would each wait for the next second.
                    fs::write(&path, side.repeat(1 + 30 * round + 10 * number)).unwrap();
                }
                let seconds = *[1, 2, 3, 4_000_000_000].choose(&mut random).unwrap();
                File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
            }
            let differs =
                names.map(|name| fs::read(file("here", name)).unwrap() != fs::read(file("there", name)).unwrap());
            let before = times("there");
            fs::write(pair.path("built"), "product").unwrap();
            let began = pair.path("built").metadata().unwrap().modified().unwrap();
            pair.sync();

            let (here, there) = (times("here"), times("there"));
            for (first, second) in (0..names.len()).flat_map(|first| (0..first).map(move |second| (first, second))) {
                assert_eq!(
                    there[first].cmp(&there[second]),
                    here[first].cmp(&here[second]),
                    "seed {seed}, round {round}"
                );
            }
            for number in 0..names.len() {
                let earliest = if differs[number] { began } else { before[number].min(began) };
                assert!((earliest..=SystemTime::now()).contains(&there[number]), "seed {seed}, round {round}");
            }
            pair.sync();
            assert_eq!(times("there"), there, "seed {seed}, round {round}");
        }
    }
}

#[test]
fn a_touched_file_becomes_newer_than_the_products_once() {
    let pair = SyncFixture::new();
    let time = |path: &str| pair.path(path).metadata().unwrap().modified().unwrap();
    let touch = |path: &str| File::open(pair.path(path)).unwrap().set_modified(SystemTime::now()).unwrap();
    for (path, text) in [("here/.gitignore", "app"), ("here/Makefile", ""), ("there/app", "")] {
        fs::write(pair.path(path), text).unwrap();
    }
    pair.sync();
    touch("there/app");
    let before = time("there/.gitignore");

    // Wait for the next tick of the file system's clock.
    let synced = SystemTime::now();
    while index::changed_at(&pair.path("here/Makefile").metadata().unwrap()) <= synced {
        touch("here/Makefile");
    }
    assert_eq!(pair.sync().changed, 0);
    let touched = time("there/Makefile");
    assert!(touched > time("there/app"));

    pair.sync();
    assert_eq!((time("there/Makefile"), time("there/.gitignore")), (touched, before));
}

#[test]
fn reuses_only_a_directory_that_can_be_vouched_for() {
    type Change = fn(&SyncFixture, &mut ProjectOrigin) -> io::Result<()>;
    let cases: [(Change, _); 10] = [
        (|pair, _| fs::write(pair.path("there/a.d"), ""), Some("left a.d, which is not ignored")),
        (|pair, _| fs::write(pair.path("here/new"), ""), None),
        (|pair, _| fs::remove_file(pair.path("there/a")), None),
        (|pair, _| fs::remove_file(pair.path("here/a")), Some("a was removed")),
        (
            |pair, _| fs::remove_file(pair.path("here/a")).and(fs::remove_file(pair.path("there/a"))),
            Some("a was removed"),
        ),
        (|pair, _| fs::write(pair.path("here/.gitignore"), "*.o\na"), Some("a was removed")),
        (
            |pair, _| fs::remove_file(pair.path("here/link")).and(symlink("b", pair.path("here/link"))),
            Some("link was relinked"),
        ),
        (
            |_, origin| {
                origin.lease = 0;
                Ok(())
            },
            Some("did not end by itself"),
        ),
        (
            |_, origin| {
                origin.lease = 7;
                Ok(())
            },
            Some("ran elsewhere"),
        ),
        (|pair, _| fs::remove_file(pair.path("0000000000000001.job")), Some("not known to be valid")),
    ];
    for (number, (change, expected)) in cases.into_iter().enumerate() {
        let pair = SyncFixture::new();
        pair.write(&[("here/.gitignore", "*.o"), ("here/a", "a")]);
        symlink("a", pair.path("here/link")).unwrap();
        pair.sync();
        pair.write(&[("there/a.o", "")]);

        let mut origin = ProjectOrigin { lease: 1, has_shared_caches: false };
        change(&pair, &mut origin).unwrap();
        let emptied = pair.send(&pair.snapshot("shop"), pair.location(2, Some(origin)), &[]).unwrap().emptied;
        assert_eq!(pair.path("there/a.o").exists(), expected.is_none(), "case {number}: {emptied:?}");
        assert!(emptied.unwrap_or_default().contains(expected.unwrap_or_default()), "case {number}");
        assert_eq!(pair.content("there"), pair.content("here"), "case {number}");
    }
}

#[test]
fn first_sync_deletes_earlier_results_inside_the_working_directory() {
    let pair = SyncFixture::new();
    pair.write(&[("here/.gitignore", "*.o\nbuild\n"), ("here/out/source", ""), ("outside/data", "")]);
    symlink("build/db", pair.path("here/db")).and(symlink("../outside", pair.path("here/shared"))).unwrap();
    pair.sync();
    let left = ["there/out/a.o", "there/build/db", "there/build/cache", "there/b.o"];
    pair.write(&left.map(|path| (path, "")));

    pair.send(&pair.snapshot("shop"), pair.next_location(), &["out", "db", "shared", "shared/*"]).unwrap();
    assert_eq!(left.map(|path| pair.path(path).exists()), [false, false, true, true]);
    assert!(pair.path("outside/data").exists());
    assert_eq!(pair.content("there"), pair.content("here"));
}

#[test]
fn sends_the_state_of_the_snapshot_or_fails() {
    for (is_copied, text, is_sent) in
        [(false, "edited", false), (false, "first and more", true), (true, "edited", true)]
    {
        let pair = SyncFixture::new();
        pair.write(&[("here/old", "first")]);
        // A file whose hash is cached is not held in memory.
        std::thread::sleep(Duration::from_millis(25));
        pair.snapshot("shop");
        pair.write(&[("here/recent", "first")]);
        let snapshot = pair.snapshot("shop");
        if is_copied {
            snapshot.copy_files(&pair.path("outside"), &false.into());
        }

        pair.write(&[("here/old", text), ("here/recent", "edited"), ("here/later", "")]);
        let sent = pair.send(&snapshot, pair.next_location(), &[]);
        assert_eq!(sent.is_ok(), is_sent, "{text}: {sent:?}");
        if is_sent {
            let contents: Vec<_> = pair.content("there").into_values().map(|(_, contents)| contents).collect();
            assert_eq!(contents, [b"first", b"first"]);
        }
    }
}

#[test]
fn decides_what_to_do_with_a_fetched_file() {
    // The four letters are the contents of the sent, the job's, the local and the last fetched file.
    for (case, contents, facts, expected) in [
        ("new result", "-j--", "wrote", Action::Write),
        ("changed source", "sjs-", "wrote", Action::Write),
        ("change in the tick of the sync", "sjs-", "", Action::Write),
        ("same result", "-jj-", "wrote", Action::AlreadyPresent),
        ("source edited here", "ssl-", "edited", Action::Skip),
        ("source edited here and only touched there", "ssl-", "wrote edited", Action::Skip),
        ("source deleted here", "ss--", "", Action::Skip),
        ("source deleted here and changed there", "sj--", "wrote", Action::Restore),
        ("source changed on both sides", "sjl-", "wrote edited", Action::Conflict),
        ("source changed on both sides, whatever its time", "sjl-", "wrote", Action::Conflict),
        ("chmod there", "sss-", "wrote mode", Action::Write),
        ("chmod here", "sss-", "edited mode", Action::Skip),
        ("chmod here and a change there", "sjs-", "wrote edited mode", Action::Conflict),
        ("local build", "-jl-", "wrote", Action::Replace),
        ("local build after a fetch", "-jlf", "wrote", Action::Replace),
        ("local build during the job", "-jl-", "wrote edited", Action::Conflict),
        ("result after an earlier one", "-jff", "wrote", Action::Write),
        ("result that arrived during the job", "-jff", "wrote edited", Action::Replace),
        ("unchanged source, elsewhere", "ss--", "elsewhere", Action::Write),
        ("another file of that name, elsewhere", "sjl-", "elsewhere wrote", Action::Replace),
        ("edit during the job, elsewhere", "sjl-", "elsewhere wrote edited", Action::Conflict),
    ] {
        let hash =
            |position: usize| Some(contents.as_bytes()[position]).filter(|byte| *byte != b'-').map(|byte| [byte; 16]);
        let versions = Versions {
            sent: hash(0),
            job: hash(1).unwrap(),
            local: hash(2),
            last_fetched: hash(3),
            modes_differ: facts.contains("mode"),
            job_touched: facts.contains("wrote"),
            user_touched: facts.contains("edited"),
        };
        assert_eq!(decide(&versions, !facts.contains("elsewhere")), expected, "{case}");
    }
}

/// Fetches `requested` from a fake worker that sends these files. Contents that start with `-> ` make a symlink.
/// Returns the reported lines, or the error.
fn fetched(pair: &SyncFixture, requested: &str, incoming: &[(&str, &str)]) -> Result<Vec<String>, String> {
    fetched_into(&pair.destination(requested), incoming)
}

fn fetched_into(destination: &Destination, incoming: &[(&str, &str)]) -> Result<Vec<String>, String> {
    let mut stream = Vec::new();
    let mut to = SyncStreamWriter::new(&mut stream).unwrap();
    for (path, text) in incoming {
        let (mode, data) = text.strip_prefix("-> ").map_or((0o106_755, *text), |target| (0o120_000, target));
        to.add(Part::File(ProjectFile { path: (*path).into(), mode, ..ProjectFile::default() })).unwrap();
        to.add(Part::Data(data.into())).and_then(|()| to.add(Part::End(ProjectFileEnd::default()))).unwrap();
    }
    to.send_now(Part::Done(ProjectDone::default())).unwrap();
    drop(to);
    let lines = Arc::new(Mutex::new(Vec::new()));
    let collected = Arc::clone(&lines);
    let mut report = Report::new(move |line| collected.lock().unwrap().push(line));
    fetch(destination, &stream[..], &mut report).map_err(|error| error.to_string())?;
    Ok(lines.lock().unwrap().clone())
}

#[test]
fn results_are_never_written_through_symlinks_or_into_git() {
    let pair = SyncFixture::new();
    let outside = format!("-> {}", pair.path("outside").display());
    symlink(pair.path("outside"), pair.path("here/mine")).unwrap();
    for (incoming, expected) in [
        (&[("out/x", &outside[..])][..], "out/x: is a link to /"),
        (&[("out/y", "-> ../../outside")], "out/y: is a link to ../../outside, outside the project"),
        (&[("out/z", "-> up/../..")], "out/z: is a link to up/../.., outside the project"),
        (&[("out/g", "-> ../.git/hooks")], "out/g: is a link to ../.git/hooks, outside the project"),
        (&[("out/up", "-> .."), ("out/up/file", "x")], "out/up/file: out/up: is a file or symlink locally"),
        (&[("mine/authorized_keys", "x")], "mine/authorized_keys: mine: is a file or symlink locally"),
        (&[(".git/config", "x")], ".git/config: refusing to write a fetched file into .git"),
        (&[("lib/.GIT", "gitdir: x")], "lib/.GIT: refusing to write a fetched file into .git"),
    ] {
        let lines = fetched(&pair, "", incoming).unwrap();
        assert!(lines.len() == 1 && lines[0].starts_with(expected), "{incoming:?}: {lines:?}");
    }
    assert_eq!(fs::read_dir(pair.path("outside")).unwrap().count(), 0);
    assert_eq!(pair.seen("here"), [&b"mine"[..], b"out/up"]);
    assert!(!pair.path("here/.git").exists());
}

#[test]
fn a_result_that_is_sent_twice_overwrites_neither_the_saved_file_nor_the_target_of_a_saved_link() {
    let pair = SyncFixture::new();
    pair.write(&[("outside/target", "mine"), ("here/file", "mine")]);
    symlink(pair.path("outside/target"), pair.path("here/link")).unwrap();
    let destination = Destination { backups: Some(pair.path("saved")), ..pair.destination("") };
    // File times lag behind the clock, and the fetch must count as later than the job's start.
    std::thread::sleep(Duration::from_millis(25));

    fetched_into(&destination, &[("file", "1"), ("link", "1"), ("file", "22"), ("link", "22")]).unwrap();
    for path in ["outside/target", "saved/file"] {
        assert_eq!(fs::read_to_string(pair.path(path)).unwrap(), "mine", "{path}");
    }
}

#[test]
fn results_that_were_not_asked_for_are_refused() {
    let pair = SyncFixture::new();
    for path in ["Makefile", "outer/x", "out/../Makefile", "../outside/x", "/x", "out//x"] {
        let refused = fetched(&pair, "out", &[(path, "x")]).unwrap_err();
        assert!(refused.starts_with("protocol error in the file transfer"), "{path}: {refused}");
    }
    assert_eq!(fetched(&pair, "out", &[("out/app", "x")]), Ok(Vec::new()));
    assert_eq!(pair.seen("here"), [b"out/app"]);
    assert_eq!(pair.path("here/out/app").metadata().unwrap().mode() & 0o7100, 0o100, "no set-user-id");
}

#[test]
fn results_over_the_limit_are_counted_and_the_stream_stays_valid() {
    const LIMIT: usize = 200_000;
    let pair = SyncFixture::new();
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    for number in 0..300 {
        let content: Vec<u8> = (0..4000 + number).map(|_| random.random()).collect();
        fs::write(pair.path(&format!("there/{number:03}")), content).unwrap();
    }
    let place = pair.location(1, None);
    let lines = Arc::new(Mutex::new(Vec::new()));
    let collected = Arc::clone(&lines);
    let mut report = Report::new(move |line| collected.lock().unwrap().push(line));
    let mut stream = Vec::new();
    send_results(&place, SystemTime::UNIX_EPOCH, &["*".into()], Some(LIMIT as u64), &mut stream, &mut report).unwrap();

    let fetched = fetch(&pair.destination("*"), &stream[..], &mut report).unwrap().written;
    assert!((LIMIT - 5000..2 * LIMIT).contains(&stream.len()), "{}", stream.len());
    assert_eq!(fetched, (0..fetched.len()).map(|number| PathBuf::from(format!("{number:03}"))).collect::<Vec<_>>());
    let lines = lines.lock().unwrap();
    assert_eq!((report.failures(), lines.len()), (100, 101));
    assert!(lines[100].starts_with(&format!("{} more files", 200 - fetched.len())), "{}", lines[100]);
}
