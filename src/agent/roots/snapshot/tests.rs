//! Tests what the snapshot of a fake host contains, and how later changes to the host affect it.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::*;

struct Made {
    place: tempfile::TempDir,
}

impl Made {
    fn new() -> Self {
        let made = Self { place: tempfile::tempdir().unwrap() };
        let files = "etc/app.conf etc/keys/key usr/bin/tool usr/lib/systemd/my.service usr/local/etc/mine.conf opt/app/conf \
            opt/app/logs/today var/lib/dpkg/status var/lib/db/rows var/log/syslog home/joe/notes srv/data swapfile";
        files.split(' ').for_each(|file| made.write(file, "harmless", 0o644));
        made.write("var/lib/dpkg/info/tool.list", "/bin/tool\n/etc/app.conf\n/usr/bin/sudo\n", 0o644);
        made.write("usr/bin/sudo", "\x7fELF", 0o111);
        made.write("etc/passwd", "root:x:0:0::/root:/bin/sh\n", 0o644);
        made.write("etc/shadow", "root:secret:1::::::\n", 0o600);
        made.write("etc/token", "secret", 0o600);
        made.write("etc/private/open", "secret", 0o644);
        made.close("etc/private");
        made
    }

    fn host(&self, path: &str) -> PathBuf {
        self.place.path().join("host").join(path)
    }

    fn snapshot(&self) -> PathBuf {
        fs::canonicalize(self.place.path()).unwrap().join("snapshot")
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

    fn close(&self, path: &str) {
        fs::set_permissions(self.host(path), fs::Permissions::from_mode(0o700)).unwrap();
    }

    fn walk(&self, into: Option<&Path>) -> WalkResult {
        let control = Control::new(Duration::from_secs(60), &CancellationToken::new());
        System::host(&self.host(""), &[]).walk(into, &control).unwrap()
    }

    /// Returns the sorted paths of the snapshot's files that contain this text.
    fn with(&self, text: &str) -> String {
        let found = std::process::Command::new("grep").args(["-rl", text]).current_dir(self.snapshot()).output();
        let mut files: Vec<_> = String::from_utf8(found.unwrap().stdout).unwrap().lines().map(str::to_owned).collect();
        files.sort();
        files.join(" ")
    }
}

fn made() -> Option<Made> {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        crate::host::trial::skip("snapshots are made by root");
    }
    is_root.then(Made::new)
}

#[test]
fn a_snapshot_has_the_system_without_secrets_and_data() {
    let Some(made) = made() else { return };
    made.walk(Some(&made.snapshot()));
    assert_eq!(made.with("secret"), "");
    let taken = "etc/app.conf etc/keys/key opt/app/conf opt/app/logs/today usr/bin/tool usr/lib/systemd/my.service \
        usr/local/etc/mine.conf var/lib/dpkg/status";
    assert_eq!(made.with("harmless"), taken);
    assert_eq!((made.with("ELF").as_str(), made.with("^root:.:19000").as_str()), ("usr/bin/sudo", "etc/shadow"));
    assert_eq!(fs::metadata(made.host("usr/bin/tool")).unwrap().nlink(), 2, "a package's file takes no room");
}

#[test]
fn a_password_that_is_written_after_chmod_is_in_no_snapshot() {
    let Some(made) = made() else { return };
    made.walk(Some(&made.snapshot()));
    for file in ["etc/app.conf", "usr/lib/systemd/my.service", "usr/local/etc/mine.conf", "opt/app/conf"] {
        made.write(file, "secret", 0o600);
    }
    assert_eq!(made.with("secret"), "");
}

#[test]
fn what_the_host_closes_later_is_taken_out() {
    let Some(made) = made() else { return };
    symlink(made.host("srv"), made.host("opt/link")).unwrap();
    made.walk(Some(&made.snapshot()));
    // The snapshot now has a symlink where the host has a restricted file.
    fs::remove_file(made.host("opt/link")).unwrap();
    made.write("opt/link/data", "secret", 0o600);
    ["etc/app.conf", "etc/keys", "usr/bin/tool", "opt/app/logs/today"].into_iter().for_each(|path| made.close(path));
    remove_restricted(&made.snapshot(), &made.walk(None).closed).unwrap();
    let left = "opt/app/conf usr/lib/systemd/my.service usr/local/etc/mine.conf var/lib/dpkg/status";
    assert_eq!(made.with("harmless"), left);
    assert!(made.snapshot().join("etc/shadow").exists() && made.host("srv/data").exists());
}

#[test]
fn only_what_people_change_makes_a_snapshot_stale() {
    let Some(made) = made() else { return };
    let first = made.walk(Some(&made.snapshot())).fingerprint;
    for file in ["var/log/syslog", "opt/app/logs/today", "etc/resolv.conf", "usr/lib/__pycache__/x.pyc", "srv/data"] {
        made.write(file, "more and more", 0o644);
    }
    assert_eq!(made.walk(None).fingerprint, first);
    let mut seen = std::collections::BTreeSet::from([first]);
    for file in ["etc/app.conf", "usr/local/bin/node", "opt/go/VERSION"] {
        made.write(file, "another", 0o644);
        assert!(seen.insert(made.walk(None).fingerprint), "{file}");
    }
}

#[test]
fn overwriting_an_unpackaged_program_leaves_the_snapshot_unchanged() {
    let Some(made) = made() else { return };
    let programs = ["usr/local/bin/tool", "opt/app/tool", "usr/bin/unpackaged"];
    let large_program = format!("\x7fELF{}", " ".repeat(1 << 20));
    programs.iter().for_each(|program| made.write(program, &large_program, 0o755));
    made.walk(Some(&made.snapshot()));
    programs.iter().for_each(|program| made.write(program, "overwritten", 0o755));
    assert_eq!(made.with("overwritten"), "");
}

#[test]
fn a_snapshot_of_a_directory_is_a_copy_that_keeps_hard_links_and_holes() {
    let Some(made) = made() else { return };
    fs::hard_link(made.host("usr/bin/tool"), made.host("opt/app/alias")).unwrap();
    let sparse = File::create(made.host("var/log/lastlog")).unwrap();
    sparse.write_all_at(b"end", 64 << 20).unwrap();
    let control = Control::new(Duration::from_secs(60), &CancellationToken::new());
    System::folder(&made.host("")).walk(Some(&made.snapshot()), &control).unwrap();

    made.write("usr/bin/tool", "overwritten", 0o755);
    let copied = |path: &str| fs::metadata(made.snapshot().join(path)).unwrap();
    assert_eq!(fs::read_to_string(made.snapshot().join("usr/bin/tool")).unwrap(), "harmless");
    assert_eq!(copied("usr/bin/tool").ino(), copied("opt/app/alias").ino());
    assert_eq!(copied("var/log/lastlog").len(), (64 << 20) + 3);
    assert!(copied("var/log/lastlog").blocks() < 1000);
}
