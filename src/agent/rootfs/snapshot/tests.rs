//! Tests what the snapshot of a fake host contains, and how later changes to the host affect it.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::*;

struct FakeHost {
    temp_dir: tempfile::TempDir,
}

impl FakeHost {
    fn new() -> Self {
        let fake = Self { temp_dir: tempfile::tempdir().unwrap() };
        let files = "etc/app.conf etc/keys/key usr/bin/tool usr/lib/systemd/my.service \
            usr/local/etc/mine.conf opt/app/conf \
            opt/app/logs/today var/lib/dpkg/status var/lib/db/rows var/log/syslog home/joe/notes srv/data swapfile";
        files.split(' ').for_each(|file| fake.write(file, "harmless", 0o644));
        fake.write("var/lib/dpkg/info/tool.list", "/bin/tool\n/etc/app.conf\n/usr/bin/sudo\n", 0o644);
        fake.write("usr/bin/sudo", "\x7fELF", 0o111);
        fake.write("etc/passwd", "root:x:0:0::/root:/bin/sh\n", 0o644);
        fake.write("etc/shadow", "root:secret:1::::::\n", 0o600);
        fake.write("etc/token", "secret", 0o600);
        fake.write("etc/private/open", "secret", 0o644);
        fake.restrict("etc/private");
        fake
    }

    fn host(&self, path: &str) -> PathBuf {
        self.temp_dir.path().join("host").join(path)
    }

    fn snapshot(&self) -> PathBuf {
        fs::canonicalize(self.temp_dir.path()).unwrap().join("snapshot")
    }

    /// Writes a file in place, as editors do.
    fn write(&self, path: &str, text: &str, mode: u32) {
        fs::create_dir_all(self.host(path).parent().unwrap()).unwrap();
        for above in Path::new(path).ancestors().skip(1) {
            fs::set_permissions(self.host("").join(above), fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::write(self.host(path), text).unwrap();
        fs::set_permissions(self.host(path), fs::Permissions::from_mode(mode)).unwrap();
    }

    fn restrict(&self, path: &str) {
        fs::set_permissions(self.host(path), fs::Permissions::from_mode(0o700)).unwrap();
    }

    fn walk(&self, into: Option<&Path>) -> SourceScan {
        let control = StepControl::new(Duration::from_secs(60), &CancellationToken::new());
        SourceTree::host(&self.host(""), &[]).walk(into, &control).unwrap()
    }

    /// Returns the sorted paths of the snapshot's files that contain this text.
    fn files_containing(&self, text: &str) -> String {
        let found = std::process::Command::new("grep").args(["-rl", text]).current_dir(self.snapshot()).output();
        let mut files: Vec<_> = String::from_utf8(found.unwrap().stdout).unwrap().lines().map(str::to_owned).collect();
        files.sort();
        files.join(" ")
    }
}

fn fake_host() -> Option<FakeHost> {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        crate::host::fixtures::skip("snapshots are made by root");
    }
    is_root.then(FakeHost::new)
}

#[test]
fn snapshot_includes_system_files_but_no_secrets_or_data() {
    let Some(fake) = fake_host() else { return };
    fake.walk(Some(&fake.snapshot()));
    assert_eq!(fake.files_containing("secret"), "");
    let taken = "etc/app.conf etc/keys/key opt/app/conf opt/app/logs/today usr/bin/tool usr/lib/systemd/my.service \
        usr/local/etc/mine.conf var/lib/dpkg/status";
    assert_eq!(fake.files_containing("harmless"), taken);
    assert_eq!(
        (fake.files_containing("ELF").as_str(), fake.files_containing("^root:.:19000").as_str()),
        ("usr/bin/sudo", "etc/shadow")
    );
    assert_eq!(fs::metadata(fake.host("usr/bin/tool")).unwrap().nlink(), 2, "a package's file must be hard-linked");
}

#[test]
fn secrets_written_after_chmod_do_not_reach_the_snapshot() {
    let Some(fake) = fake_host() else { return };
    fake.walk(Some(&fake.snapshot()));
    for file in ["etc/app.conf", "usr/lib/systemd/my.service", "usr/local/etc/mine.conf", "opt/app/conf"] {
        fake.write(file, "secret", 0o600);
    }
    assert_eq!(fake.files_containing("secret"), "");
}

#[test]
fn removes_files_that_the_host_later_restricts() {
    let Some(fake) = fake_host() else { return };
    symlink(fake.host("srv"), fake.host("opt/link")).unwrap();
    fake.walk(Some(&fake.snapshot()));
    // The snapshot now has a symlink where the host has a restricted file.
    fs::remove_file(fake.host("opt/link")).unwrap();
    fake.write("opt/link/data", "secret", 0o600);
    ["etc/app.conf", "etc/keys", "usr/bin/tool", "opt/app/logs/today"].into_iter().for_each(|path| fake.restrict(path));

    // Each reported removal causes a rebuild, so files that are already absent must not count.
    for expected in [4, 0] {
        let mut removals = 0;
        remove_restricted_files(&fake.snapshot(), &fake.walk(None).restricted, || removals += 1).unwrap();
        assert_eq!(removals, expected);
    }

    let left = "opt/app/conf usr/lib/systemd/my.service usr/local/etc/mine.conf var/lib/dpkg/status";
    assert_eq!(fake.files_containing("harmless"), left);
    assert!(fake.snapshot().join("etc/shadow").exists() && fake.host("srv/data").exists());
}

#[test]
fn fingerprint_covers_every_file_that_jobs_get() {
    let Some(fake) = fake_host() else { return };
    let first = fake.walk(Some(&fake.snapshot())).fingerprint;
    for file in
        ["var/log/syslog", "var/tmp/service/file", "etc/resolv.conf", "var/lib/rpm/rpmdb.sqlite-shm", "srv/data"]
    {
        fake.write(file, "more and more", 0o644);
    }
    assert_eq!(fake.walk(None).fingerprint, first);

    let mut seen = std::collections::BTreeSet::from([first]);
    let files = "etc/app.conf usr/local/bin/node opt/app/conf opt/app/logs/today opt/lint/data/rules.json \
        opt/lint/vuln.db opt/ansible/hosts usr/bin/hostname usr/lib/__pycache__/x.pyc var/lib/gems/rake.rb";
    // The first write may add a directory, whereas the second changes only the file.
    for (file, text) in files.split(' ').flat_map(|file| [(file, "one"), (file, "another")]) {
        fake.write(file, text, 0o644);
        assert!(seen.insert(fake.walk(None).fingerprint), "{file}");
    }
    for version in ["1", "2.0"] {
        fake.write("opt/app/app.jar", version, 0o644);
        std::os::unix::fs::chown(fake.host("opt/app/app.jar"), Some(1000), None).unwrap();
        assert!(seen.insert(fake.walk(None).fingerprint), "version {version} of a user's file");
    }
    for target in ["v1", "v2"] {
        symlink(target, fake.host("opt/next")).unwrap();
        fs::rename(fake.host("opt/next"), fake.host("opt/current")).unwrap();
        assert!(seen.insert(fake.walk(None).fingerprint), "{target}");
    }
}

#[test]
fn overwriting_an_unpackaged_program_leaves_the_snapshot_unchanged() {
    let Some(fake) = fake_host() else { return };
    let programs = [
        "usr/local/bin/tool",
        "usr/local/sbin/tool",
        "opt/app/bin/tool",
        "usr/bin/unpackaged",
        "opt/app/lib/libapp.so",
    ];
    let large_program = format!("\x7fELF{}", " ".repeat(1 << 20));
    programs.iter().for_each(|program| fake.write(program, &large_program, 0o755));
    fake.walk(Some(&fake.snapshot()));
    programs.iter().for_each(|program| fake.write(program, "overwritten", 0o755));
    assert_eq!(fake.files_containing("overwritten"), "");
}

#[test]
fn a_snapshot_of_a_directory_is_a_copy_that_keeps_hard_links_and_holes() {
    let Some(fake) = fake_host() else { return };
    fs::hard_link(fake.host("usr/bin/tool"), fake.host("opt/app/alias")).unwrap();
    let sparse = File::create(fake.host("var/log/lastlog")).unwrap();
    sparse.write_all_at(b"end", 64 << 20).unwrap();
    let control = StepControl::new(Duration::from_secs(60), &CancellationToken::new());
    SourceTree::from_directory(&fake.host("")).walk(Some(&fake.snapshot()), &control).unwrap();

    fake.write("usr/bin/tool", "overwritten", 0o755);
    let copied = |path: &str| fs::metadata(fake.snapshot().join(path)).unwrap();
    assert_eq!(fs::read_to_string(fake.snapshot().join("usr/bin/tool")).unwrap(), "harmless");
    assert_eq!(copied("usr/bin/tool").ino(), copied("opt/app/alias").ino());
    assert_eq!(copied("var/log/lastlog").len(), (64 << 20) + 3);
    assert!(copied("var/log/lastlog").blocks() < 1000);
}
