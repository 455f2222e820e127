//! Tests that a copy reproduces the source at the destination and changes nothing else.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::sync::{Arc, Mutex};

use remuda_wire::agent::v1::copy_part::Part;
use remuda_wire::agent::v1::{CopiedData, CopiedEnd, CopiedFile, CopyDone, CopyPart, FileKind};

use super::*;

/// Returns a report and the lines that it collects.
fn report() -> (Report, Arc<Mutex<Vec<String>>>) {
    let lines = Arc::new(Mutex::new(Vec::new()));
    let messages = Arc::clone(&lines);
    (Report::new(move |line| messages.lock().unwrap().push(line)), lines)
}

fn encode_part(part: Part, stream: &mut Vec<u8>) {
    parts::write_message(stream, &CopyPart { part: Some(part) }, &mut Vec::new()).unwrap();
}

fn sent(sources: &[&Path]) -> (Vec<u8>, Vec<String>) {
    let (mut report, lines) = report();
    let mut stream = Vec::new();
    let mut sender = Sender::new(&mut stream, &mut report);
    for source in sources {
        sender.send(source).unwrap();
    }
    sender.finish().unwrap();
    let lines = lines.lock().unwrap().clone();
    (stream, lines)
}

/// Copies the sources to `to`. Returns the reported lines, or the error if nothing was changed.
fn copied(sources: &[&Path], to: &Path, confined: bool) -> Result<Vec<String>, String> {
    let (stream, _) = sent(sources);
    let target = Target { path: to.to_owned(), into_folder: sources.len() > 1, confined };
    let (mut report, lines) = report();
    receive(&target, &stream[..], &mut report).map_err(|error| error.to_string())?;
    let lines = lines.lock().unwrap().clone();
    Ok(lines)
}

/// Returns the mode and contents of everything in a directory, and the rank of each regular file's modification time.
fn listed(directory: &Path) -> BTreeMap<PathBuf, (u32, u32, String)> {
    let mut found = BTreeMap::new();
    let mut pending = vec![directory.to_owned()];
    while let Some(inner) = pending.pop() {
        for entry in fs::read_dir(inner).unwrap() {
            let path = entry.unwrap().path();
            let status = path.symlink_metadata().unwrap();
            let content = match status.file_type() {
                kind if kind.is_symlink() => fs::read_link(&path).unwrap().into_os_string().into_vec(),
                kind if kind.is_file() && status.len() < 1 << 20 => fs::read(&path).unwrap(),
                kind if kind.is_dir() => {
                    pending.push(path.clone());
                    Vec::new()
                }
                _ => Vec::new(),
            };
            let name = path.strip_prefix(directory).unwrap().to_owned();
            let content = String::from_utf8_lossy(&content).into_owned();
            found.insert(name, (status.mode(), status.is_file().then(|| status.modified().unwrap()), content));
        }
    }
    let rank_of = crate::dates::ranks(found.values().map(|(_, time, _)| *time).collect());
    found.into_iter().map(|(name, (mode, time, content))| (name, (mode, rank_of(&time), content))).collect()
}

/// Creates a directory that contains one of every kind of file.
fn source(temp_dir: &Path) -> PathBuf {
    let source = temp_dir.join("source");
    fs::create_dir_all(source.join("deep/er")).unwrap();
    fs::write(source.join(OsString::from_vec(b"caf\xe9".to_vec())), "latin").unwrap();
    fs::write(source.join("deep/a"), [b'a'; 30]).unwrap();
    fs::hard_link(source.join("deep/a"), source.join("same")).unwrap();
    symlink("nowhere", source.join("deep/link")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, source.join("pipe"), rustix::fs::Mode::RUSR).unwrap();
    let holes = File::create(source.join("holes")).unwrap();
    holes.set_len(1 << 40).unwrap();
    holes.write_all_at(b"middle", 1 << 30).unwrap();
    fs::set_permissions(source.join("deep"), Permissions::from_mode(0o555)).unwrap();
    source
}

#[test]
fn copies_a_directory_exactly() {
    let temp_dir = tempfile::tempdir().unwrap();
    let source = source(temp_dir.path());
    let there = temp_dir.path().join("there");
    let expected = listed(&source);
    assert_eq!(copied(&[&source], &temp_dir.path().join("new"), true), Ok(vec![]));
    assert_eq!(listed(&temp_dir.path().join("new")), expected);
    fs::create_dir(&there).unwrap();
    // On the second pass everything already exists, and must stay the same.
    for _ in 0..2 {
        assert_eq!(copied(&[&source], &there, false), Ok(vec![]));
        assert_eq!(copied(&[&source.join(".")], &there, false), Ok(vec![]));
        assert_eq!(listed(&there.join("source")), expected);
    }
    let [holes, one, other] = ["holes", "deep/a", "same"].map(|name| there.join(name).metadata().unwrap());
    assert!(holes.blocks() < 1000 && one.ino() == other.ino());
    let names: Vec<_> = fs::read_dir(&there).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(!names.iter().any(|name| stage::is_staging_name(name)), "{names:?}");
}

#[test]
fn copies_are_newer_than_earlier_files_and_older_than_later_ones() {
    let temp_dir = tempfile::tempdir().unwrap();
    let [source, copy, before, after] = ["source", "copy", "before", "after"].map(|name| temp_dir.path().join(name));
    let time = |path: &Path| path.metadata().unwrap().modified().unwrap();
    let mut seconds = Vec::new();
    for text in ["one", "two"] {
        fs::write(&source, text).and_then(|()| File::open(&source)?.set_modified(std::time::UNIX_EPOCH)).unwrap();
        fs::write(&before, text).unwrap();
        assert_eq!(copied(&[&source], &copy, true), Ok(vec![]));
        fs::write(&after, text).unwrap();
        assert!(time(&before) < time(&copy) && time(&copy) < time(&after));
        seconds.push(copy.metadata().unwrap().mtime());
    }
    assert!(seconds[0] < seconds[1], "Python could not tell the two versions apart");
}

#[test]
fn trailing_slash_or_several_sources_require_a_directory() {
    let temp_dir = tempfile::tempdir().unwrap();
    let [a, b, new] = ["a", "b", "new"].map(|name| temp_dir.path().join(name));
    fs::write(&a, "a").unwrap();
    fs::write(&b, "b").unwrap();
    let directory = PathBuf::from(format!("{}/", new.display()));
    assert!(copied(&[&a, &b], &new, false).unwrap_err().contains("not a directory"));
    // With a pattern, the client cannot know in advance that several files will match.
    let target = Target { path: new.clone(), into_folder: false, confined: true };
    assert!(
        receive(&target, &sent(&[&a, &b]).0[..], &mut report().0).unwrap_err().to_string().contains("not a directory")
    );
    for file in [&a, &b] {
        assert_eq!(copied(&[file], &directory, false), Ok(vec![]));
    }
    assert_eq!(listed(&new).into_keys().collect::<Vec<_>>(), ["a", "b"].map(PathBuf::from));
    let directory = temp_dir.path().join("newer/");
    assert_eq!(copied(&[&a, &new], &directory, false), Ok(vec![]));
    assert!(directory.join("a").is_file() && directory.join("new/b").is_file());
}

#[test]
fn links_pipes_and_open_files_are_written_through() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = |name: &str| temp_dir.path().join(name);
    fs::write(path("new"), "new").unwrap();
    fs::create_dir(path("dotfiles")).unwrap();
    symlink("dotfiles/rc", path("rc")).unwrap();

    // On the first pass the symlink is dangling.
    for _ in 0..2 {
        assert_eq!(copied(&[&path("new")], &path("rc"), true), Ok(vec![]));
        assert_eq!((path("rc").is_symlink(), fs::read(path("dotfiles/rc")).unwrap()), (true, b"new".to_vec()));
    }

    // Simulate the shell's `> shown`, where `/dev/stdout` links to the open file.
    let mut shown = OpenOptions::new().read(true).write(true).create_new(true).open(path("shown")).unwrap();
    symlink(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&shown)), path("stdout")).unwrap();
    assert_eq!(copied(&[&path("new")], &path("stdout"), true), Ok(vec![]));
    let mut text = String::new();
    shown.read_to_string(&mut text).unwrap();
    assert_eq!((text.as_str(), path("stdout").is_symlink()), ("new", true));

    rustix::fs::mkfifoat(rustix::fs::CWD, path("pipe"), rustix::fs::Mode::RWXU).unwrap();
    let reader = std::thread::spawn({
        let pipe = path("pipe");
        move || fs::read(pipe).unwrap()
    });
    assert_eq!(copied(&[&path("new")], &path("pipe"), true), Ok(vec![]));
    assert_eq!(reader.join().unwrap(), b"new");
}

#[test]
fn confined_copy_does_not_follow_symlinks_out_of_the_destination() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = |name: &str| temp_dir.path().join(name);
    for directory in ["first", "second/x", "second/inner", "out/real", "outside"] {
        fs::create_dir_all(path(directory)).unwrap();
    }
    symlink(path("outside"), path("first/x")).unwrap();
    symlink("real", path("first/inner")).unwrap();
    fs::write(path("second/x/key"), "").unwrap();
    fs::write(path("second/inner/file"), "").unwrap();
    assert_eq!(copied(&[&path("first/.")], &path("out"), true), Ok(vec![]));
    let messages = copied(&[&path("second/.")], &path("out"), true).unwrap();
    assert!(messages.len() == 1 && messages[0].contains("is a link to"), "{messages:?}");
    assert!(fs::read_dir(path("outside")).unwrap().next().is_none());
    assert!(path("out/real/file").is_file(), "links within the destination must be followed");
    // An unconfined copy follows every link.
    assert_eq!(copied(&[&path("second/.")], &path("out"), false), Ok(vec![]));
    assert!(path("outside/key").is_file());
}

#[test]
fn a_confined_copy_resolves_the_whole_target_of_a_symlink() {
    for target in ["..", "../", "./..", "inner/../..", "exit/.", "exit/", "exit/out/.."] {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = |name: &str| temp_dir.path().join(name);
        for directory in ["first/inner", "second/up", "out"] {
            fs::create_dir_all(path(directory)).unwrap();
        }
        symlink(temp_dir.path(), path("first/exit")).unwrap();
        symlink(target, path("first/up")).unwrap();
        fs::write(path("second/up/notes"), "theirs").unwrap();
        fs::write(path("notes"), "mine").unwrap();

        assert_eq!(copied(&[&path("first/.")], &path("out"), true), Ok(vec![]));
        let messages = copied(&[&path("second/.")], &path("out"), true).unwrap();
        assert_eq!(fs::read_to_string(path("notes")).unwrap(), "mine", "{target}");
        assert!(messages.len() == 1 && messages[0].contains("is a link to"), "{target}: {messages:?}");
    }
}

#[test]
fn an_unnamed_symlink_is_not_read_as_a_directory() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = |name: &str| temp_dir.path().join(name);
    for directory in ["out", "outside"] {
        fs::create_dir(path(directory)).unwrap();
    }
    fs::write(path("outside/notes"), "mine").unwrap();
    let target = path("outside").into_os_string().into_vec();
    let link = CopiedFile { kind: FileKind::Link.into(), target, ..CopiedFile::default() };
    let mut stream = Vec::new();
    for part in [Part::Begin(link), Part::End(CopiedEnd::default()), Part::Done(CopyDone {})] {
        encode_part(part, &mut stream);
    }

    let (mut report, _) = report();
    receive(&Target { path: path("out"), into_folder: false, confined: true }, &stream[..], &mut report).unwrap();
    assert!(path("outside/notes").exists());
    assert_eq!(report.failures(), 1);
}

#[test]
fn overwrites_a_file_in_place_if_it_cannot_be_replaced() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = |name: &str| temp_dir.path().join(name);
    fs::write(path("new"), [b'n'; 5000]).unwrap();
    fs::write(path("old"), "old").unwrap();
    let source = source(temp_dir.path());
    let new = path("new").metadata().unwrap();
    // This is the fallback for a failed rename.
    place::overwrite_file(&path("new"), &path("old"), &new).unwrap();
    place::overwrite_file(&source.join("holes"), &path("holes"), &source.join("holes").metadata().unwrap()).unwrap();
    assert_eq!(fs::read(path("old")).unwrap(), [b'n'; 5000]);
    let holes = path("holes").metadata().unwrap();
    assert!(holes.len() == 1 << 40 && holes.blocks() < 1000);
}

#[test]
fn other_file_systems_are_written_to() {
    let (temp_dir, Ok(memory)) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm")) else {
        return eprintln!("skipped: /dev/shm is not writable");
    };
    let source = source(temp_dir.path());
    fs::create_dir(temp_dir.path().join("to")).unwrap();
    // One directory of the destination is on another file system.
    symlink(memory.path(), temp_dir.path().join("to/source")).unwrap();
    fs::remove_file(source.join("holes")).unwrap();
    let expected = listed(&source);
    for _ in 0..2 {
        assert_eq!(copied(&[&source], &temp_dir.path().join("to"), false), Ok(vec![]));
        assert_eq!(listed(memory.path()), expected);
    }
}

#[test]
fn reports_unreadable_files_and_copies_the_rest() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = |name: &str| temp_dir.path().join(name);
    fs::create_dir(path("source")).unwrap();
    fs::write(path("source/good"), "").unwrap();
    std::os::unix::net::UnixListener::bind(path("source/socket")).unwrap();
    let (stream, messages) = sent(&[&path("none"), &path("source")]);
    assert!(
        messages[0].starts_with("no file or folder ") && messages[1].ends_with("skipped because it is a socket"),
        "{messages:?}"
    );
    let target = Target { path: path("new/"), into_folder: true, confined: true };
    let (mut report, _) = report();
    receive(&target, &stream[..], &mut report).unwrap();
    assert!(path("new/source/good").is_file() && !path("new/source/socket").exists());
}

/// Uses a log that keeps growing for as long as it is read.
#[test]
fn growing_file_is_sent_at_its_original_length() {
    struct Writer(File, Vec<u8>);
    impl io::Write for &mut Writer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.write_all(&[b'x'; 1 << 20])?;
            self.1.write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let temp_dir = tempfile::tempdir().unwrap();
    let log = temp_dir.path().join("log");
    fs::write(&log, [b'x'; 1 << 20]).unwrap();

    let (mut report, messages) = report();
    let mut writer = Writer(OpenOptions::new().append(true).open(&log).unwrap(), Vec::new());
    let mut sender = Sender::new(&mut writer, &mut report);
    sender.send(&log).unwrap();
    sender.finish().unwrap();
    assert!(messages.lock().unwrap()[0].ends_with("changed while it was copied") && report.failures() == 0);

    let to = temp_dir.path().join("copy");
    let target = Target { path: to.clone(), into_folder: false, confined: true };
    receive(&target, &writer.1[..], &mut report).unwrap();
    assert_eq!(to.metadata().unwrap().len(), 1 << 20);
}

#[test]
fn truncated_or_invalid_stream_changes_nothing() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = |name: &str| temp_dir.path().join(name);
    let (whole, _) = sent(&[&source(temp_dir.path())]);
    let target = Target { path: path("new"), into_folder: false, confined: true };
    let fails = |stream: &[u8]| receive(&target, stream, &mut report().0).unwrap_err().to_string();

    for length in [0, 1, 100, whole.len() - 1] {
        assert!(fails(&whole[..length]).contains("cut short"));
    }

    let begin = |name: &str, kind: FileKind, target: &str| {
        let name = name.into();
        let target = target.into();
        Part::Begin(CopiedFile { name, kind: kind.into(), mode: 0o755, modified: None, target })
    };
    let end = || Part::End(CopiedEnd::default());
    let done = || Part::Done(CopyDone {});
    let out = path("out").display().to_string();

    for stream in [
        vec![begin("../out", FileKind::File, ""), end(), done()],
        vec![begin("..", FileKind::Folder, ""), end(), done()],
        vec![begin("d", FileKind::Folder, ""), begin("", FileKind::File, ""), end(), end(), done()],
        vec![begin("d", FileKind::Folder, ""), begin("a/b", FileKind::File, ""), end(), end(), done()],
        vec![begin("f", FileKind::File, ""), begin("f", FileKind::File, ""), end(), end(), done()],
        vec![end(), done()],
        vec![begin("f", FileKind::File, ""), done()],
        // A symlink followed by a directory of the same name, which must not be created through the link.
        vec![
            begin("d", FileKind::Folder, ""),
            begin("x", FileKind::Link, &out),
            end(),
            begin("x", FileKind::Folder, ""),
            done(),
        ],
    ] {
        let mut bytes = Vec::new();
        stream.into_iter().for_each(|part| encode_part(part, &mut bytes));
        fails(&bytes);
    }

    // A hard link to a file outside the copy is reported as a failed file.
    let mut bytes = Vec::new();
    let names =
        [begin("d", FileKind::Folder, ""), begin("s", FileKind::Same, "../../source/same"), end(), end(), done()];
    names.into_iter().for_each(|part| encode_part(part, &mut bytes));
    let (mut failures, _) = report();
    receive(&target, &bytes[..], &mut failures).unwrap();
    assert_eq!((failures.failures(), listed(&path("new")).len()), (1, 0));
    assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), 2, "only the source and the last copy must remain");
}

#[test]
fn a_hard_link_is_not_written_through_a_symlink_of_the_same_name() {
    let temp_dir = tempfile::tempdir().unwrap();
    let outside = temp_dir.path().join("outside");
    fs::write(&outside, "mine").unwrap();

    let begin = |name: &str, kind: FileKind, target: &str| {
        let (name, target) = (name.into(), target.into());
        Part::Begin(CopiedFile { name, kind: kind.into(), mode: 0o755, modified: None, target })
    };
    let end = || Part::End(CopiedEnd::default());
    let mut stream = Vec::new();
    encode_part(begin("d", FileKind::Folder, ""), &mut stream);
    for (name, kind, target) in [
        ("first", FileKind::File, ""),
        ("x", FileKind::Link, outside.to_str().unwrap()),
        ("x", FileKind::Same, "first"),
    ] {
        [begin(name, kind, target), end()].into_iter().for_each(|part| encode_part(part, &mut stream));
    }
    [end(), Part::Done(CopyDone {})].into_iter().for_each(|part| encode_part(part, &mut stream));

    let target = Target { path: temp_dir.path().join("new"), into_folder: false, confined: true };
    let (mut failures, _) = report();
    receive(&target, &stream[..], &mut failures).unwrap();
    assert_eq!((fs::read_to_string(&outside).unwrap().as_str(), failures.failures()), ("mine", 1));
}

#[test]
fn a_path_that_is_too_long_keeps_nothing_else_from_being_copied() {
    let temp_dir = tempfile::tempdir().unwrap();
    let begin = |name: &str, kind: FileKind| {
        Part::Begin(CopiedFile { name: name.into(), kind: kind.into(), mode: 0o755, ..Default::default() })
    };
    let end = || Part::End(CopiedEnd::default());
    let depth = 30;
    let mut stream = vec![begin("d", FileKind::Folder)];
    stream.extend((0..depth).map(|_| begin(&"n".repeat(200), FileKind::Folder)));
    stream.extend([begin("f", FileKind::File), Part::Data(CopiedData { offset: 0, data: vec![1] }), end()]);
    stream.extend((0..depth).map(|_| end()));
    stream.extend([begin("f", FileKind::File), end(), end(), Part::Done(CopyDone {})]);
    let mut bytes = Vec::new();
    stream.into_iter().for_each(|part| encode_part(part, &mut bytes));
    let (mut failures, messages) = report();
    let target = Target { path: temp_dir.path().join("new"), into_folder: false, confined: true };
    receive(&target, &bytes[..], &mut failures).unwrap();
    assert_eq!(failures.failures(), 1);
    assert!(messages.lock().unwrap()[0].len() < 300 && temp_dir.path().join("new/f").is_file());
}

#[test]
fn a_stream_gets_zeros_for_holes() {
    let parts = [
        Part::Begin(CopiedFile { name: b"f".to_vec(), kind: FileKind::File.into(), ..Default::default() }),
        Part::Data(CopiedData { offset: 3, data: b"abc".to_vec() }),
        Part::End(CopiedEnd { size: 8, cut: false }),
        Part::Done(CopyDone {}),
    ];
    let mut bytes = Vec::new();
    let mut to = Vec::new();
    parts.into_iter().for_each(|part| encode_part(part, &mut bytes));
    receive_into(&mut to, &bytes[..], &mut report().0).unwrap();
    assert_eq!(to, b"\0\0\0abc\0\0");
}

#[test]
fn arguments_survive_percent_encoding() {
    for word in [&b"plain-./~*"[..], b"", b"100% %41", b"caf\xe9\n\x1b\0", "ä".as_bytes()] {
        let text = encode_argument(word);
        assert!(text.is_ascii());
        assert_eq!(decode_argument(OsStr::new(&text)).into_vec(), word);
    }
}
