//! Measures how `share_by`, `make_way` and limits affect waits, and what they cost. Run it with `cargo bench -p
//! remuda-registry --bench sharing`.
//!
//! * `-- day` prints the waits in a simulated day under each setting, averaged over five seeds. `-- day FILE..` reads
//!   the jobs from files instead, one per line: arrival second, duration in seconds, team, comma-separated worker kinds
//!   and priority.
//! * `-- cost` prints the memory used by 100,000 waiters, and the CPU time of a grant with those waiters and a million
//!   workers.

use std::time::Duration;

use remuda_harness::day::{self, HOUR, MIN};
use remuda_harness::farm::{Farm, Job, among, spec};
use remuda_registry::limits::WAITERS_PER_POOL_MAX;
use remuda_registry::sharing::{Limit, Sharing};
use rustix::time::{ClockId, clock_gettime};

const TEAMS: [&str; 6] = ["web", "mobile", "data", "deploy", "solo", "bots"];

fn main() {
    // Skip the flags that Cargo adds.
    let args: Vec<_> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    if args.first().is_none_or(|arg| arg == "day") {
        let files: Vec<_> = args.iter().skip(1).map(|file| read(file)).collect();
        days(&if files.is_empty() { (1..=5).map(day::jobs).collect() } else { files });
    }
    if args.first().is_none_or(|arg| arg == "cost") {
        memory_of_lines();
        cost();
    }
}

fn read(file: &str) -> Vec<Job> {
    let job = |line: &str| {
        let [at, takes, team, kinds, priority] = line.split(' ').collect::<Vec<_>>().try_into().ok()?;
        let job = Job::of(team, at.parse().ok()?, takes.parse().ok()?).on(&kinds.split(',').collect::<Vec<_>>());
        Some(Job { priority: priority.parse().ok()?, ..job })
    };
    let text = std::fs::read_to_string(file).expect("the file can be read");
    text.lines().map(|line| job(line).unwrap_or_else(|| panic!("{file}: no job: {line}"))).collect()
}

fn by_team() -> Sharing {
    Sharing { share_by: Some("team".into()), ..Sharing::default() }
}

fn days(days: &[Vec<Job>]) {
    let nightly = among("team", &["nightly"]);
    let cap = vec![Limit { jobs: nightly.clone(), each: None, workers: 20 }];

    println!("Median / longest wait in minutes of the jobs that came from 8:00 to 19:00.\n");
    println!("| settings | {} | had: web, bots | free | again | night | told well: bots, others |", TEAMS.join(" | "));
    for (name, sharing) in [
        ("none", Sharing::default()),
        ("at most 20 nightlies", Sharing { limits: cap, ..Sharing::default() }),
        ("`share_by`", by_team()),
        ("`share_by`, `make_way`", Sharing { make_way: Some(nightly), ..by_team() }),
    ] {
        let farms: Vec<_> = days.iter().map(|jobs| simulate_day(&sharing, jobs)).collect();
        let mean = |of: &dyn Fn(&Farm) -> u64| farms.iter().map(of).sum::<u64>() as f64 / farms.len() as f64;
        let minutes = |seconds: f64| format!("{:.*}", usize::from(seconds < 595.0), seconds / 60.0);
        let waits = TEAMS.map(|team| {
            let median = mean(&|it| day::waits(it, team).0);
            let longest = mean(&|it| day::waits(it, team).1);
            format!("{} / {}", minutes(median), minutes(longest))
        });

        let had = |team| mean(&|it| it.shares(10 * HOUR + 15 * MIN, 11 * HOUR + 15 * MIN)[team]);
        let lost = |job: &Job| job.made_way.iter().zip(&job.starts).map(|(end, start)| end - start).sum::<u64>();
        let done = |job: &Job| job.starts.get(job.made_way.len()).map_or(24 * HOUR, |start| start + job.takes);
        let night = mean(&|it| it.jobs.iter().filter(|job| job.team() == "nightly").map(done).max().unwrap_or(0));
        let [free, again, night] =
            [mean(&|it| it.free), mean(&|it| it.jobs.iter().map(lost).sum()), night].map(|s| s / 3600.0);

        let told = [true, false].map(|flood| {
            let counts = |it: &Farm| {
                day::estimate_accuracy(it, |job| job.team() != "nightly" && (job.team() == "bots") == flood)
            };
            100.0 * mean(&|it| counts(it).1 as u64) / mean(&|it| counts(it).0 as u64)
        });

        let waits = waits.join(" | ");
        let had = format!("{:.0}, {:.0} %", had("web"), had("bots"));
        println!(
            "| {name} | {waits} | {had} | {free:.0} h | {again:.0} h | {night:.1} h | {:.0}, {:.0} % |",
            told[0], told[1]
        );
    }
}

fn simulate_day(sharing: &Sharing, jobs: &[Job]) -> Farm {
    let mut farm = Farm::new(spec(sharing.clone()), &day::WORKERS);
    farm.record_estimates = true;
    jobs.iter().for_each(|job| _ = farm.add(job.clone()));
    farm.run_until(24 * HOUR);
    farm
}

/// Prints the extra memory that `share_by` uses when a pool has the maximum number of waiters.
fn memory_of_lines() {
    // Keep every copy and measure only the third, so that it cannot reuse freed memory.
    let mut copies = Vec::new();
    let mut size = |farm: &Farm| {
        copies.extend([farm.state.clone(), farm.state.clone()]);
        let before = memory();
        copies.push(farm.state.clone());
        memory() - before
    };
    for teams in [1_000, WAITERS_PER_POOL_MAX] {
        let mut farm = Farm::new(spec(Sharing::default()), &[("std", 1)]);
        for number in 0..=WAITERS_PER_POOL_MAX {
            farm.add(Job::of(&format!("team-{}", number % teams), 0, if number == 0 { 5 } else { HOUR }));
        }
        farm.run_until(12);
        drop(farm.state.take_changes());
        let without = size(&farm);
        farm.set(spec(Sharing { make_way: Some(among("team", &["nightly"])), ..by_team() }));
        // The first grant sorts the lines.
        farm.run_until(30);
        drop(farm.state.take_changes());
        println!("100,000 waiters of {teams} teams: {} MB more in a shared pool", (size(&farm) - without) / 1_000);
    }
}

/// Prints the CPU time of grants under each setting, in a full pool of 1,000 hosts with 1,000 workers each.
fn cost() {
    let hosts: Vec<_> = (0..1_000).map(|host| format!("h{host}")).collect();
    let kinds: Vec<_> = hosts.iter().map(|host| (host.as_str(), 1_000)).collect();
    let long = |sharing| {
        let mut spec = spec(sharing);
        spec.lease.ttl = remuda_registry::Millis::hours(24);
        spec
    };
    let mut pool = cost::Pool::full(Farm::new(long(Sharing::default()), &kinds));

    let each = Limit { jobs: Default::default(), each: Some("team".into()), workers: 100_000 };
    let full = Limit { jobs: among("db", &["yes"]), each: None, workers: 5 };
    println!("\n| settings | changing to them | acquire, return and receipt | receipt with its grant |");
    for (name, sharing) in [
        ("none", Sharing::default()),
        ("`share_by`", by_team()),
        ("and a limit for each team", Sharing { limits: vec![each], ..by_team() }),
        (
            "`share_by`, and a full limit that holds back a job of each team",
            Sharing { limits: vec![full], ..by_team() },
        ),
        ("none", Sharing::default()),
    ] {
        let began = cpu_time();
        pool.farm.set(long(sharing));
        let change = cpu_time() - began;
        let (cycle, grant) = pool.measure();
        println!("| {name} | {change:.2?} | {cycle} | {grant} |");
    }

    println!("a receipt for whose worker nobody waits: {}", pool.receipts_alone());
}

mod cost {
    use remuda_harness::receipt;
    use remuda_harness::rng::Rng;
    use remuda_registry::lease::JobOutcome;
    use remuda_registry::limits::{WAIT_MAX, WAITERS_PER_POOL_MAX};
    use remuda_registry::{Command, Frame, Outcome, Request, Revision, SecretHash, WorkerId, apply};

    use super::{Farm, Job, cpu_time};

    const TEAMS: u64 = 1_000;
    /// The number of samples, whose median is reported.
    const SAMPLES: usize = 21;
    const CYCLES: u32 = 500;

    pub(super) struct Pool {
        pub(super) farm: Farm,
        workers: Vec<WorkerId>,
        rng: Rng,
    }

    impl Pool {
        /// Leases every worker and fills the queue. Each team's first waiting job uses the database.
        pub(super) fn full(farm: Farm) -> Self {
            let workers: Vec<_> = farm.state.workers().map(|worker| worker.id.clone()).collect();
            let mut pool = Self { farm, workers, rng: Rng::new(1) };
            for team in 0..TEAMS {
                pool.farm.jobs.push(Job::of(&format!("team-{team}"), 0, 0));
            }
            pool.farm.jobs.extend(pool.farm.jobs.clone().into_iter().map(|job| job.with("db", "yes")));
            // Acquire workers by name, since an acquire for any worker would inspect every host.
            for (number, worker) in pool.workers.clone().into_iter().enumerate() {
                let job = pool.rng.index(TEAMS as usize);
                pool.acquire(if number < 5 { TEAMS as usize + job } else { job }, Some(worker));
            }
            for number in 0..WAITERS_PER_POOL_MAX - 1 {
                let job = if number < TEAMS { TEAMS + number } else { pool.rng.below(TEAMS) };
                pool.acquire(job as usize, None);
            }
            pool
        }

        fn acquire(&mut self, job: usize, worker: Option<WorkerId>) {
            self.farm.jobs[job].name = worker.map(|worker| worker.name);
            self.apply(self.farm.acquire(job, WAIT_MAX));
        }

        fn apply(&mut self, command: Command) -> (Outcome, std::time::Duration) {
            let state = &mut self.farm.state;
            if state.changes_count() > 100_000 {
                drop(state.take_changes());
            }
            let stamp = state.log_time();
            let requests = vec![Request::unmarked(command)];
            let frame = Frame { term: 1, stamp, wall_ms: stamp.0, gap: false, requests };
            let revision = state.revision();
            let began = cpu_time();
            let mut applied = apply(state, Revision(revision.0 + 1), 1, &frame);
            let took = cpu_time() - began;
            (applied.results.remove(0).expect("the command is accepted"), took)
        }

        /// Measures a whole cycle, and the entry that accepts the receipt and grants the worker. Returns each as
        /// median, minimum and maximum in microseconds.
        pub(super) fn measure(&mut self) -> (String, String) {
            let parts: Vec<_> = (0..SAMPLES).map(|_| (0..CYCLES).map(|_| self.cycle()).fold((0.0, 0.0), add)).collect();
            let spread = |mut parts: Vec<f64>| {
                parts.sort_by(f64::total_cmp);
                let [median, min, max] = [SAMPLES / 2, 0, SAMPLES - 1].map(|at| parts[at] * 1e6 / f64::from(CYCLES));
                format!("{median:.1} µs ({min:.1} to {max:.1})")
            };
            (spread(parts.iter().map(|part| part.0).collect()), spread(parts.iter().map(|part| part.1).collect()))
        }

        /// Measures the entry that accepts a receipt after all waiters have been dropped.
        pub(super) fn receipts_alone(&mut self) -> String {
            for waiter in self.farm.state.waiters().map(|waiter| waiter.id).collect::<Vec<_>>() {
                self.apply(Command::DropWaiter { waiter });
            }
            self.measure().1
        }

        fn cycle(&mut self) -> (f64, f64) {
            // Skip the first five workers, whose jobs fill the limit.
            let worker = self.workers[5 + self.rng.index(self.workers.len() - 5)].clone();
            let row = self.farm.state.worker(&worker).unwrap();
            let lease = row.lease().unwrap();
            let session = row.session.unwrap();
            let job = lease.job.clone();
            let epoch = lease.epoch;
            let secret = SecretHash([7; 32]);
            let outcome = JobOutcome::Success;
            let command = Command::BeginReturn { worker: worker.clone(), job, epoch, secret, outcome, exit_code: None };
            let (Outcome::ReturnBegun { return_id: run, .. }, returned) = self.apply(command) else { unreachable!() };
            let pool = self.farm.state.pool(&worker.pool).expect("every worker has a pool");
            let receipt = receipt::clean(&pool.spec.plan, pool.generation).into();
            let (_, granted) = self.apply(Command::CompleteCleaning { worker, run, session, receipt });
            let job = self.rng.index(TEAMS as usize);
            self.farm.jobs[job].name = None;
            let (_, queued) = self.apply(self.farm.acquire(job, WAIT_MAX));
            ((returned + granted + queued).as_secs_f64(), granted.as_secs_f64())
        }
    }

    fn add(sum: (f64, f64), more: (f64, f64)) -> (f64, f64) {
        (sum.0 + more.0, sum.1 + more.1)
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("the CPU time is not negative")
}

/// Returns the anonymous resident memory of this process, in kB.
fn memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("the file in /proc can be read and parsed");
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .expect("the file in /proc can be read and parsed");
    line.trim().trim_end_matches(" kB").parse().unwrap()
}
