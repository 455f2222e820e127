//! Tests shared pools, with scenarios for `share_by`, `make_way` and limits, and a busy pool under random faults.
//!
//! A scenario that cites an issue reproduces a problem that users of that project reported.

mod random;

use remuda_harness::day::{self, HOUR, MIN};
use remuda_harness::farm::{Farm, Job, among, pool, spec};
use remuda_registry::command::Operation;
use remuda_registry::job::LiveJob;
use remuda_registry::needs::NeedKind;
use remuda_registry::selector::Selector;
use remuda_registry::sharing::{Limit, Sharing};
use remuda_registry::{Command, Millis, Refusal, WorkerId};

fn by_team() -> Sharing {
    Sharing { share_by: Some("team".into()), ..Sharing::default() }
}

fn nightlies_make_way() -> Sharing {
    Sharing { make_way: Some(among("team", &["nightly"])), ..Sharing::default() }
}

/// Returns sharing settings that limit each value of the label `group` to `workers`.
fn limited(workers: u32) -> Sharing {
    Sharing {
        limits: vec![Limit { jobs: Selector::default(), each: Some("group".into()), workers }],
        ..Sharing::default()
    }
}

/// Creates a simulated pool that checks every invariant after each entry that emits events.
fn farm(sharing: Sharing, kinds: &[(&str, u64)]) -> Farm {
    let mut farm = Farm::new(spec(sharing), kinds);
    farm.watch = Box::new(|state, events| assert_eq!(if events.is_empty() { Ok(()) } else { state.check() }, Ok(())));
    farm
}

fn add(farm: &mut Farm, count: usize, job: &Job) -> Vec<usize> {
    (0..count).map(|_| farm.add(job.clone())).collect()
}

fn started(farm: &Farm, jobs: &[usize]) -> usize {
    jobs.iter().filter(|job| !farm.jobs[**job].starts.is_empty()).count()
}

fn stopped(farm: &Farm) -> Vec<usize> {
    (0..farm.jobs.len()).flat_map(|job| farm.jobs[job].made_way.iter().map(move |_| job)).collect()
}

fn operate(farm: &mut Farm, worker: &str, operation: Operation) {
    let worker = WorkerId::new(pool(), worker);
    let actor = "operator".into();
    let reason = "because".into();
    farm.ok(Command::Operate { worker, operation, actor, reason, etag: None });
}

fn lose_host(farm: &mut Farm, kind: &str) {
    let session = farm.state.agent(&kind.into()).and_then(|agent| agent.session).unwrap();
    farm.ok(Command::EndSession { session });
}

#[test]
fn simulated_day_has_short_waits_and_accurate_estimates() {
    let mut farm = Farm::new(spec(Sharing { share_by: Some("team".into()), ..nightlies_make_way() }), &day::WORKERS);
    day::jobs(1).into_iter().filter(|job| job.at < 12 * HOUR).for_each(|job| _ = farm.add(job));
    farm.run_until(8 * HOUR);
    farm.record_estimates = true;
    farm.run_until(10 * HOUR);
    // Skip estimates for the flood. They are slow to compute, and later jobs overtake the flood anyway.
    farm.record_estimates = false;
    farm.run_until(10 * HOUR + MIN);
    farm.record_estimates = true;
    farm.run_until(13 * HOUR);
    let (web, _) = day::waits(&farm, "web");
    let (_, solo) = day::waits(&farm, "solo");
    assert!(web < 15 * MIN && solo < 2 * MIN, "web's median is {web} s, the longest of one person {solo} s");
    let (all, well) =
        day::estimate_accuracy(&farm, |job| job.at > 8 * HOUR && !["bots", "nightly"].contains(&job.team()));
    assert!(
        all > 300 && well * 10 >= all * 9,
        "only {well} of {all} estimates were within a factor of two of the real wait"
    );
}

#[test]
fn team_with_fewer_workers_goes_first_until_equal() {
    let mut farm = farm(by_team(), &[("std", 10)]);
    (0..30).for_each(|number| _ = farm.add(Job::of("web", 0, if number < 10 { 100 + 10 * number } else { HOUR })));
    let mobile = add(&mut farm, 8, &Job::of("mobile", 20, HOUR));
    farm.run_until(30);
    let [(_, web), (_, last)] = farm.standings(&[10, mobile[7]]).try_into().unwrap();
    let summarize = |standing: &remuda_registry::queue::Standing| {
        let team = standing.team.as_ref().expect("the pool has teams");
        (standing.ahead, team.own.has, team.others.iter().map(|rival| (rival.has, rival.jobs)).collect::<Vec<_>>())
    };
    assert_eq!([summarize(&web), summarize(&last)], [(8, 10, vec![(0, 8)]), (7, 0, vec![])]);
    farm.run_until(300);
    assert_eq!(started(&farm, &mobile), 5);
    assert!(mobile[..4].iter().all(|job| farm.jobs[*job].starts[0] < farm.jobs[10].starts[0]));
}

#[test]
fn one_team_is_served_as_without_share_by() {
    let starts = |sharing| {
        let mut farm = farm(sharing, &[("std", 3)]);
        let mut rng = remuda_harness::rng::Rng::new(1);
        for _ in 0..60 {
            let priority = u32::try_from(rng.below(4)).expect("the number fits in the target type");
            farm.add(Job { priority, ..Job::of("web", rng.below(200), 10 + rng.below(30)) });
        }
        farm.run_until(900);
        farm.jobs.iter().map(|job| job.starts[0]).collect::<Vec<_>>()
    };
    assert_eq!(starts(by_team()), starts(Sharing::default()));
}

#[test]
fn teams_share_the_time_of_one_board_not_the_number_of_jobs() {
    let mut farm = farm(by_team(), &[("board", 1)]);
    add(&mut farm, 10, &Job::of("soak", 0, 450));
    add(&mut farm, 50, &Job::of("kernel", 20, 50));
    farm.run_until(HOUR);
    let shares = farm.shares(10, HOUR);
    assert!((42..=58).contains(&shares["soak"]) && (42..=58).contains(&shares["kernel"]), "{shares:?}");
}

#[test]
fn a_team_gains_nothing_by_asking_for_each_worker_by_its_label() {
    let kinds = [("p0", 1), ("p1", 1), ("p2", 1), ("p3", 1)];
    let mut farm = farm(by_team(), &kinds);
    (0..60).for_each(|number| _ = farm.add(Job::of("pinned", 0, 40 + number % 7).on(&[kinds[number as usize % 4].0])));
    (0..60).for_each(|number| _ = farm.add(Job::of("any", 0, 40 + number % 5)));
    farm.run_until(900);
    let shares = farm.shares(60, 900);
    assert!(shares["pinned"].abs_diff(shares["any"]) <= 5, "{shares:?}");
}

#[test]
fn a_job_for_a_rare_worker_does_not_starve_behind_its_own_team() {
    let mut farm = farm(by_team(), &[("std", 2), ("gpu", 1)]);
    (0..60).for_each(|number| _ = farm.add(Job::of("web", 0, 60 + number)));
    let rare = farm.add(Job::of("web", 20, 10).on(&["gpu"]));
    farm.run_until(300);
    assert_eq!(started(&farm, &[rare]), 1);
}

/// Reproduces the starvation reported in digitaldrywood/detent#2165.
#[test]
fn a_team_that_always_has_urgent_jobs_starves_no_other() {
    let mut farm = farm(by_team(), &[("std", 1)]);
    (0..40).for_each(|number| _ = farm.add(Job { priority: 1_000, ..Job::of("merge", number * 20, 30) }));
    let other = farm.add(Job::of("todo", 100, 30));
    farm.run_until(200);
    assert_eq!(started(&farm, &[other]), 1);
}

#[test]
fn waiter_overdue_past_lease_max_goes_first() {
    let mut spec = spec(by_team());
    spec.lease.max = Millis::secs(100);
    let mut farm = farm(by_team(), &[("std", 2)]);
    farm.add(Job::of("big", 0, HOUR));
    farm.run_until(11);
    farm.set(spec);
    // Each new team holds no worker, and its job arrives before the previous one has ended.
    (0..40).for_each(|number| _ = farm.add(Job::of(&format!("new-{number}"), 12 + 20 * number, 20)));
    let late = farm.add(Job::of("big", 20, 20));
    farm.run_until(200);
    assert!(farm.jobs[late].waited().is_some_and(|waited| (100..130).contains(&waited)), "{:?}", farm.jobs[late]);
}

/// Reproduces the problem reported in hail-is/hail#9464.
#[test]
fn a_job_that_wants_more_than_its_share_gets_it() {
    let mut farm = farm(by_team(), &[("std", 6)]);
    (0..90).for_each(|number| _ = farm.add(Job::of(["a", "b", "c"][number as usize % 3], 0, 40 + number % 9)));
    let wide = farm.add(Job { count: 5, ..Job::of("wide", 30, 20) });
    farm.run_until(100);
    assert_eq!(started(&farm, &[wide]), 1);
}

#[test]
fn usage_history_survives_share_by_unless_the_label_changes() {
    let mut farm = farm(Sharing::default(), &[("std", 3)]);
    add(&mut farm, 3, &Job::of("web", 0, 60));
    add(&mut farm, 3, &Job::of("web", 0, HOUR));
    let last = farm.add(Job::of("web", 0, HOUR));
    farm.run_until(100);
    for (label, expected) in [("team", Some(Millis::secs(20))), ("repository", None)] {
        farm.set(spec(Sharing { share_by: Some(label.into()), ..Sharing::default() }));
        assert_eq!(farm.standings(&[last])[0].1.expected, expected);
    }
}

#[test]
fn enabling_share_by_counts_existing_leases_and_waiters() {
    let mut farm = farm(Sharing::default(), &[("std", 3)]);
    (0..9).for_each(|number| _ = farm.add(Job::of("web", 0, 100 + 100 * number)));
    let solo = farm.add(Job::of("solo", 20, 10));
    farm.run_until(50);
    farm.set(spec(by_team()));
    farm.run_until(120);
    assert_eq!((started(&farm, &[solo]), started(&farm, &[3])), (1, 0));
}

/// Reproduces the problem reported in timgit/pg-boss#756 and agenda/agenda#304.
#[test]
fn jobs_held_by_a_limit_do_not_block_others() {
    let mut farm = farm(limited(2), &[("std", 3)]);
    let held = add(&mut farm, 6, &Job::of("web", 0, HOUR).with("group", "a"));
    let others = add(&mut farm, 2, &Job::of("web", 20, 10).with("group", "b"));
    farm.run_until(40);
    assert_eq!((started(&farm, &held), started(&farm, &others)), (2, 2));
    let [(_, standing)] = farm.standings(&held[2..3]).try_into().expect("the request is queued");
    let limit = standing.held_back_by.expect("a limit holds the job back");
    assert_eq!((limit.to_string(), standing.expected), ("at most 2 workers for group=a".to_owned(), None));
    let verdict = farm.state.pool_verdict(&pool(), farm.state.log_time() + Millis::hours(1)).expect("the pool exists");
    assert!(!verdict.has(NeedKind::PoolTooSmall));
    let refused = farm.run(farm.acquire(held[5], Millis(0)));
    assert!(matches!(refused, Err(Refusal::LimitReached { .. })), "{refused:?}");
}

/// Reproduces the problems reported in PrefectHQ/prefect#23183 and #8566, rails/solid_queue#546 and
/// kestra-io/kestra#16579.
#[test]
fn any_lease_end_frees_limit_capacity_for_one_job() {
    let mut farm = farm(limited(1), &[("a", 1), ("b", 3)]);
    let first = farm.add(Job::of("web", 0, HOUR).on(&["a"]));
    let next = add(&mut farm, 4, &Job::of("web", 12, HOUR).on(&["b"]));
    farm.run_until(20);
    let stop = |farm: &Farm| {
        let worker = farm.state.workers().find(|worker| worker.lease().is_some()).unwrap();
        let job = LiveJob::Running(worker.id.clone(), worker.token);
        Command::StopJob { job, actor: "bob".into(), reason: "".into() }
    };

    lose_host(&mut farm, "a");
    assert_eq!((started(&farm, &[first]), started(&farm, &next)), (1, 0), "its job may still run");

    operate(
        &mut farm,
        "a-0",
        Operation::Drain { within: Millis(0), then: remuda_registry::worker::TargetState::Ready },
    );
    farm.run_until(21);
    assert_eq!(started(&farm, &next), 1);

    let twice = stop(&farm);
    farm.ok(twice.clone());
    assert_eq!(started(&farm, &next), 1, "the stopped job may still run");
    farm.run(twice).expect_err("it has ended");
    farm.run_until(40);
    assert_eq!(started(&farm, &next), 2);

    farm.set(spec(Sharing::default()));
    assert_eq!(started(&farm, &next), 4, "all jobs must start once the limit is removed");
}

#[test]
fn lowered_limit_stops_no_job_and_reserves_for_multi_acquire() {
    let mut farm = farm(limited(4), &[("std", 8)]);
    (0..4).for_each(|number| _ = farm.add(Job::of("web", 0, 50 + 20 * number)));
    let wide = farm.add(Job { count: 3, ..Job::of("web", 15, 50) });
    let later = add(&mut farm, 5, &Job::of("web", 16, 50));
    farm.run_until(20);
    farm.set(spec(limited(3)));
    farm.run_until(130);
    assert_eq!((farm.jobs[wide].starts.clone(), started(&farm, &later)), (vec![121], 0));
    let too_many = farm.add(Job { count: 4, ..Job::of("web", HOUR, 50) });
    let refused = farm.run(farm.acquire(too_many, Millis::mins(1))).expect_err("it could never begin");
    assert!(refused.to_string().contains("at most 3 workers for jobs without group"), "{refused}");
}

#[test]
fn only_the_newest_preemptible_job_is_preempted() {
    let mut farm = farm(nightlies_make_way(), &[("std", 3)]);
    (0..2).for_each(|number| _ = farm.add(Job::of("nightly", 11 + number, HOUR)));
    farm.add(Job::of("web", 15, HOUR));
    farm.add(Job::of("nightly", 16, HOUR));
    let urgent = farm.add(Job::of("deploy", 100, 50));
    farm.run_until(101);
    let [(_, standing)] = farm.standings(&[urgent]).try_into().expect("the request is queued");
    assert!(standing.gets_way && standing.ahead == 0 && standing.expected == Some(Millis::secs(59)), "{standing:?}");
    farm.run_until(300);
    assert_eq!(stopped(&farm), [1]);
    assert!(farm.jobs[urgent].waited().is_some_and(|waited| (50..=64).contains(&waited)), "{:?}", farm.jobs[urgent]);
    assert_eq!(farm.state.usage(&pool()).map(|(_, usage)| usage.made_way).sum::<u64>(), 1);
}

/// Reproduces the problem reported in kubernetes-sigs/kueue#13662.
#[test]
fn preempted_jobs_do_not_reclaim_workers_from_multi_acquire() {
    let mut farm = farm(nightlies_make_way(), &[("std", 3)]);
    (0..3).for_each(|number| _ = farm.add(Job::of("nightly", 11 + 3 * number, HOUR)));
    let wide = farm.add(Job { count: 2, ..Job::of("web", 50, HOUR) });
    farm.run_until(600);
    assert_eq!((stopped(&farm), started(&farm, &[wide])), (vec![1, 2], 1));
}

/// Reproduces the problem reported in kubernetes-sigs/kueue#13797.
#[test]
fn next_job_is_preempted_if_the_first_ones_host_is_lost() {
    let mut farm = farm(nightlies_make_way(), &[("a", 1), ("b", 1)]);
    farm.add(Job::of("nightly", 11, HOUR).on(&["a"]));
    farm.add(Job::of("nightly", 12, HOUR).on(&["b"]));
    let urgent = farm.add(Job::of("web", 20, HOUR));
    farm.run_until(55);
    lose_host(&mut farm, "b");
    farm.run_until(95);
    assert_eq!(started(&farm, &[urgent]), 1);
}

/// Reproduces the problem reported in kubernetes-sigs/kueue#1866.
#[test]
fn waiter_that_cannot_preempt_does_not_block_later_preemption() {
    let mut farm = farm(nightlies_make_way(), &[("std", 1), ("gpu", 1)]);
    farm.add(Job::of("data", 0, HOUR).on(&["gpu"]));
    farm.add(Job::of("nightly", 0, HOUR).on(&["std"]));
    farm.add(Job::of("data", 15, HOUR).on(&["gpu"]));
    farm.add(Job { count: 3, ..Job::of("data", 15, HOUR) });
    farm.run_until(100);
    assert_eq!(stopped(&farm), [], "preemption would help neither job");
    let later = farm.add(Job::of("web", 100, HOUR));
    farm.run_until(170);
    assert_eq!(started(&farm, &[later]), 1);
}

#[test]
fn no_more_jobs_are_stopped_than_a_limit_has_room_for() {
    let limits = vec![Limit { jobs: among("team", &["web"]), each: None, workers: 2 }];
    let mut farm = farm(Sharing { limits, ..nightlies_make_way() }, &[("std", 8)]);
    add(&mut farm, 8, &Job::of("nightly", 0, HOUR));
    let web = add(&mut farm, 6, &Job::of("web", 20, HOUR));
    farm.run_until(300);
    assert_eq!((stopped(&farm).len(), started(&farm, &web)), (2, 2));
}

#[test]
fn multi_worker_job_is_preempted_as_a_whole() {
    let mut farm = farm(nightlies_make_way(), &[("std", 6)]);
    (0..2).for_each(|number| _ = farm.add(Job { count: 3, ..Job::of("nightly", 11 + number, HOUR) }));
    let web = add(&mut farm, 3, &Job::of("web", 20, HOUR));
    farm.run_until(300);
    assert_eq!((stopped(&farm), started(&farm, &web)), (vec![1], 3));
}

#[test]
fn uncordon_does_not_cancel_a_preemption() {
    let mut farm = farm(nightlies_make_way(), &[("std", 1)]);
    farm.add(Job::of("nightly", 0, HOUR));
    let urgent = farm.add(Job::of("web", 20, HOUR));
    farm.run_until(55);
    operate(&mut farm, "std-0", Operation::Uncordon);
    farm.run_until(85);
    assert_eq!(started(&farm, &[urgent]), 1);
}

#[test]
fn stats_report_missing_workers_and_idle_hosts() {
    let mut farm = farm(by_team(), &[("std", 2), ("arm", 1), ("gpu", 2), ("old", 1)]);
    add(&mut farm, 3, &Job::of("web", 0, 10 * MIN).on(&["std", "gpu"]));
    farm.run_until(11 * MIN);
    add(&mut farm, 12, &Job::of("web", 0, 10 * MIN).on(&["std"]));
    add(&mut farm, 6, &Job::of("web", 0, 10 * MIN).on(&["arm"]));
    farm.run_until(12 * MIN);
    let outlook = farm.state.queue_snapshot(&pool()).outlook();
    let queue = farm.queue();
    let short: Vec<_> = outlook.short(&queue).iter().map(|(selector, workers)| (selector.typed(), *workers)).collect();
    assert_eq!(short, [("kind=arm".to_owned(), 3), ("kind=std".to_owned(), 6)]);
    let id = pool();
    let mut search = remuda_registry::capacity::IdleHostSearch::new(&id, &outlook);
    while search.step(&farm.state) {}
    let idle: Vec<_> = search.finish().iter().map(|it| (it.host.to_string(), it.workers)).collect();
    assert_eq!(idle, [("old".to_owned(), 1), ("gpu".to_owned(), 2)]);
    let mut teams = farm.state.teams_of(&pool());
    outlook.count_waiting(&queue, &mut teams);
    let web = &teams["web"];
    assert_eq!((web.has, web.waiting, web.had.leases, web.had.worker_time), (3, 15, 3, Millis::mins(30)));
}

#[test]
fn usage_of_teams_beyond_the_limit_is_merged() {
    let mut farm = Farm::new(spec(by_team()), &[("std", 100)]);
    let teams = remuda_registry::limits::TEAMS_PER_POOL_MAX as u64 + 50;
    (0..teams).for_each(|number| _ = farm.add(Job::of(&format!("team-{number}"), 0, 1)));
    farm.run_until(200);
    assert_eq!(farm.state.check(), Ok(()));
    assert_eq!(farm.state.usage(&pool()).map(|(_, usage)| usage.leases).sum::<u64>(), teams);
}
