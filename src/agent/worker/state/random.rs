//! A randomized test of the state machine with late, duplicated, reordered and stale messages, and with agent crashes.
//!
//! The test generates a random registry log in which tokens increase and each revision shows the worker as Cleaning,
//! Busy or idle. The agent receives arbitrary entries from that log. The checker observes only the machine's actions
//! and shares none of its logic.

use super::*;

/// An xorshift64* generator, which gives the same sequence for a seed on every platform.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let drawn = self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33;
        usize::try_from(drawn).expect("a 31-bit number fits in a usize") % bound
    }
}

/// Checks safety properties of the state machine's actions across agent restarts, and counts them.
#[derive(Default)]
struct Checker {
    running: Option<u64>,
    newest_started: u64,
    newest_admitted: u64,
    starts: usize,
    admissions: usize,
    cancels: usize,
    crashes: usize,
    stale: usize,
}

impl Checker {
    fn observe(&mut self, actions: &[Action], disk: &mut Facts) {
        for action in actions {
            match action {
                Action::Persist(facts) => {
                    assert!(facts.seen >= disk.seen && facts.finished >= disk.finished, "facts only grow");
                    *disk = facts.clone();
                }
                Action::Start(cleaning_run) => {
                    assert_eq!(self.running, None, "two runs at once");
                    assert!(cleaning_run.run > self.newest_started, "a run was started twice, or after a newer one");
                    assert!(cleaning_run.run > self.newest_admitted, "a Busy worker was cleaned");
                    assert!(disk.seen >= cleaning_run.run, "started before it was synced");
                    (self.running, self.newest_started) = (Some(cleaning_run.run), cleaning_run.run);
                    self.starts += 1;
                }
                Action::Cancel { run } => {
                    assert_eq!(self.running, Some(*run), "only what runs is cancelled");
                    self.cancels += 1;
                }
                Action::OpenLease(lease) => {
                    assert_eq!(self.running, None, "a lease was opened over a run");
                    assert!(lease.epoch > self.newest_started, "a lease older than a run was opened");
                }
                Action::Job { epoch, verdict: JobVerdict::Admitted } => {
                    assert_eq!(self.running, None, "a job was admitted over a run");
                    assert!(*epoch > self.newest_started && *epoch > self.newest_admitted, "admitted twice, or late");
                    assert!(disk.job.as_ref().is_some_and(|job| job.epoch == *epoch), "admitted before it was synced");
                    self.newest_admitted = *epoch;
                    self.admissions += 1;
                }
                Action::Job { verdict: JobVerdict::Stale { .. }, .. } => self.stale += 1,
                Action::SetTimer(_)
                | Action::Queue { .. }
                | Action::Dequeue { .. }
                | Action::Report { .. }
                | Action::DropReport { .. }
                | Action::CloseLease { .. }
                | Action::Job { .. } => {}
            }
        }
    }
}

/// Generates the next assignment in the registry's log. Its fencing token never decreases.
fn next_assignment(random: &mut Random, token: &mut u64) -> Assignment {
    let kind = match random.below(4) {
        0 => AssignmentKind::Idle,
        1 => {
            *token += 1;
            AssignmentKind::Serve(AssignedLease {
                isolation: Default::default(),
                epoch: *token,
                job_id: String::new(),
                secret_sha256: Vec::new(),
                stop_grace: 0,
                folders: Vec::new(),
                cache: String::new(),
                root: None,
                interrupted: random.below(8) == 0,
            })
        }
        _ => {
            *token += 1;
            AssignmentKind::Clean(CleaningRun {
                run: *token,
                attempt: 1,
                cause: String::new(),
                begin_after: random.below(3) as u64 * 10,
                plan: Arc::default(),
                epoch: 0,
                job_id: String::new(),
                reported: RunPhase::Unreported,
            })
        }
    };
    Assignment { token: *token, kind }
}

fn run_history(seed: u64, checker: &mut Checker) {
    let mut random = Random(seed * 2 + 1);
    let mut token = 0;
    let mut session = 1;
    let mut now = 0;
    let mut log: Vec<(u64, Assignment)> = Vec::new();
    let mut disk = Facts::default();
    let mut machine = WorkerStateMachine::new(disk.clone());
    *checker = Checker { running: None, newest_started: 0, newest_admitted: 0, ..std::mem::take(checker) };

    for _ in 0..400 {
        now += 5;
        let input = match random.below(16) {
            0..4 => {
                log.push((session, next_assignment(&mut random, &mut token)));
                continue;
            }
            // Usually deliver the newest entry, but sometimes an older one, as a lagging replica or an ended session's
            // stream would.
            4..9 if !log.is_empty() => {
                let at = if random.below(3) == 0 { random.below(log.len()) } else { log.len() - 1 };
                let (from_session, assignment) = log[at].clone();
                let from_session = if random.below(4) == 0 { from_session } else { session };
                Input::Assigned { session: from_session, revision: at as u64, assignment }
            }
            9 => {
                session += 1;
                Input::SessionOpened { session, revision: log.len() as u64 }
            }
            10 | 11 => Input::SlotGranted { run: random.below(token as usize + 1) as u64 },
            12 => match checker.running.take() {
                Some(run) => Input::RunEnded { run, receipt: (random.below(4) > 0).then(Arc::default) },
                None => Input::TimerFired,
            },
            13 => Input::ReportAnswered { run: random.below(token as usize + 1) as u64 },
            14 => Input::JobRequested {
                epoch: (token + 1).saturating_sub(random.below(4) as u64),
                boot_id: String::new(),
                digest: String::new(),
            },
            _ if random.below(6) == 0 => {
                // The agent crashes along with its run. The next process knows only what was synced.
                (checker.running, checker.crashes) = (None, checker.crashes + 1);
                machine = WorkerStateMachine::new(disk.clone());
                session += 1;
                Input::SessionOpened { session, revision: log.len() as u64 }
            }
            // Grant a slot to the queued run, if there is one.
            _ => match machine.progress() {
                Some((run, RunPhase::Queued)) => Input::SlotGranted { run },
                _ => Input::TimerFired,
            },
        };

        let actions = machine.step(now, input);
        checker.observe(&actions, &mut disk);
    }
}

#[test]
fn no_history_cleans_a_busy_worker_or_runs_two_things_at_once() {
    let mut checker = Checker::default();
    for seed in 1..=2_000 {
        run_history(seed, &mut checker);
    }
    // Make sure that the random histories cover all interesting cases.
    for (what, count) in [
        ("starts", checker.starts),
        ("admissions", checker.admissions),
        ("cancels", checker.cancels),
        ("crashes", checker.crashes),
        ("stale askers", checker.stale),
    ] {
        assert!(count > 500, "only {count} {what}");
    }
}
