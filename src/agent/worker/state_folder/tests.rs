//! Tests the state directory in isolation, using a temporary directory.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use super::*;
use crate::worker::state::{ExecutionsFact, JobFact};

fn facts(seen: u64) -> Facts {
    Facts {
        obligations: None,
        seen,
        finished: seen - 1,
        epoch: seen,
        job: Some(JobFact { epoch: seen, boot_id: "b".into(), digest: "a".into() }),
        executions: Some(ExecutionsFact { epoch: seen, boot_id: "b".into() }),
        retired: None,
    }
}

#[test]
fn second_open_fails_with_the_lock_holders_pid() {
    let home = tempfile::tempdir().unwrap();
    let first = StateFolder::open(home.path()).unwrap();
    let refused = StateFolder::open(home.path()).unwrap_err();
    assert!(matches!(&refused, FolderError::InUse { pid: Some(pid), .. } if *pid == std::process::id()), "{refused}");
    assert!(refused.to_string().contains("in use by another agent process"), "{refused}");
    drop(first);
    StateFolder::open(home.path()).expect("dropping the holder releases the lock");
}

#[test]
fn identity_is_generated_once_and_private() {
    use std::os::unix::fs::PermissionsExt as _;
    let home = tempfile::tempdir().unwrap();
    let first = StateFolder::open(home.path()).unwrap().identity().unwrap();
    let again = StateFolder::open(home.path()).unwrap().identity().unwrap();
    assert_eq!((&first.id, first.key), (&again.id, again.key));
    assert_ne!(first.key, [0; 32]);
    assert!((8..=64).contains(&first.id.len()));
    let mode = fs::metadata(home.path().join("agent.json")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert!(!format!("{first:?}").contains("key"), "the key is never printed");
}

#[test]
fn certificate_is_generated_once_and_private() {
    let home = tempfile::tempdir().unwrap();
    let made = StateFolder::open(home.path()).unwrap().certificate().unwrap();
    assert!(made.contains("BEGIN CERTIFICATE") && made.contains("PRIVATE KEY"));
    assert_eq!(StateFolder::open(home.path()).unwrap().certificate().unwrap(), made);
    let mode = fs::metadata(home.path().join("execution.json")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn incarnations_only_grow() {
    let home = tempfile::tempdir().unwrap();
    let state_dir = StateFolder::open(home.path()).unwrap();
    assert_eq!(state_dir.next_incarnation(0).unwrap(), 1);
    assert_eq!(state_dir.next_incarnation(0).unwrap(), 2);
    assert_eq!(state_dir.next_incarnation(40).unwrap(), 41);
    assert_eq!(state_dir.next_incarnation(7).unwrap(), 42);
    drop(state_dir);
    assert_eq!(StateFolder::open(home.path()).unwrap().next_incarnation(0).unwrap(), 43);
}

#[test]
fn worker_records_round_trip() {
    let home = tempfile::tempdir().unwrap();
    let state_dir = StateFolder::open(home.path()).unwrap();
    assert_eq!(state_dir.worker("w-1").unwrap(), None);
    for seen in 5..9 {
        state_dir.save_worker("w-1", &WorkerRecord::new("ci", facts(seen))).unwrap();
    }
    drop(state_dir);
    let state_dir = StateFolder::open(home.path()).unwrap();
    assert_eq!(state_dir.worker("w-1").unwrap(), Some(WorkerRecord::new("ci", facts(8))));
    let names: Vec<_> = fs::read_dir(home.path().join("facts")).unwrap().map(|e| e.unwrap().file_name()).collect();
    let names: std::collections::BTreeSet<_> = names.into_iter().collect();
    assert_eq!(
        Vec::from_iter(names),
        ["w-1.json", "w-1.json.new"],
        "the replaced file must be kept for the next write"
    );
}

#[test]
fn interrupted_write_leaves_the_old_content() {
    let home = tempfile::tempdir().unwrap();
    let state_dir = StateFolder::open(home.path()).unwrap();
    state_dir.save_worker("w-1", &WorkerRecord::new("ci", facts(5))).unwrap();
    // Simulate a crash after the temporary file was partly written and before it was renamed.
    fs::write(home.path().join("facts/w-1.json.new"), b"{\"format\":1,\"po").unwrap();
    assert_eq!(state_dir.worker("w-1").unwrap(), Some(WorkerRecord::new("ci", facts(5))));
    state_dir.save_worker("w-1", &WorkerRecord::new("ci", facts(6))).unwrap();
    assert_eq!(state_dir.worker("w-1").unwrap(), Some(WorkerRecord::new("ci", facts(6))));
}

#[test]
fn a_damaged_or_foreign_file_is_an_error_and_not_a_fresh_start() {
    let home = tempfile::tempdir().unwrap();
    let state_dir = StateFolder::open(home.path()).unwrap();
    state_dir.next_incarnation(0).unwrap();
    for bad in ["", "{", "{\"format\":2,\"incarnation\":9}", "{\"format\":1}"] {
        fs::write(home.path().join("incarnation.json"), bad).unwrap();
        let error = state_dir.next_incarnation(0).unwrap_err();
        assert!(matches!(error, FolderError::Damaged { .. }), "{bad:?}: {error}");
        assert!(error.to_string().contains("incarnation.json"), "{error}");
    }
}

#[test]
fn existing_files_can_be_rewritten_on_a_full_disk() {
    let place = tempfile::tempdir().unwrap();
    let flags = rustix::mount::MountFlags::empty();
    if rustix::mount::mount("tmpfs", place.path(), "tmpfs", flags, c"size=1m,nr_inodes=100").is_err() {
        return crate::host::fixtures::skip("no right to mount");
    }

    let state_dir = StateFolder::open(&place.path().join("state")).unwrap();
    state_dir.identity().unwrap();
    state_dir.next_incarnation(0).unwrap();
    state_dir.save_worker("w-1", &WorkerRecord::new("ci", facts(5))).unwrap();

    let fill = || {
        let mut file = fs::File::create(place.path().join("full")).unwrap();
        while file.write_all(&[b'x'; 512]).is_ok() {}
        let mut count = 0;
        while fs::File::create(place.path().join(format!("inode-{count}"))).is_ok() {
            count += 1;
        }
    };
    fill();

    for seen in 6..20 {
        state_dir.save_worker("w-1", &WorkerRecord::new("ci", facts(seen))).unwrap();
        assert_eq!(state_dir.worker("w-1").unwrap(), Some(WorkerRecord::new("ci", facts(seen))));
        assert_eq!(state_dir.next_incarnation(0).unwrap(), seen - 4);
    }
    drop(state_dir);

    // An agent can restart on the full disk.
    let state_dir = StateFolder::open(&place.path().join("state")).unwrap();
    assert_eq!(state_dir.next_incarnation(0).unwrap(), 16);
    drop(state_dir);
    rustix::mount::unmount(place.path(), rustix::mount::UnmountFlags::DETACH).unwrap();
}

#[test]
fn copied_state_directory_gets_a_different_machine_name() {
    let home = tempfile::tempdir().unwrap();
    let old = home.path().join("old");
    let new = home.path().join("new");
    let state_dir = StateFolder::open(&old).unwrap();
    state_dir.identity().unwrap();
    let copy = |name: &str| {
        // Preserve an old modification time, as `cp -a` would.
        fs::create_dir_all(&new).unwrap();
        let from = File::open(old.join(name)).unwrap();
        let to = File::create(new.join(name)).unwrap();
        fs::copy(old.join(name), new.join(name)).unwrap();
        to.set_modified(from.metadata().unwrap().modified().unwrap() - Duration::from_secs(60)).unwrap();
    };

    assert_eq!(state_dir.machine("m").unwrap(), "m");
    copy("agent.json");
    let copied = StateFolder::open(&new).unwrap();
    let other = copied.machine("m").unwrap();
    assert!(
        other.starts_with("m+") && other.len() < 256,
        "a copied state directory must get a new machine ID: {other}"
    );

    state_dir.save_machine("m").unwrap();
    copy("place.json");
    assert_eq!((state_dir.machine("m").unwrap(), copied.machine("m").unwrap()), ("m".to_owned(), other.clone()));

    copied.save_machine(&other).unwrap();
    assert_eq!(copied.machine("m").unwrap(), other, "a saved machine ID must not change");
    assert_ne!(copied.machine("another").unwrap(), other);
}
