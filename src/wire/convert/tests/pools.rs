//! Tests for converting pool settings, updating them with a field mask and building cleaning plans from them.

use super::*;

fn spec() -> v1::PoolSpec {
    v1::PoolSpec {
        description: "runners".into(),
        choice: v1::Choice::LeastUsed.into(),
        lease: Some(v1::LeaseSettings {
            ttl: seconds(20),
            max: seconds(3_600),
            stop_grace: seconds(2),
            unique_job_ids: false,
        }),
        cleaning: Some(v1::CleaningSettings {
            timeout: seconds(40),
            attempts: 4,
            steps: vec![
                v1::Step {
                    name: "stop".into(),
                    kind: v1::step::Kind::Stop.into(),
                    timeout: seconds(5),
                    ..Default::default()
                },
                v1::Step {
                    name: "wipe".into(),
                    kind: v1::step::Kind::Hook.into(),
                    timeout: seconds(5),
                    retries: 2,
                    command: vec!["/bin/wipe".into(), "a b".into(), "\"c\"".into()],
                    from_attempt: 2,
                    ..Default::default()
                },
            ],
            folders: vec!["/srv/scratch".into()],
            ..Default::default()
        }),
        health: Some(v1::HealthSettings {
            disk_free_bytes: Some(5),
            runnable_per_cpu_permille: Some(2_000),
            probes: vec![
                v1::Probe {
                    name: "web".into(),
                    action: Some(v1::probe::Action::Http(v1::HttpProbe {
                        host: "::1".into(),
                        port: 80,
                        path: "/health?x=1".into(),
                    })),
                    ..Default::default()
                },
                v1::Probe {
                    name: "port".into(),
                    action: Some(v1::probe::Action::Tcp(v1::TcpProbe { host: String::new(), port: 22 })),
                    ..Default::default()
                },
            ],
            ..Default::default()
        }),
        max_uses: 7,
        max_age: seconds(86_400),
        idle_check: seconds(300),
        priority_max: 3,
        maintenance: Some(v1::MaintenanceSettings {
            retries: Some(0),
            probation: Some(0),
            flaps: Some(0),
            flap_window: seconds(60),
            ..Default::default()
        }),
        breaker: Some(v1::BreakerSettings {
            share_permille: Some(0),
            workers: Some(9),
            window: seconds(10),
            suspend_probes: None,
        }),
        ..Default::default()
    }
}

#[test]
fn pool_settings_round_trip() {
    for given in [spec(), v1::PoolSpec::default()] {
        let made = create(given).unwrap();
        let shown = pool::pool_spec_to_proto(&made);
        assert_eq!(create(shown).unwrap(), as_exported(&made));
    }
}

#[test]
fn converts_pool_settings_to_registry_values() {
    let made = create(spec()).unwrap();
    assert_eq!(made.cleaning.stop_grace, Millis::secs(2));
    assert_eq!(made.cleaning.attempts, 4);
    assert_eq!(made.plan.steps[1].kind, StepKind::Hook);
    assert_eq!([0, 1].map(|at| made.plan.steps[at].from_attempt), [0, 2]);
    let maintenance = &made.maintenance;
    assert_eq!(
        (maintenance.retries, maintenance.probation, maintenance.flaps),
        (0, 0, 0),
        "an explicit zero must not be replaced by the default"
    );
    assert_eq!((made.breaker.share_permille, made.breaker.workers), (0, 9));
    assert_eq!((maintenance.flap_window, made.breaker.window), (Millis::mins(1), Millis::secs(10)));
    assert_eq!(made.plan.folders, ["/srv/scratch"]);
    assert_eq!(made.thresholds.disk_free_bytes_min, Some(5));
    assert_eq!(made.thresholds.inodes_free_permille_min, Some(20));
    assert_eq!(pool::pool_spec_to_proto(&made).cleaning.unwrap().steps[1].command[2], "\"c\"");
    let probes = pool::pool_spec_to_proto(&made).health.unwrap().probes;
    let expected = v1::HttpProbe { host: "::1".into(), port: 80, path: "/health?x=1".into() };
    assert_eq!(probes[0].action, Some(v1::probe::Action::Http(expected)));
}

/// Returns one probe of each kind, with every field set.
fn probes() -> Vec<v1::Probe> {
    use v1::probe::Action;
    let host = || "h".to_owned();
    let actions = [
        Action::Tcp(v1::TcpProbe { host: host(), port: 1 }),
        Action::Http(v1::HttpProbe { host: host(), port: 2, path: "/p".into() }),
        Action::Exec(v1::ExecProbe { command: vec!["fit".into()], plugin: true }),
        Action::Grpc(v1::GrpcProbe { host: host(), port: 3, service: "s".into() }),
    ];
    let probe = |(number, action)| v1::Probe {
        name: format!("p{number}"),
        action: Some(action),
        initial_delay: seconds(2),
        period: seconds(3),
        timeout: seconds(4),
        success_threshold: 5,
        failure_threshold: 6,
    };
    (0..).zip(actions).map(probe).collect::<Vec<_>>()
}

/// Sets every field to a non-default value, so that the test fails if either conversion drops one.
#[test]
fn round_trip_preserves_every_setting() {
    let hook =
        |program: &str| Some(v1::CleaningHook { command: vec![program.into()], timeout: seconds(3), retries: 1 });
    let rules = v1::BaselineRules {
        guarded: vec!["/etc/hosts".into()],
        allowed: vec!["timers".into()],
        growth_bytes: Some(1),
        growth_inodes: Some(2),
    };
    let given = v1::PoolSpec {
        description: "runners".into(),
        choice: v1::Choice::MostRecentlyUsed.into(),
        lease: Some(v1::LeaseSettings {
            ttl: seconds(21),
            max: seconds(22),
            stop_grace: seconds(23),
            unique_job_ids: false,
        }),
        cleaning: Some(v1::CleaningSettings {
            wait_for_processes: Some(true),
            start_within: seconds(31),
            queue_max: seconds(32),
            timeout: seconds(333),
            attempts: 4,
            backoff: seconds(5),
            backoff_max: seconds(36),
            steps: Vec::new(),
            folders: vec!["/srv/scratch".into()],
            hooks: Some(v1::CleaningHooks { pre_clean: hook("save"), clean: hook("prune"), post_clean: hook("warm") }),
            reset: Some(v1::CleaningReset {
                command: vec!["x".into()],
                webhook: None,
                timeout: seconds(7),
                retries: 2,
            }),
            baseline: Some(rules),
        }),
        health: Some(v1::HealthSettings { probes: probes(), ..Default::default() }),
        ready_max_age: seconds(41),
        idle_check: seconds(42),
        max_uses: 43,
        max_age: seconds(44),
        priority_max: 45,
        // A cache cannot be combined with disk growth limits, so it is tested separately below.
        cache_bytes: 0,
        root: None,
        share_by: "team".into(),
        make_way: "nightly=yes".into(),
        limits: vec![v1::Limit { jobs: "db,team!=web".into(), each: "repository".into(), workers: 46 }],
        maintenance: Some(v1::MaintenanceSettings {
            retry_after: seconds(51),
            retry_after_max: seconds(52),
            retries: Some(53),
            probation: Some(54),
            flaps: Some(5),
            flap_window: seconds(56),
        }),
        retention: Some(v1::RetentionSettings { lost: seconds(61), retired: seconds(62), hold_max_age: seconds(63) }),
        faults: Some(v1::FaultSettings {
            job_key: "key".into(),
            job_key_workers: Some(7),
            worker_jobs: Some(8),
            window: seconds(73),
            exit_codes: vec![v1::ExitCode { code: 74, declares: v1::Declaration::Broken.into() }],
            advisory_declarations: true,
        }),
        breaker: Some(v1::BreakerSettings {
            share_permille: Some(81),
            workers: Some(82),
            window: seconds(83),
            suspend_probes: Some(false),
        }),
        hosts: Some(v1::HostSettings {
            max: 91,
            min_idle: 92,
            idle_timeout: seconds(93),
            boot_timeout: seconds(94),
            max_wait: seconds(95),
            keep_results: seconds(96),
        }),
    };
    let mut shown = pool::pool_spec_to_proto(&pool_settings::create(&given).unwrap().spec);
    // The steps are derived from the other cleaning settings, and thresholds are tested separately.
    assert_eq!(std::mem::take(&mut shown.cleaning.as_mut().unwrap().steps).len(), 11);
    assert_eq!(shown.health.take().unwrap().probes, probes());
    assert_eq!(shown, v1::PoolSpec { health: None, ..given.clone() });

    let cache_bytes = 46 << 20;
    let shown = pool::pool_spec_to_proto(&create(v1::PoolSpec { cache_bytes, ..Default::default() }).unwrap());
    assert_eq!((shown.cache_bytes, shown.choice()), (cache_bytes, v1::Choice::Warm));
    assert_eq!(create(v1::PoolSpec { cache_bytes, ..given }).unwrap_err().0[0].field, "spec.cache_bytes");
}

#[test]
fn plan_includes_only_the_steps_for_the_current_attempt() {
    use remuda_registry::worker::Cause;
    let made = create(spec()).unwrap();
    let steps = |attempt, cause| made.plan.for_attempt(attempt, cause).steps.len();
    assert_eq!([steps(1, Cause::Returned), steps(2, Cause::Returned), steps(1, Cause::Retry)], [2, 3, 3]);
    let mut never = spec();
    never.cleaning.as_mut().unwrap().steps[0].from_attempt = 2;
    assert_eq!(invalid_fields(create(never)), ["spec.cleaning.steps"], "every run must stop the job");
}

#[test]
fn resume_probe_requires_pool_and_probe_names() {
    let good = v1::ResumeProbeRequest { pool: "pools/ci".into(), probe: "db".into(), ..Default::default() };
    let command = failure_policy::resume_probe_from_proto(&good);
    assert!(matches!(command, Ok(Command::ResumeProbe { probe, .. }) if &*probe == "db"));
    assert_eq!(
        invalid_fields(failure_policy::resume_probe_from_proto(&v1::ResumeProbeRequest::default())),
        ["pool", "probe"]
    );
}

#[test]
fn short_cleaning_timeout_scales_down_default_steps() {
    let cleaning = v1::CleaningSettings { timeout: seconds(6), ..Default::default() };
    let made = create(v1::PoolSpec { cleaning: Some(cleaning), ..Default::default() }).unwrap();
    assert!(made.plan.budget() < Millis::secs(6));
}

fn hook(program: &str) -> Option<v1::CleaningHook> {
    Some(v1::CleaningHook { command: vec![program.into()], ..Default::default() })
}

/// Creates pool settings with these cleaning settings and defaults for everything else.
/// Returns `spec` with the default of `cleaning.wait_for_processes` filled in, as in the settings that a pool exports.
pub(super) fn as_exported(spec: &PoolSpec) -> PoolSpec {
    let mut spec = spec.clone();
    spec.set_wait_for_processes(spec.wait_for_processes_setting().or(Some(true)));
    spec
}

fn create_with_cleaning(cleaning: v1::CleaningSettings) -> Result<PoolSpec, Violations> {
    create(v1::PoolSpec { cleaning: Some(cleaning), ..Default::default() })
}

fn step_names(made: &PoolSpec) -> Vec<&str> {
    made.plan.steps.iter().map(|step| &*step.name).collect()
}

#[test]
fn hooks_and_reset_are_inserted_into_the_default_plan() {
    let hooks = v1::CleaningHooks { pre_clean: hook("save"), clean: hook("prune"), post_clean: None };
    let webhook = Some(v1::Webhook { url: "http://vm/revert".into() });
    let baseline = Some(v1::BaselineRules { guarded: vec!["/etc/hosts".into()], ..Default::default() });
    let reset = Some(v1::CleaningReset { webhook, timeout: seconds(5), ..Default::default() });

    let made =
        create_with_cleaning(v1::CleaningSettings { hooks: Some(hooks.clone()), baseline, ..Default::default() })
            .unwrap();
    let expected = ["stop", "strays", "pre-clean", "mounts", "files", "temp", "ipc", "sockets", "clean", "baseline"];
    assert_eq!(step_names(&made), expected);
    let shown = pool::pool_spec_to_proto(&made).cleaning.unwrap();
    assert_eq!(shown.hooks.unwrap().clean.unwrap().command, ["prune"]);
    assert_eq!(shown.steps[9].baseline, shown.baseline);

    let only = v1::CleaningHooks { post_clean: hook("warm"), ..Default::default() };
    let made = create_with_cleaning(v1::CleaningSettings { hooks: Some(only), reset, ..Default::default() }).unwrap();
    assert_eq!(step_names(&made), ["stop", "strays", "mounts", "reset", "ipc", "sockets", "baseline", "post-clean"]);
    assert_eq!(create(pool::pool_spec_to_proto(&made)).unwrap(), as_exported(&made));

    let slow = v1::CleaningHook { timeout: seconds(30), ..hook("prune").unwrap() };
    let hooks = v1::CleaningHooks { clean: Some(slow), ..hooks };
    let cleaning = v1::CleaningSettings { hooks: Some(hooks), ..Default::default() };
    assert_eq!(create_with_cleaning(cleaning.clone()).unwrap().cleaning.timeout, Millis::secs(100));
    let refused = create_with_cleaning(v1::CleaningSettings { timeout: seconds(60), ..cleaning }).unwrap_err();
    assert_eq!(refused.0[0].field, "spec.cleaning.timeout");
    assert!(refused.0[0].description.contains("set it to 100s"), "{refused:?}");

    let empty = v1::CleaningHooks { clean: Some(v1::CleaningHook::default()), ..Default::default() };
    let refused = create_with_cleaning(v1::CleaningSettings { hooks: Some(empty), ..Default::default() });
    assert_eq!(invalid_fields(refused), ["spec.cleaning.hooks.clean.command"]);
}

#[test]
fn only_an_explicit_true_suspends_probes() {
    let suspends = |spec: &PoolSpec| !spec.failure_options.never_suspend_probes;
    let with = |breaker| v1::PoolSpec { breaker, ..Default::default() };
    let update = |now: &PoolSpec, breaker, path: &str| {
        let pool = Some(v1::Pool { name: "pools/ci".into(), spec: Some(with(breaker)), ..Default::default() });
        let update_mask = Some(FieldMask { paths: vec![path.to_owned()] });
        update_pool(&v1::UpdatePoolRequest { pool, update_mask, ..Default::default() }, now).unwrap()
    };
    let tuned = Some(v1::BreakerSettings { workers: Some(5), ..Default::default() });
    let opted_in = Some(v1::BreakerSettings { suspend_probes: Some(true), ..Default::default() });
    let opted_out = Some(v1::BreakerSettings { suspend_probes: Some(false), ..Default::default() });

    let new = create(with(None)).unwrap();
    assert!(!suspends(&new) && !suspends(&create(with(opted_out)).unwrap()));
    assert!(!suspends(&create(with(tuned)).unwrap()) && suspends(&create(with(opted_in)).unwrap()));
    assert!(!suspends(&update(&new, None, "max_uses")));
    assert!(!suspends(&update(&new, tuned, "breaker.workers")));
    assert!(suspends(&update(&update(&new, opted_in, "breaker.suspend_probes"), tuned, "breaker.workers")));

    let stored = PoolSpec::default();
    assert!(suspends(&update(&stored, None, "max_uses")));
    assert!(!suspends(&update(&stored, opted_out, "breaker.suspend_probes")));
    let tuned_and_opted_out = update(&create(with(tuned)).unwrap(), opted_out, "breaker.suspend_probes");
    assert!(!suspends(&update(&tuned_and_opted_out, tuned, "breaker.workers")));
}

#[test]
fn one_hook_is_changed_without_restating_the_plan() {
    let update = |now: &PoolSpec, cleaning: v1::CleaningSettings, path: &str| {
        let spec = Some(v1::PoolSpec { cleaning: Some(cleaning), ..Default::default() });
        let pool = Some(v1::Pool { name: "pools/ci".into(), spec, ..Default::default() });
        let update_mask = Some(FieldMask { paths: vec![path.to_owned()] });
        update_pool(&v1::UpdatePoolRequest { pool, update_mask, ..Default::default() }, now)
    };
    let hooked = |program| {
        let hooks = Some(v1::CleaningHooks { clean: hook(program), ..Default::default() });
        v1::CleaningSettings { hooks, ..Default::default() }
    };
    let now = create(v1::PoolSpec::default()).unwrap();
    let one = update(&now, hooked("prune"), "cleaning.hooks.clean").unwrap();
    assert!(step_names(&one).contains(&"clean") && one.cleaning.timeout == Millis::secs(70), "{one:?}");
    let other = update(&one, hooked("sweep"), "cleaning.hooks.clean").unwrap();
    assert!(other.plan.steps.iter().any(|step| step.parameters.values().any(|value| value.contains("sweep"))));
    assert_eq!(update(&other, v1::CleaningSettings::default(), "cleaning.hooks").unwrap(), now);
    let own = vec![v1::Step { name: "stop".into(), kind: v1::step::Kind::Stop.into(), ..Default::default() }];
    let own = v1::CleaningSettings { steps: own, ..Default::default() };
    let own = update(&other, own, "cleaning.steps").unwrap();
    assert_eq!(step_names(&own), ["stop"]);
    assert_eq!(invalid_fields(update(&own, hooked("prune"), "cleaning.hooks.clean")), ["pool.spec.cleaning.hooks"]);
    assert_eq!(update(&own, v1::CleaningSettings::default(), "cleaning.steps").unwrap(), now);
}

#[test]
fn plugin_probe_timeout_defaults_to_five_seconds() {
    let mut given = spec();
    let exec = |plugin| v1::probe::Action::Exec(v1::ExecProbe { command: vec!["fit".into()], plugin });
    let probe = |name: &str, plugin| v1::Probe { name: name.into(), action: Some(exec(plugin)), ..Default::default() };
    let health = given.health.as_mut().unwrap();
    health.probes =
        vec![probe("plain", false), probe("plugin", true), v1::Probe { timeout: seconds(2), ..probe("own", true) }];
    let made = create(given).unwrap();
    assert_eq!(made.plan.probes.iter().map(|probe| probe.timeout).collect::<Vec<_>>(), [1, 5, 2].map(Millis::secs));
}

#[test]
fn reports_all_invalid_settings_at_once() {
    let mut bad = spec();
    bad.choice = 99;
    bad.lease = Some(v1::LeaseSettings { ttl: seconds(0), max: seconds(-1), ..Default::default() });
    bad.description = "x".repeat(257);
    let cleaning = bad.cleaning.as_mut().unwrap();
    cleaning.folders = vec!["relative".into(), "/a/../b".into(), "/".into()];
    cleaning.steps[0].name = "Stop!".into();
    cleaning.steps[0].kind = 77;
    bad.health.as_mut().unwrap().probes[1].action = None;
    let found = invalid_fields(create(bad));
    for field in [
        "spec.choice",
        "spec.lease.ttl",
        "spec.lease.max",
        "spec.description",
        "spec.cleaning.folders",
        "spec.cleaning.steps[0].name",
        "spec.cleaning.steps[0].kind",
        "spec.health.probes[1].action",
    ] {
        assert!(found.contains(&field.to_owned()), "{field} is missing in {found:?}");
    }
}

#[test]
fn update_mask_changes_only_named_fields() {
    let now = create(spec()).unwrap();
    let given = v1::PoolSpec { description: "other".into(), max_uses: 1, ..Default::default() };
    let pool = Some(v1::Pool { name: "pools/ci".into(), spec: Some(given), ..Default::default() });
    let mask = |paths: &[&str]| Some(FieldMask { paths: paths.iter().map(|path| (*path).to_owned()).collect() });

    let request = v1::UpdatePoolRequest { pool: pool.clone(), update_mask: mask(&["max_uses"]), ..Default::default() };
    let merged = update_pool(&request, &now).unwrap();
    assert_eq!(merged.reuse.max_uses, Some(1));
    assert_eq!(merged.description, "runners");
    assert_eq!(merged.plan, now.plan);

    let hour = prost_types::Duration { seconds: 3_600, nanos: 0 };
    let lease = v1::LeaseSettings { max: Some(hour), ttl: Some(hour), ..Default::default() };
    let spec = Some(v1::PoolSpec { lease: Some(lease), ..Default::default() });
    let nested = Some(v1::Pool { name: "pools/ci".into(), spec, ..Default::default() });
    let update_mask = mask(&["lease.max", "lease.stop_grace"]);
    let request = v1::UpdatePoolRequest { pool: nested, update_mask, ..Default::default() };
    assert!(pool::update_pool_from_proto(&request).is_ok());
    let changed = update_pool(&request, &now).unwrap();
    assert_eq!((changed.lease.max, changed.lease.ttl), (Millis::hours(1), now.lease.ttl));
    assert_eq!(changed.cleaning.stop_grace, Millis(2_500), "the default must fit into the 5 s of the stop step");

    for path in ["lease.no", "lease.ttl.seconds", "cleaning.steps.name", ""] {
        let request = v1::UpdatePoolRequest { pool: pool.clone(), update_mask: mask(&[path]), ..Default::default() };
        assert_eq!(invalid_fields(pool::update_pool_from_proto(&request)), ["update_mask"], "{path}");
    }
    let request = v1::UpdatePoolRequest { pool: pool.clone(), update_mask: mask(&["uses"]), ..Default::default() };
    assert_eq!(invalid_fields(pool::update_pool_from_proto(&request)), ["update_mask"]);

    let request = v1::UpdatePoolRequest { pool, ..Default::default() };
    assert_eq!(update_pool(&request, &now).unwrap().description, "other");
}

#[test]
fn nested_update_mask_preserves_sibling_fields() {
    let now = create(spec()).unwrap();
    let lease = v1::LeaseSettings { ttl: seconds(45), ..Default::default() };
    let retention = v1::RetentionSettings { lost: seconds(7), ..Default::default() };
    let given = v1::PoolSpec { lease: Some(lease), retention: Some(retention), ..Default::default() };
    let pool = Some(v1::Pool { name: "pools/ci".into(), spec: Some(given), ..Default::default() });
    let paths = ["lease.ttl", "retention.lost", "maintenance.retries"].map(str::to_owned).to_vec();
    let request = v1::UpdatePoolRequest { pool, update_mask: Some(FieldMask { paths }), ..Default::default() };
    pool::update_pool_from_proto(&request).unwrap();
    let merged = update_pool(&request, &now).unwrap();
    let mut wanted = now;
    (wanted.lease.ttl, wanted.retention.lost) = (Millis::secs(45), Millis::secs(7));
    // A field that is in the mask but unset in the request is reset to its default.
    wanted.maintenance.retries = PoolSpec::default().maintenance.retries;
    assert_eq!(merged, wanted);
}

#[test]
fn update_identity_depends_on_the_request_not_the_merged_settings() {
    let identity = |request: &v1::UpdatePoolRequest| {
        let options = v1::RequestOptions { request_id: "c/1".into(), not_after_ms: 9, attempt: 1, answered_below: 0 };
        let mut found = Violations::default();
        let update = pool::update_pool_from_proto(request).unwrap();
        request::retry_metadata_from_proto(&mut found, "request", Some(&options), "UpdatePool", Some(&update))
            .unwrap()
            .identity
    };
    let pool = |max_uses, description: &str, etag: &str| {
        let spec = v1::PoolSpec { max_uses, description: description.into(), ..Default::default() };
        Some(v1::Pool { name: "pools/ci".into(), etag: etag.into(), spec: Some(spec), ..Default::default() })
    };
    let mask = |paths: &[&str]| Some(FieldMask { paths: paths.iter().map(|path| (*path).to_owned()).collect() });

    let asked = v1::UpdatePoolRequest { pool: pool(1, "", ""), update_mask: mask(&["max_uses"]), ..Default::default() };
    let same = v1::UpdatePoolRequest { pool: pool(1, "not named", ""), ..asked.clone() };
    assert_eq!(identity(&asked), identity(&same), "a field that the mask does not name has no effect");

    for other in [
        v1::UpdatePoolRequest { pool: pool(2, "", ""), ..asked.clone() },
        v1::UpdatePoolRequest { pool: pool(1, "", "7"), ..asked.clone() },
        v1::UpdatePoolRequest { update_mask: mask(&["max_uses", "description"]), ..asked.clone() },
        v1::UpdatePoolRequest { update_mask: None, ..asked.clone() },
        v1::UpdatePoolRequest { actor: "bob".into(), ..asked.clone() },
    ] {
        assert_ne!(identity(&asked), identity(&other), "{other:?}");
    }
}

#[test]
fn update_keeps_and_reports_only_what_the_clients_release_does_not_know() {
    let hosts = v1::HostSettings { max: 3, keep_results: seconds(60), ..Default::default() };
    let current = create(v1::PoolSpec { hosts: Some(hosts), share_by: "team".into(), ..Default::default() }).unwrap();
    let new_hosts = Some(v1::HostSettings { max: 5, ..Default::default() });

    for (release, hosts, path, kept) in [
        (None, None, "*", Some("share_by, hosts")),
        (Some("latest"), None, "*", Some("share_by, hosts")),
        (Some("0.2.0"), None, "*", Some("hosts")),
        (Some("0.10.0"), None, "*", None),
        (None, new_hosts, "*", Some("hosts.keep_results")),
        (None, new_hosts, "hosts", Some("hosts.keep_results")),
        (None, new_hosts, "hosts.keep_results", None),
        (Some(crate::release::CURRENT), new_hosts, "hosts", None),
    ] {
        let pool = Some(v1::Pool { spec: Some(v1::PoolSpec { hosts, ..Default::default() }), ..Default::default() });
        let update_mask = Some(FieldMask { paths: vec![path.to_owned()] });
        let request = v1::UpdatePoolRequest { pool, update_mask, ..Default::default() };
        let updated = pool_settings::update(&request, &current, release).unwrap();

        assert_eq!(updated.warnings.first().and_then(|warning| warning.split(':').next()), kept, "{release:?} {path}");
        assert_eq!(updated.spec.hosts.keep_results == Millis::mins(1), kept.is_some(), "{release:?} {path}");
    }
}
