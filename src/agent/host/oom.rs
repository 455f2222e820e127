//! Kills for lack of memory since the worker was last accepted: of the whole host, and of the worker's own jobs.
//!
//! The kernel counts the host's kills since it was booted, and a group's since it was made, where groups have the memory
//! controller. Elsewhere its log names their users, and is read only when the host's count has risen. The log is short:
//! where it names fewer kills than were counted, it is not known whose the others were.
//!
//! What counts here begins anew when the registry has accepted a receipt, and when an operator resumes the worker, who has
//! looked at it then; not with a retry of the pool's, which would only wait until it is forgotten.
//!
//! The answer to a report may never be heard: it is lost, the watch overtakes it, or the agent dies. So what a receipt says is
//! noted before it is sent, and the next run takes it for accepted if the worker has been on offer since.
//!
//! ```text
//! <state>/oom/<pool.worker>.json    the boot, the host's count that was accepted, and kills in groups that may be gone
//! ```
//!
//! Invariants
//! * What was killed is counted until it is accepted, also over a restart of the agent; a reboot counts from zero.
//! * Nothing is written while nothing is killed.
//!
//! Never here: how many are too many.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::oom_log;
use super::oom_log::OomKill;
use crate::host::Roots;
use crate::os::{kernel, process, record};

/// Tries to read the host's count and its log without a kill between the two.
const LOOKS: u32 = 3;

/// A record is read and written again: by a run, and by the answer to the report of the one before.
static WRITING: Mutex<()> = Mutex::new(());

/// From where kills count.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct OomRecord {
    boot_id: String,
    /// The host's count that was accepted.
    host: u64,
    /// Kills in each lease's group that were not accepted yet, by epoch.
    jobs: BTreeMap<u64, u64>,
    /// The run that was accepted last.
    run: u64,
    /// The last run, if its receipt has kills, and those of the host in it.
    #[serde(default)]
    reported: Option<(u64, u64)>,
    /// The host's count, and the last kill's record, when the kernel's log was read last.
    #[serde(default)]
    looked: (u64, u64),
    /// Whether there were kills since then that the log could not be asked about.
    #[serde(default, rename = "untold")]
    log_missed: bool,
    /// Whether the log did not say any more whose some kills were.
    #[serde(default)]
    overwritten: bool,
}

/// Kills since the worker was last accepted; none where the kernel does not count them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OomKills {
    /// On the host.
    pub host: Option<u64>,
    /// In the worker's jobs.
    pub worker: Option<u64>,
}

impl OomKills {
    fn is_none(self) -> bool {
        self.host.unwrap_or(0) == 0 && self.worker.unwrap_or(0) == 0
    }
}

impl OomRecord {
    /// Notes what was killed in groups; with `resumed`, all of it is over.
    fn note(&mut self, found: impl Iterator<Item = (u64, u64)>, host: Option<u64>, resumed: bool) {
        self.jobs.extend(found.filter(|(_, kills)| *kills > 0));
        if resumed {
            self.jobs.clear();
            self.host = host.unwrap_or(0);
            (self.log_missed, self.overwritten) = (false, false);
        }
    }

    /// What was killed until the host's count was this is not looked for in the log.
    fn pass_over(&mut self, host: u64) {
        self.looked.0 = self.looked.0.max(host);
    }

    /// Whether the log may name kills that were not looked at.
    fn has_news(&self, host: u64) -> bool {
        host > self.looked.0.max(self.host)
    }

    /// Notes for a lease which of the kills in the log are the worker's. `looked`: the host's count, with the log of that
    /// moment. `is_ours`: none where the log does not say enough.
    fn note_log(
        &mut self,
        epoch: u64,
        looked: io::Result<(u64, Vec<OomKill>)>,
        is_ours: impl Fn(&OomKill) -> Option<bool>,
    ) {
        let Ok((host, log)) = looked else {
            self.log_missed = true;
            return;
        };
        let fresh = host.saturating_sub(self.looked.0.max(self.host));
        let newest = log.iter().rev().take(usize::try_from(fresh).unwrap_or(usize::MAX));
        let known: Vec<bool> = newest.filter(|killed| killed.number > self.looked.1).filter_map(is_ours).collect();
        let ours = known.iter().filter(|is_ours| **is_ours).count() as u64;
        if ours > 0 {
            *self.jobs.entry(epoch).or_default() += ours;
        }
        self.overwritten |= (known.len() as u64) < fresh;
        self.looked = (host, log.last().map_or(self.looked.1, |killed| killed.number));
        self.log_missed = false;
    }

    /// What was killed since, while the host's count is this.
    fn since(&self, host: Option<u64>) -> OomKills {
        let worker = Some(self.jobs.values().sum());
        OomKills { host: host.map(|count| count.saturating_sub(self.host)), worker }
    }

    /// These kills are over. The same answer again changes nothing.
    fn accept(&mut self, run: u64, kills: OomKills) {
        if self.run < run {
            self.run = run;
            self.host += kills.host.unwrap_or(0);
            (self.log_missed, self.overwritten) = (false, false);
            self.jobs.retain(|epoch, _| *epoch > run);
        }
    }

    /// The last receipt was accepted if the worker was on offer or leased at its token or a later one, `passed`.
    fn settle(&mut self, passed: u64) {
        if let Some((run, host)) = self.reported.take().filter(|(run, _)| *run <= passed) {
            self.accept(run, OomKills { host: Some(host), worker: None });
        }
    }

    /// The mark in this boot: what was killed before is not accepted by a reboot, and the host counts from zero.
    fn in_boot(self, boot_id: String) -> Self {
        if self.boot_id == boot_id {
            self
        } else {
            let reported = self.reported.map(|(run, _)| (run, 0));
            Self { boot_id, host: 0, reported, looked: (0, 0), log_missed: false, overwritten: false, ..self }
        }
    }
}

/// Before a run's steps, which remove the groups: notes what was killed in them. `resumed`: an operator has looked at the
/// worker, and what was killed until now is over. `passed`: the highest token at which it is known to have been on offer or leased.
pub fn begin(roots: &Roots, resumed: bool, passed: u64) -> io::Result<()> {
    let _writing = WRITING.lock();
    let (before, groups) = (read(roots)?, roots.groups()?);
    let mut mark = before.clone();
    mark.settle(passed);
    let found = groups.iter().filter_map(|(epoch, group)| Some((*epoch, killed_in(group.path())?)));
    let mut host = host_count()?;
    if host.is_some_and(|host| mark.has_news(host)) && !counts_in_groups(roots) {
        let epoch = roots.epochs()?.last().copied().unwrap_or(mark.run);
        let looked = count_with_log();
        host = looked.as_ref().map_or(host, |(host, _)| Some(*host));
        mark.note_log(epoch, looked, of_worker(roots));
    }
    mark.note(found, host, resumed);
    write(roots, &before, &mark)
}

/// Before a job: what was killed until now was not of it, and the log may be too short to say so at its end.
pub(crate) fn pass_over(roots: &Roots) -> io::Result<()> {
    let _writing = WRITING.lock();
    let before = read(roots)?;
    let mut mark = before.clone();
    mark.pass_over(host_count()?.unwrap_or(0));
    write(roots, &before, &mark)
}

/// Whether a process that was killed is of the worker's jobs. Those with the agent's user are in its group.
fn of_worker(roots: &Roots) -> impl Fn(&OomKill) -> Option<bool> {
    let (own, me, group) = (roots.uid(), rustix::process::geteuid().as_raw(), oom_log::own_group());
    let group = group.unwrap_or_default();
    let in_roots = roots.recorded_root_ids().map_or(0..0, |first| first..first + crate::sandbox::root::IDS);
    move |killed| match (own, killed.uid?) {
        (Some(own), uid) => Some(uid == own || in_roots.contains(&uid)),
        (None, uid) if uid != me => Some(false),
        (None, _) => Some(Path::new(killed.group.as_ref()?).starts_with(&group)),
    }
}

/// The host's count, with the log as it was at that moment.
fn count_with_log() -> io::Result<(u64, Vec<OomKill>)> {
    for _ in 0..LOOKS {
        let (host, log) = (host_count()?, oom_log::all(Path::new(oom_log::LOG))?);
        if let Some(count) = host.filter(|_| host_count().is_ok_and(|now| now == host)) {
            return Ok((count, log));
        }
    }
    Err(io::Error::other("processes are killed all the time"))
}

fn counts_in_groups(roots: &Roots) -> bool {
    groups_of(roots).is_some_and(|groups| has_memory(&groups))
}

/// What was killed since the worker was last accepted.
pub fn kills(roots: &Roots) -> io::Result<OomKills> {
    let _writing = WRITING.lock();
    let mark = read(roots)?;
    let kills = mark.since(host_count()?);
    let counted = counts_in_groups(roots) || (kills.host.is_some() && !mark.log_missed && !mark.overwritten);
    Ok(OomKills { worker: kills.worker.filter(|_| counted), ..kills })
}

/// A receipt with these kills is about to be reported.
pub fn report(roots: &Roots, run: u64, kills: OomKills) -> io::Result<()> {
    if kills.is_none() {
        return Ok(());
    }
    let _writing = WRITING.lock();
    let before = read(roots)?;
    write(roots, &before, &OomRecord { reported: Some((run, kills.host.unwrap_or(0))), ..before.clone() })
}

/// A receipt with these kills was accepted: they are over.
pub fn accept(roots: &Roots, run: u64, kills: OomKills) -> io::Result<()> {
    if kills.is_none() {
        return Ok(());
    }
    let _writing = WRITING.lock();
    let before = read(roots)?;
    let mut mark = before.clone();
    mark.accept(run, kills);
    write(roots, &before, &mark)
}

/// The mark as it stands in this boot. A worker that has none begins with the host's present count.
fn read(roots: &Roots) -> io::Result<OomRecord> {
    let boot_id = process::boot_id()?;
    let path = path(roots)?;
    match record::read::<OomRecord>(&path)? {
        Some(mark) => Ok(mark.in_boot(boot_id)),
        None => {
            let host = host_count()?.unwrap_or(0);
            let mark = OomRecord { boot_id, host, looked: (host, 0), ..OomRecord::default() };
            fs::create_dir_all(path.parent().unwrap_or(&path))?;
            // Means little after the next boot, so it need not survive a power cut.
            record::write_unsynced(&path, &mark)?;
            Ok(mark)
        }
    }
}

/// Beside the workers' folders: what is in those is cleaned.
fn path(roots: &Roots) -> io::Result<PathBuf> {
    let folder = roots.folder();
    let name = folder.file_name().ok_or(io::ErrorKind::NotFound)?;
    Ok(roots.host().state().join("oom").join(name).with_added_extension("json"))
}

fn write(roots: &Roots, before: &OomRecord, mark: &OomRecord) -> io::Result<()> {
    if mark == before { Ok(()) } else { record::write_unsynced(&path(roots)?, mark) }
}

/// Kills since the host was booted; none where the kernel does not count them.
fn host_count() -> io::Result<Option<u64>> {
    Ok(number(&kernel::text("/proc/vmstat")?, "oom_kill"))
}

/// Kills in a group and below.
fn killed_in(group: &Path) -> Option<u64> {
    number(&kernel::text(group.join("memory.events")).ok()?, "oom_kill")
}

fn groups_of(roots: &Roots) -> Option<PathBuf> {
    roots.group(0).and_then(|group| group.path().parent().map(Path::to_path_buf))
}

fn has_memory(groups: &Path) -> bool {
    let enabled = kernel::text(groups.join("cgroup.subtree_control"));
    enabled.is_ok_and(|enabled| enabled.split_whitespace().any(|controller| controller == "memory"))
}

/// The number behind a word, of a file with such lines.
fn number(text: &str, word: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(word)?.strip_prefix(' ')?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::trial::Bench;
    use crate::os::cgroup;

    #[test]
    fn the_kernels_counts_are_read_as_written() {
        let text = "nr_free_pages 1\noom_kill 3\noom_kill_late 9\n";
        assert_eq!((number(text, "oom_kill"), number("oom 1\n", "oom_kill")), (Some(3), None));
        let group = tempfile::tempdir().unwrap();
        assert_eq!((killed_in(group.path()), has_memory(group.path())), (None, false));
        fs::write(group.path().join("memory.events"), "low 0\nmax 4\noom 2\noom_kill 2\noom_group_kill 0\n").unwrap();
        cgroup::account_memory_in(group.path());
        fs::write(group.path().join("cgroup.subtree_control"), "pids memory").unwrap();
        assert_eq!((killed_in(group.path()), has_memory(group.path())), (Some(2), true));
    }

    #[test]
    fn what_was_killed_counts_until_it_is_accepted() {
        let mut mark = OomRecord { boot_id: "a".to_owned(), host: 10, ..OomRecord::default() };
        let kills = |host, worker| OomKills { host: Some(host), worker: Some(worker) };
        mark.note([(7, 0), (8, 3)].into_iter(), Some(12), false);
        assert_eq!(mark.since(Some(12)), kills(2, 3));
        // The group is gone, and the run is tried again: nothing is forgotten, nothing counted twice.
        mark.note([].into_iter(), Some(13), false);
        mark.note([(8, 3)].into_iter(), Some(13), false);
        assert_eq!(mark.since(Some(13)), kills(3, 3));
        for again in ["accepted", "the same answer again"] {
            mark.accept(9, kills(2, 3));
            assert_eq!(mark.since(Some(13)), kills(1, 0), "{again}: what was killed after the receipt counts");
        }
        mark.note([(10, 1)].into_iter(), Some(13), false);
        let rebooted = mark.clone().in_boot("b".to_owned());
        assert_eq!(rebooted.since(Some(4)), kills(4, 1), "the host counts from zero");
        assert_eq!(mark.clone().in_boot("a".to_owned()), mark);
        mark.note([(11, 5)].into_iter(), Some(13), true);
        assert_eq!(mark.since(Some(13)), kills(0, 0), "an operator has looked at it");
        assert_eq!(mark.since(None).host, None, "a kernel that does not count");
    }

    #[test]
    fn a_receipt_was_accepted_if_the_worker_was_on_offer_after_it() {
        let (jobs, reported) = (BTreeMap::from([(8, 1)]), Some((9, 2)));
        let sent = OomRecord { boot_id: "a".to_owned(), host: 10, jobs, reported, ..OomRecord::default() };
        let after = |mut mark: OomRecord, passed: &[u64], host| {
            for passed in passed {
                mark.settle(*passed);
            }
            let kills = mark.since(Some(host));
            (kills.host.unwrap(), kills.worker.unwrap())
        };
        assert_eq!(after(sent.clone(), &[8], 13), (3, 1), "the lease before it shows nothing");
        assert_eq!(after(sent.clone(), &[9], 13), (1, 0), "what was killed after the receipt counts");
        assert_eq!(after(sent.clone(), &[8, 12], 13), (3, 1), "another run came between");
        assert_eq!(after(sent.clone().in_boot("b".to_owned()), &[9], 4), (4, 0), "the host counts from zero");
        let mut answered = sent;
        answered.accept(9, OomKills { host: Some(2), worker: Some(1) });
        assert_eq!(after(answered, &[9], 13), (1, 0), "nothing is taken away twice");
    }

    fn killed(number: u64, uid: u32) -> OomKill {
        OomKill { number, uid: Some(uid), group: None }
    }

    fn ours(killed: &OomKill) -> Option<bool> {
        Some(killed.uid? == 7)
    }

    #[test]
    fn the_log_tells_whose_a_kill_was_where_groups_do_not() {
        let mut mark = OomRecord { host: 3, looked: (3, 0), ..OomRecord::default() };
        let log = vec![killed(1, 7), killed(5, 7), killed(6, 0), killed(9, 7)];
        assert!(!mark.has_news(3) && mark.has_news(6));
        mark.note_log(20, Ok((6, log.clone())), ours);
        assert_eq!(mark.since(Some(6)), OomKills { host: Some(3), worker: Some(2) }, "the oldest is not of the three");
        assert!(!mark.has_news(6), "asked once");
        mark.note_log(20, Ok((7, [&log[..], &[killed(12, 0)]].concat())), ours);
        assert_eq!(mark.since(Some(7)).worker, Some(2), "nothing counts twice");
        mark.note_log(21, Err(io::ErrorKind::PermissionDenied.into()), ours);
        assert!(mark.log_missed && !mark.overwritten && mark.has_news(9), "to be asked again");
        mark.accept(21, OomKills { host: Some(6), worker: None });
        assert!(!mark.log_missed && mark.since(Some(9)) == OomKills { host: Some(0), worker: Some(0) });
    }

    #[test]
    fn kills_that_the_log_does_not_name_any_more_may_be_anyones() {
        let unknown = OomKill { uid: None, ..killed(8, 0) };
        for log in [vec![killed(9, 7)], vec![unknown, killed(9, 7)], Vec::new()] {
            let mut mark = OomRecord::default();
            mark.note_log(20, Ok((2, log.clone())), ours);
            assert!(mark.overwritten, "{log:?}");
            mark.note_log(20, Ok((3, [&log[..], &[killed(12, 0)]].concat())), ours);
            assert!(mark.overwritten, "it will not be known later either");
            mark.accept(21, OomKills { host: Some(3), worker: None });
            assert!(!mark.overwritten);
        }
    }

    #[test]
    fn kills_before_a_job_need_not_be_in_the_log_any_more() {
        let mut mark = OomRecord::default();
        mark.pass_over(5);
        assert!(!mark.has_news(5));
        mark.note_log(20, Ok((6, vec![killed(9, 7)])), ours);
        assert!(!mark.overwritten && mark.since(Some(6)).worker == Some(1), "{mark:?}");
    }

    #[test]
    fn a_record_is_kept_beside_the_workers_folders_and_written_only_for_kills() {
        let bench = Bench::without(&["cgroup"]);
        let roots = &bench.roots;
        begin(roots, false, 0).unwrap();
        assert_eq!(
            kills(roots).unwrap(),
            OomKills { host: Some(0), worker: Some(0) },
            "a new worker begins with what there is"
        );
        let file = path(roots).unwrap();
        assert!(!file.starts_with(roots.folder()), "cleaning empties that");
        let written = || fs::metadata(&file).unwrap().modified().unwrap();
        let first = written();
        begin(roots, false, 0).unwrap();
        accept(roots, 3, OomKills { host: Some(0), worker: None }).unwrap();
        assert_eq!(written(), first);
        // Half of what an answer takes away; the kernel's own count cannot be raised here.
        let mark = read(roots).unwrap();
        record::write_unsynced(&file, &OomRecord { jobs: BTreeMap::from([(7, 1)]), ..mark.clone() }).unwrap();
        accept(roots, 8, OomKills { host: Some(0), worker: Some(1) }).unwrap();
        assert_eq!(read(roots).unwrap(), OomRecord { run: 8, ..mark });
    }
}
