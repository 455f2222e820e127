//! Lists scheduled tasks: crontabs, at jobs, periodic cron scripts and transient systemd timers.
//!
//! Files that only record when something last ran, such as /var/spool/anacron, change on their own and are ignored. An
//! at job disappears once it is due. While it runs it has a different name, and its output is stored nearby.
//!
//! ```text
//!   atjobs/a0000701c0ffee   at job 7: the last eight digits are its due time, in minutes since 1970
//!   atjobs/=0000701c0ffee   the same job while it runs         atspool/a0000701c0ffee   its output
//! ```

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::fs::OFlags;

use crate::os::mounts;

/// The maximum number of bytes hashed per file, far more than any crontab needs.
const MAX_HASHED_BYTES: u64 = 1 << 20;
const MAX_FILES_PER_DIRECTORY: usize = 10_000;

/// A file or directory, the number of directory levels to descend, and a test for the names to include.
type Location<'a> = (&'a str, u32, fn(&[u8]) -> bool);

/// The locations of crontabs and at jobs on common distributions.
pub(super) const CRONTAB_LOCATIONS: [Location; 4] = [
    ("/etc/crontab", 0, |_| true),
    ("/etc/cron.d", 1, |_| true),
    ("/var/spool/cron", 2, |name| is_pending_at_job(name) && name != b"atspool"),
    ("/var/spool/at", 2, |name| is_pending_at_job(name) && name != b"spool"),
];
/// The locations of periodic cron and anacron scripts, other distributions' at jobs, and transient systemd timers.
pub(super) const SCHEDULE_LOCATIONS: [Location; 7] = [
    ("/etc/anacrontab", 0, |_| true),
    ("/etc/cron.hourly", 1, |_| true),
    ("/etc/cron.daily", 1, |_| true),
    ("/etc/cron.weekly", 1, |_| true),
    ("/etc/cron.monthly", 1, |_| true),
    ("/var/spool/atjobs", 1, is_pending_at_job),
    ("/run/systemd/transient", 1, |name| name.ends_with(b".timer")),
];

/// The directories that hold at jobs and the output of running ones.
const AT_JOB_DIRECTORIES: [&str; 5] =
    ["/var/spool/cron/atjobs", "/var/spool/cron/atspool", "/var/spool/at", "/var/spool/at/spool", "/var/spool/atjobs"];

/// The number of trailing digits in an at job's name that encode its due time.
const AT_JOB_TIME_DIGITS: usize = 8;
/// The length of an at job's file name.
const AT_JOB_NAME_LENGTH: usize = 14;

/// Returns the owner of each file in these locations, and a line with its path and a hash of its contents. No symlink
/// is followed. An unreadable directory gets a line too, so that it never looks empty.
pub(super) fn list_files(locations: &[Location<'_>]) -> io::Result<Vec<(u32, String)>> {
    let mut pending: Vec<_> =
        locations.iter().map(|&(path, depth, test)| (Path::new(path).to_owned(), depth, test)).collect();
    let mut found = Vec::new();
    while let Some((path, depth, is_included)) = pending.pop() {
        let described = fs::symlink_metadata(&path).and_then(|status| {
            if !status.is_dir() {
                return Ok(Some((
                    status.uid(),
                    if status.is_file() { content_hash(&path)? } else { "no file".to_owned() },
                )));
            }
            for entry in (depth > 0)
                .then(|| fs::read_dir(&path))
                .transpose()?
                .into_iter()
                .flatten()
                .take(MAX_FILES_PER_DIRECTORY)
            {
                let name = entry?.file_name();
                pending.extend(is_included(name.as_encoded_bytes()).then(|| (path.join(name), depth - 1, is_included)));
            }
            Ok(None)
        });
        let described = described.or_else(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => Ok(None),
            ErrorKind::PermissionDenied => Ok(Some((0, "may not be read".to_owned()))),
            _ => Err(error),
        })?;
        found.extend(described.map(|(owner, what)| (owner, format!("{} {what}", mounts::shown(&path)))));
    }
    Ok(found)
}

fn content_hash(path: &Path) -> io::Result<String> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    match File::options().read(true).custom_flags(flags).open(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok("unread".to_owned()),
        file => {
            Ok(blake3::Hasher::new().update_reader(file?.take(MAX_HASHED_BYTES))?.finalize().to_hex()[..16].to_owned())
        }
    }
}

/// Returns `true` unless a spool file is a running at job or the job counter.
fn is_pending_at_job(name: &[u8]) -> bool {
    name != b".SEQ" && !name.starts_with(b"=")
}

/// Returns `true` if a scheduled task may have disappeared simply because it ran, as `at` jobs and transient systemd
/// timers do. Also returns `true` for anacron's timestamp files, which release 0.1.0 recorded as scheduled tasks.
pub(super) fn may_have_fired(timer_description: &str) -> bool {
    ["/run/", "/var/spool/anacron/"].iter().any(|location| timer_description.starts_with(location))
        || has_fired(timer_description, SystemTime::now())
}

fn has_fired(timer_description: &str, now: SystemTime) -> bool {
    let path = Path::new(timer_description.rsplit_once(' ').map_or(timer_description, |(path, _)| path));
    let (Some(directory), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
        return false;
    };
    if !AT_JOB_DIRECTORIES.iter().any(|location| directory == Path::new(location)) {
        return false;
    }
    let is_running = name.starts_with('=') || directory.ends_with("atspool") || directory.ends_with("spool/at/spool");
    let time = name
        .len()
        .checked_sub(AT_JOB_TIME_DIGITS)
        .filter(|_| name.len() == AT_JOB_NAME_LENGTH)
        .and_then(|start| name.get(start..));
    let minutes = time.and_then(|time| u64::from_str_radix(time, 16).ok());
    let since_1970 = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    is_running || minutes.is_some_and(|minutes| minutes * 60 <= since_1970)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn does_not_list_anacron_timestamps() {
        let places = CRONTAB_LOCATIONS.iter().chain(&SCHEDULE_LOCATIONS);
        assert!(places.clone().all(|location| !location.0.contains("anacron/")));
        assert!(places.clone().any(|location| location.0 == "/etc/cron.daily"));
        assert!(places.clone().all(|location| !Path::new("/var/spool/anacron").starts_with(location.0)));
    }

    /// The file names match those that `at` and `atd` create.
    #[test]
    fn lists_the_contents_of_pending_at_jobs_only() {
        let location = tempfile::tempdir().unwrap();
        for name in [".SEQ", "a0000701c0ffee", "=0000601c0ffee"] {
            fs::write(location.path().join(name), "").unwrap();
        }
        let list = |depth| list_files(&[(location.path().to_str().unwrap(), depth, is_pending_at_job)]).unwrap();
        let found = list(1);
        assert!(found.len() == 1 && found[0].1.contains("/a0000701c0ffee "), "{found:?}");
        assert_eq!((found[0].0, list(0)), (rustix::process::geteuid().as_raw(), Vec::new()));
        fs::write(location.path().join("a0000701c0ffee"), "changed").unwrap();
        assert_ne!(list(1), found);

        let spools = CRONTAB_LOCATIONS.iter().filter(|location| location.0.starts_with("/var/spool/"));
        for (location, output) in spools.zip(["atspool", "spool"]) {
            assert!(!(location.2)(output.as_bytes()) && (location.2)(b"root"), "{location:?}");
        }
    }

    #[test]
    fn at_job_counts_as_fired_only_once_it_is_due() {
        let time = |minutes: u64| UNIX_EPOCH + Duration::from_secs(minutes * 60);
        let due = 0x01c0_ffee;
        for directory in ["/var/spool/cron/atjobs", "/var/spool/at"] {
            let job = format!("{directory}/a0000701c0ffee 0123456789abcdef");
            assert!(has_fired(&job, time(due)) && !has_fired(&job, time(due - 1)), "{job}");
            assert!(has_fired(&job.replace("/a0", "/=0"), time(0)), "a job that is marked as running has fired");
        }
        assert!(
            has_fired("/var/spool/cron/atspool/a0000701c0ffee 0123456789abcdef", time(0)),
            "a job that has output has fired"
        );
        for other in ["/var/spool/cron/crontabs/a0000701c0ffee x", "/var/spool/at/a x", "/var/spool/at may not be read"]
        {
            assert!(!has_fired(other, time(due)), "{other}");
        }
        assert!(may_have_fired("/run/systemd/transient/run-u7.timer x") && !may_have_fired("/etc/cron.daily/x x"));
    }
}
