//! Reads out-of-memory kills from the kernel log.
//!
//! A cgroup counts its kills only if it has the memory controller, and before systemd 254 a service cannot delegate
//! that controller to its jobs' cgroups. Those versions start a service in the service's own cgroup, and the kernel
//! allows no process in a cgroup that delegates controllers, so the agent could not be restarted while jobs run. The
//! kernel log works on every host, and names the user and cgroup of each killed process.
//!
//! ```text
//!   oom-kill:..,task_memcg=/system.slice/x.service,task=cc1,pid=7,uid=1000   rate-limited to ten within a few seconds
//!   Out of memory: Killed process 7 (cc1) total-vm:9kB, .. UID:1000 ..       one for every counted kill
//! ```
//!
//! New records overwrite the oldest ones. The caller detects this by comparing the log with the kernel's kill count.

use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::OFlags;
use rustix::io::Errno;

/// The device from which the kernel log is read, one record per read.
pub(super) const KERNEL_LOG_PATH: &str = "/dev/kmsg";

mod limits {
    /// The maximum size of a kernel log record, in bytes.
    pub(super) const MAX_RECORD_BYTES: usize = 8192;
    /// The maximum number of records to read. The largest kernel logs hold a few hundred thousand.
    pub(super) const MAX_RECORDS: usize = 1_000_000;
}

/// A process that the kernel killed for lack of memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OomKill {
    /// The sequence number of the log record, which increases from boot.
    pub(super) number: u64,
    /// The process's user ID, if the log includes it.
    pub(super) uid: Option<u32>,
    /// The process's cgroup in the hierarchy that has the memory controller, if the log includes it.
    pub(super) group: Option<String>,
}

/// A kernel log record about an out-of-memory kill.
#[derive(Debug, Clone, PartialEq, Eq)]
enum OomRecordLine {
    /// The kernel selected this process to be killed.
    Chosen { pid: u32, uid: u32, group: String },
    /// The kernel killed this process.
    Killed { number: u64, pid: u32, uid: Option<u32> },
}

/// Returns all kills that are still in the kernel log, oldest first.
pub(super) fn read_oom_kills(log: &Path) -> io::Result<Vec<OomKill>> {
    let mut log = File::options().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(log)?;
    let mut lines = Vec::new();
    let mut record = vec![0; limits::MAX_RECORD_BYTES];
    for _ in 0..limits::MAX_RECORDS {
        match log.read(&mut record) {
            Ok(0) => break,
            Ok(length) => lines.extend(parse_oom_log_record(&String::from_utf8_lossy(&record[..length]))),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            // The next record was overwritten. The following read continues with the oldest remaining one.
            Err(error) if error.raw_os_error() == Some(Errno::PIPE.raw_os_error()) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(combine_kill_records(lines))
}

/// Combines each `Killed` record with the preceding `Chosen` record for the same process.
fn combine_kill_records(lines: Vec<OomRecordLine>) -> Vec<OomKill> {
    let mut found = Vec::new();
    let mut chosen = None;
    for line in lines {
        match line {
            OomRecordLine::Chosen { pid, uid, group } => chosen = Some((pid, uid, group)),
            OomRecordLine::Killed { number, pid, uid } => {
                let (named, group) =
                    chosen.take_if(|(chosen, ..)| *chosen == pid).map(|(_, uid, group)| (uid, group)).unzip();
                found.push(OomKill { number, uid: uid.or(named), group });
            }
        }
    }
    found
}

/// Parses a record of the form `priority,number,time,flags;text`. Returns `None` if it is not about a kill.
fn parse_oom_log_record(record: &str) -> Option<OomRecordLine> {
    let (head, text) = record.split_once(';')?;
    let mut head = head.split(',');
    let priority = head.next()?.parse::<u32>().ok()?;
    let number = head.next()?.parse().ok()?;
    // Ignore messages written by user space, whose facility makes the priority 8 or higher.
    let text = text.lines().next().filter(|_| priority < 8)?;
    // The process name can contain anything, so parse the fields after it from the end.
    if let Some(chosen) = text.strip_prefix("oom-kill:") {
        let (group, _) = chosen.split_once(",task_memcg=")?.1.split_once(",task=")?;
        let (rest, uid) = chosen.rsplit_once(",uid=")?;
        let (_, pid) = rest.rsplit_once(",pid=")?;
        let pid = pid.parse().ok()?;
        let uid = uid.trim().parse().ok()?;
        return Some(OomRecordLine::Chosen { pid, uid, group: group.to_owned() });
    }
    let (_, killed) = text.split_once("Killed process ")?;
    let pid = killed.split(' ').next()?.parse().ok()?;
    let (_, about) = killed.rsplit_once(") ")?;
    let uid = about.split_once(" UID:").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    Some(OomRecordLine::Killed { number, pid, uid })
}

/// Returns this process's cgroup, as it would appear in the kernel log.
pub(super) fn own_cgroup() -> Option<String> {
    let text = crate::os::kernel::read_text("/proc/self/cgroup").ok()?;
    // Lines look like `4:memory:/group` for cgroup v1 and `0::/group` for v2.
    let groups: Vec<(&str, &str)> = text.lines().filter_map(|line| line.split_once(':')?.1.split_once(':')).collect();
    let with = |wanted: &str| groups.iter().find(|(names, _)| names.split(',').any(|name| name == wanted));
    with("memory").or_else(|| with("")).map(|(_, group)| (*group).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sample records in the format of Linux 6.
    const CHOSEN: &str = "6,812,5140900,-;oom-kill:constraint=CONSTRAINT_NONE,nodemask=(null),cpuset=/,mems_allowed=0,\
                          global_oom,task_memcg=/system.slice/remuda-agent.service,task=a,uid=0,pid=7,uid=70001\n \
                          SUBSYSTEM=x\n";
    const KILLED: &str = "3,813,5140912,-;Out of memory: Killed process 7 (a UID:1 (b) total-vm:9kB, anon-rss:8kB, \
                          file-rss:0kB, shmem-rss:0kB, UID:70001 pgtables:44kB oom_score_adj:0\n";

    fn kills_in(records: &[&str]) -> Vec<OomKill> {
        combine_kill_records(records.iter().filter_map(|record| parse_oom_log_record(record)).collect())
    }

    #[test]
    fn parses_the_user_and_cgroup_of_a_kill() {
        let group = Some("/system.slice/remuda-agent.service".to_owned());
        let killed = OomKill { number: 813, uid: Some(70_001), group };
        assert_eq!(kills_in(&[CHOSEN, KILLED]), std::slice::from_ref(&killed));
        let without = OomKill { group: None, ..killed.clone() };
        assert_eq!(
            kills_in(&[KILLED, CHOSEN]),
            std::slice::from_ref(&without),
            "a victim that has not been killed yet must not count"
        );
        assert_eq!(
            kills_in(&[&CHOSEN.replace("pid=7,", "pid=8,"), KILLED]),
            [without],
            "a different process was chosen"
        );
        let old = KILLED.replace(" UID:70001", "");
        assert_eq!(kills_in(&[CHOSEN, &old]), [killed], "before Linux 5.4");
        assert_eq!(kills_in(&[&old])[0].uid, None);
    }

    #[test]
    fn ignores_unrelated_records() {
        let user_space_record = KILLED.replacen("3,", "11,", 1);
        assert_eq!(parse_oom_log_record(&user_space_record), None, "records from user space must be ignored");
        for record in ["6,1,0,-;Linux version 6\n", "4,1,0,-;Killed process invoked oom-killer: gfp_mask=0x0\n"] {
            assert_eq!(parse_oom_log_record(record), None, "{record}");
        }
    }

    #[test]
    fn a_log_that_cannot_be_read_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        assert!(read_oom_kills(&directory.path().join("none")).is_err());
        // The real log returns one record per read, so the file holds only one.
        std::fs::write(directory.path().join("log"), KILLED).unwrap();
        assert_eq!(read_oom_kills(&directory.path().join("log")).unwrap().len(), 1);
        assert!(own_cgroup().is_some_and(|group| group.starts_with('/')));
    }
}
