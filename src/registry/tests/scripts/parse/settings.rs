//! Parses pool settings in scripts, such as `pool ci ttl=10s attempts=2`, and updates to them.

use remuda_registry::plan::{PlanStep, PostCondition, StepKind};
use remuda_registry::pool::{Policy, PoolSpec};
use remuda_registry::{Command, Millis};

use super::{Args, Parsed, actor, pool};
use crate::script::Script;

pub(super) fn spec(mut spec: PoolSpec, args: &mut Args<'_>) -> Parsed<PoolSpec> {
    macro_rules! set {
        ($($key:literal $kind:ident $($field:ident).+),+ $(,)?) => {$(
            if let Some(value) = args.$kind($key)? {
                spec.$($field).+ = value.into();
            }
        )+};
    }
    set! {
        "ttl" millis lease.ttl, "lease_max" millis lease.max, "start_within" millis cleaning.start_within,
        "queue_max" millis cleaning.queue_max, "timeout" millis cleaning.timeout,
        "attempts" count cleaning.attempts, "backoff" millis cleaning.backoff,
        "backoff_max" millis cleaning.backoff_max, "ready_max_age" millis ready_max_age,
        "idle_check" millis idle_check, "retry_after" millis maintenance.retry_after,
        "retry_after_max" millis maintenance.retry_after_max, "retries" count maintenance.retries,
        "max_age" millis reuse.max_age, "lost" millis retention.lost, "retired" millis retention.retired,
        "hold_max_age" millis retention.hold_max_age, "job_key_workers" count faults.job_key_workers,
        "worker_jobs" count faults.worker_jobs, "window" millis faults.window, "priority_max" count priority_max,
        "probation" count maintenance.probation, "flaps" count maintenance.flaps,
        "flap_window" millis maintenance.flap_window, "breaker_share" count breaker.share_permille,
        "breaker_workers" count breaker.workers, "breaker_window" millis breaker.window,
    }

    if let Some(max_uses) = args.parsed("max_uses")? {
        spec.reuse.max_uses = Some(max_uses);
    }
    if let Some((code, positional)) = args.key("exit").and_then(|rule| rule.split_once('/')) {
        spec.faults.exit_codes.insert(code.parse()?, super::declared(positional)?);
    }

    let t = &mut spec.thresholds;
    for (key, place) in [
        ("runnable_max", &mut t.runnable_per_cpu_permille_max),
        ("cpu_max", &mut t.cpu_pressure_centipercent_max),
        ("memory_pressure_max", &mut t.memory_pressure_centipercent_max),
        ("io_max", &mut t.io_pressure_centipercent_max),
        ("swap_max", &mut t.swap_used_permille_max),
        ("oom_host_max", &mut t.oom_kills_host_max),
        ("oom_worker_max", &mut t.oom_kills_worker_max),
        ("skew_max", &mut t.clock_skew_ms_max),
        ("round_trip_max", &mut t.round_trip_ms_max),
    ] {
        *place = args.parsed(key)?.or(*place);
    }
    if let Some(margin) = args.parsed("margin")? {
        t.recovery_margin_permille = margin;
    }

    spec.placement.policy = match args.key("policy") {
        None => spec.placement.policy,
        Some("lru") => Policy::LeastRecentlyUsed,
        Some("mru") => Policy::MostRecentlyUsed,
        Some("warm") => Policy::Warm,
        Some("least_used") => Policy::LeastUsed,
        Some(policy) => return Err(format!("unknown policy {policy}").into()),
    };
    spec.placement.cache_bytes = args.parsed("cache_bytes")?.or(spec.placement.cache_bytes);

    if let Some(from) = args.key("root") {
        use remuda_registry::plan::{PlanStep, PostCondition, StepKind};
        let further =
            ["image", "allowed_images", "network"].map(|key| Some((key.to_owned(), args.key(key)?.to_owned())));
        let further = further.into_iter().flatten();
        spec.plan.steps.retain(|step| step.kind != StepKind::Root);
        spec.plan.steps.extend((from != "none").then(|| PlanStep {
            name: "root".into(),
            kind: StepKind::Root,
            timeout: Millis::secs(1),
            retries: 0,
            from_attempt: 0,
            post_condition: PostCondition::RootMade,
            parameters: [("from".to_owned(), from.to_owned())].into_iter().chain(further).collect(),
        }));
    }

    if let Some(probe) = args.key("probe") {
        spec.plan.probes.push(remuda_registry::plan::Probe {
            name: probe.into(),
            action: remuda_registry::plan::ProbeAction::Tcp { address: "localhost:1".into() },
            initial_delay: Millis(0),
            period: Millis::secs(1),
            timeout: Millis::secs(1),
            success_threshold: 1,
            failure_threshold: 3,
        });
    }
    if let Some(period) = args.millis("probe_period")? {
        spec.plan.probes.iter_mut().for_each(|probe| probe.period = period);
    }

    if let Some((name, attempt)) = args.key("from").and_then(|rule| rule.split_once('/')) {
        let step = spec.plan.steps.iter_mut().find(|step| &*step.name == name);
        step.ok_or_else(|| format!("no step {name}"))?.from_attempt = attempt.parse()?;
    }
    if let Some(name) = args.key("step") {
        spec.plan.steps.push(PlanStep {
            name: name.into(),
            kind: match name {
                "sockets" => StepKind::Sockets,
                "hook" => StepKind::Hook,
                _ => return Err(format!("unknown step {name}").into()),
            },
            timeout: Millis(1),
            retries: 0,
            from_attempt: 0,
            post_condition: PostCondition::ExitZero,
            parameters: Default::default(),
        });
    }
    if args.key("steps") == Some("none") {
        spec.plan.steps.clear();
    }

    let left = spec.plan.default_check_timeout(spec.cleaning.timeout);
    spec.plan.check_timeout = args.millis("check_timeout")?.unwrap_or(left);
    Ok(spec)
}

pub(super) fn update_pool(script: &Script, args: &mut Args<'_>) -> Parsed<Command> {
    let pool = pool(args)?;
    let last = script.specs.range((pool.clone(), 0)..=(pool.clone(), u64::MAX)).next_back();
    let old = last.map_or_else(PoolSpec::default, |(_, spec)| (**spec).clone());
    let etag = args.parsed("etag")?;
    Ok(Command::UpdatePool { pool, spec: Box::new(spec(old, args)?), etag, actor: actor(args) })
}
