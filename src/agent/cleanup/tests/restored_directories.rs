//! Tests that directories that outlive a job are restored after the job has changed them.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use rustix::fs::{IFlags, Mode, OFlags};

use super::*;
use crate::supervisor;

/// A function that damages the extra directory, as a job could.
type Tamper = fn(&Path, &Path);

/// Returns a fixture, an extra directory with a non-default mode, and a plan that empties it.
fn bench() -> (TestHost, PathBuf, CleaningPlan) {
    let bench = TestHost::without(&["cgroup"]);
    let cache = bench.outside.join("cache");
    fs::create_dir(&cache).unwrap();
    fs::set_permissions(&cache, fs::Permissions::from_mode(0o1770)).unwrap();
    let mut plan = plan(&BASIC_STEPS);
    plan.folders = vec![cache.display().to_string()];
    (bench, cache, plan)
}

async fn job(bench: &TestHost, epoch: u64, plan: &CleaningPlan) {
    let lease = bench.roots.lease(epoch);
    let command = vec!["true".to_owned()];
    let spec = supervisor::JobSpec { command, folders: plan.folders.clone(), ..supervisor::JobSpec::default() };
    crate::worker::start_job(&lease, &spec).await.unwrap();
    crate::host::fixtures::wait_for_exit(&lease).await;
}

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().mode() & 0o7777
}

#[tokio::test]
async fn extra_directory_is_restored_after_the_job() {
    let cases: [(&str, Tamper); 4] = [
        ("set-right", |cache, _| fs::set_permissions(cache, fs::Permissions::from_mode(0o000)).unwrap()),
        ("made-again", |cache, _| fs::remove_dir(cache).unwrap()),
        ("made-again", |cache, other| {
            fs::remove_dir(cache).unwrap();
            symlink(other, cache).unwrap();
        }),
        ("made-again", |cache, _| {
            fs::remove_dir(cache).unwrap();
            fs::write(cache, "x").unwrap();
        }),
    ];

    let (bench, cache, plan) = bench();
    let other = bench.outside.join("other");
    fs::create_dir(&other).unwrap();
    fs::write(other.join("file"), "precious").unwrap();

    for (epoch, (expected_evidence, tamper)) in (1..).step_by(2).zip(cases) {
        job(&bench, epoch, &plan).await;
        tamper(&cache, &other);
        let receipt = clean(&bench, epoch + 1, &plan).await;
        assert_clean(&bench, &receipt);
        assert!(step(&receipt, "temp").evidence.contains(expected_evidence), "{receipt:#?}");
        assert_eq!((mode(&cache), fs::read_dir(&cache).unwrap().count()), (0o1770, 0));
        assert_eq!(fs::read_to_string(other.join("file")).unwrap(), "precious");
    }
}

#[tokio::test]
async fn immutable_flag_on_an_extra_directory_is_cleared() {
    let (bench, cache, plan) = bench();
    job(&bench, 1, &plan).await;
    let flags = || {
        let file = rustix::fs::open(&cache, OFlags::RDONLY, Mode::empty()).unwrap();
        rustix::fs::ioctl_getflags(&file)
    };
    let file = rustix::fs::open(&cache, OFlags::RDONLY, Mode::empty()).unwrap();
    if flags().and_then(|now| rustix::fs::ioctl_setflags(&file, now | IFlags::IMMUTABLE)).is_err() {
        return crate::host::fixtures::skip("no right, or no filesystem, to set the immutable flag");
    }
    assert_clean(&bench, &clean(&bench, 2, &plan).await);
    assert!(!flags().unwrap().contains(IFlags::IMMUTABLE));
}

/// Returns a POSIX ACL for the owner, user 4242, the group and others, in the format of linux/posix_acl_xattr.h.
fn access_list() -> Vec<u8> {
    let entries = [(0x01, 7, u32::MAX), (0x02, 7, 4242), (0x04, 0, u32::MAX), (0x10, 7, u32::MAX), (0x20, 0, u32::MAX)];
    let bytes = |(tag, permissions, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    [vec![2, 0, 0, 0], entries.map(bytes).concat()].concat()
}

#[tokio::test]
async fn extended_attributes_of_an_extra_directory_are_restored() {
    let (bench, cache, plan) = bench();
    let set = |name: &str, value: &[u8]| rustix::fs::setxattr(&cache, name, value, rustix::fs::XattrFlags::empty());
    let get = |name: &str| {
        let mut value = [0; 256];
        rustix::fs::getxattr(&cache, name, &mut value[..]).map(|length| value[..length].to_vec())
    };

    let names = ["user.secret", "system.posix_acl_default", "system.posix_acl_access"];
    if set("user.owner", b"operator").and_then(|()| set(names[1], &access_list())).is_err() {
        return crate::host::fixtures::skip("a filesystem without attributes or access lists");
    }
    rustix::fs::removexattr(&cache, names[1]).unwrap();

    let flags = |set: Option<IFlags>| {
        let file = rustix::fs::open(&cache, OFlags::RDONLY, Mode::empty()).unwrap();
        let now = rustix::fs::ioctl_getflags(&file)?;
        set.map_or(Ok(()), |set| rustix::fs::ioctl_setflags(&file, now | set)).map(|()| now)
    };

    job(&bench, 1, &plan).await;
    set(names[0], b"of the last job").unwrap();
    set(names[1], &access_list()).unwrap();
    set(names[2], &access_list()).unwrap();
    set("user.owner", b"job").unwrap();
    let flagged = flags(Some(IFlags::NODUMP)).is_ok();

    let receipt = clean(&bench, 2, &plan).await;
    assert_clean(&bench, &receipt);
    assert!(step(&receipt, "temp").evidence.contains("set-right"), "{receipt:#?}");
    for name in names {
        assert_eq!(get(name), Err(rustix::io::Errno::NODATA), "{name}");
    }
    assert_eq!(get("user.owner").unwrap(), b"operator");
    assert_eq!(mode(&cache), 0o1770);
    assert!(!flagged || !flags(None).unwrap().contains(IFlags::NODUMP));
}

#[tokio::test]
async fn modes_of_the_workers_directories_are_restored() {
    let (bench, _, plan) = bench();
    let directories: Vec<PathBuf> =
        ["", "leases", "tmp", "aside", "kept"].iter().map(|part| bench.roots.folder().join(part)).collect();
    let before: Vec<u32> = directories.iter().map(|directory| mode(directory)).collect();
    job(&bench, 1, &plan).await;
    for directory in directories.iter().rev() {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o000)).unwrap();
    }
    assert_clean(&bench, &clean(&bench, 2, &plan).await);
    assert_eq!(directories.iter().map(|directory| mode(directory)).collect::<Vec<_>>(), before);
}

/// Before the first job there is no recorded state to restore, so the directory is left alone.
#[tokio::test]
async fn nothing_is_restored_before_the_first_job() {
    let (bench, cache, plan) = bench();
    // It is not an error if the operator has not created the pool's directory yet.
    fs::remove_dir(&cache).unwrap();
    assert_clean(&bench, &clean(&bench, 1, &plan).await);
    assert!(!cache.exists());
}

#[tokio::test]
async fn extended_attribute_whose_name_is_not_utf8_is_removed() {
    let (bench, cache, plan) = bench();
    job(&bench, 1, &plan).await;
    if rustix::fs::setxattr(&cache, c"user.\xff", b"left by the job", rustix::fs::XattrFlags::empty()).is_err() {
        return crate::host::fixtures::skip("a filesystem without attributes");
    }
    assert_clean(&bench, &clean(&bench, 2, &plan).await);
    assert_eq!(rustix::fs::getxattr(&cache, c"user.\xff", &mut [0; 64][..]), Err(rustix::io::Errno::NODATA));
}
