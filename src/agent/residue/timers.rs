//! Lists scheduled tasks: crontabs, at jobs, periodic cron scripts and transient systemd timers.
//!
//! Files that only record when something last ran, such as /var/spool/anacron, change on their own and are ignored. An
//! at job disappears once it is due. While it runs it has a different name, and its output is stored nearby.
//!
//! ```text
//!   atjobs/a0000701c0ffee   at job 7: the last eight digits are its due time, in minutes since 1970
//!   atjobs/=0000701c0ffee   the same job while it runs         atspool/a0000701c0ffee   its output
//! ```
//!
//! Timers with a persistent unit file are listed in `unit_files`.

use std::io;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use super::file_list;
use super::file_list::{FileLocation, ListedFile, accept_any_name};

const fn file_location(path: &'static str, depth: u32, name_filter: fn(&[u8]) -> bool) -> FileLocation {
    FileLocation { path, depth, name_filter }
}

/// The locations of crontabs and at jobs on common distributions.
const CRONTAB_LOCATIONS: [FileLocation; 4] = [
    file_location("/etc/crontab", 0, accept_any_name),
    file_location("/etc/cron.d", 1, accept_any_name),
    file_location("/var/spool/cron", 2, |name| is_pending_at_job(name) && name != b"atspool"),
    file_location("/var/spool/at", 2, |name| is_pending_at_job(name) && name != b"spool"),
];
/// The locations of periodic cron and anacron scripts, other distributions' at jobs, and transient systemd timers.
const SCHEDULE_LOCATIONS: [FileLocation; 7] = [
    file_location("/etc/anacrontab", 0, accept_any_name),
    file_location("/etc/cron.hourly", 1, accept_any_name),
    file_location("/etc/cron.daily", 1, accept_any_name),
    file_location("/etc/cron.weekly", 1, accept_any_name),
    file_location("/etc/cron.monthly", 1, accept_any_name),
    file_location("/var/spool/atjobs", 1, is_pending_at_job),
    file_location("/run/systemd/transient", 1, |name| name.ends_with(b".timer")),
];

/// The directories that hold at jobs and the output of running ones.
const AT_JOB_DIRECTORIES: [&str; 5] =
    ["/var/spool/cron/atjobs", "/var/spool/cron/atspool", "/var/spool/at", "/var/spool/at/spool", "/var/spool/atjobs"];

/// The number of trailing digits in an at job's name that encode its due time.
const AT_JOB_TIME_DIGITS: usize = 8;
/// The length of an at job's file name.
const AT_JOB_NAME_LENGTH: usize = 14;

/// Lists the host's crontabs and at jobs.
pub(super) fn list_crontabs_and_at_jobs() -> io::Result<Vec<ListedFile>> {
    file_list::list_files(&CRONTAB_LOCATIONS)
}

/// Lists the scheduled tasks that [`list_crontabs_and_at_jobs`] does not cover.
pub(super) fn list_other_schedules() -> io::Result<Vec<ListedFile>> {
    file_list::list_files(&SCHEDULE_LOCATIONS)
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
    use std::fs;
    use std::time::Duration;

    use super::*;

    #[test]
    fn does_not_list_anacron_timestamps() {
        let places = CRONTAB_LOCATIONS.iter().chain(&SCHEDULE_LOCATIONS);
        assert!(places.clone().all(|location| !location.path.contains("anacron/")));
        assert!(places.clone().any(|location| location.path == "/etc/cron.daily"));
        assert!(places.clone().all(|location| !Path::new("/var/spool/anacron").starts_with(location.path)));
    }

    /// The file names match those that `at` and `atd` create.
    #[test]
    fn does_not_list_running_at_jobs() {
        let location = tempfile::tempdir().unwrap();
        for name in [".SEQ", "a0000701c0ffee", "=0000601c0ffee"] {
            fs::write(location.path().join(name), "").unwrap();
        }
        let mut found = Vec::new();
        file_list::collect_files(location.path(), 1, is_pending_at_job, &mut found).unwrap();
        assert!(found.len() == 1 && found[0].path.ends_with("a0000701c0ffee"), "{found:?}");
        let spools = CRONTAB_LOCATIONS.iter().filter(|location| location.path.starts_with("/var/spool/"));
        for (location, output) in spools.zip(["atspool", "spool"]) {
            assert!(!(location.name_filter)(output.as_bytes()) && (location.name_filter)(b"root"), "{location:?}");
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
