//! Hooks and probes that hang, flap or misreport, and hosts that are unhealthy.
//!
//! The job itself hardly matters here. These kinds test that a failing check keeps the worker out of service, that the
//! reason identifies the check, and that the check leaves nothing behind either.

use std::time::Duration;

use remuda_wire::v1;
use remuda_wire::v1::probe::Action;
use remuda_wire::v1::step::Kind as Step;

use crate::kind::{AgentSetup, CLEANED, Expected, Kind, OWN_NETWORK};

/// A job that leaves a single file, which is enough for the observer to see.
const TRIVIAL_JOB: &str = "echo x > file; dirty";

const CHECKED: Kind =
    Kind { script: TRIVIAL_JOB, observed_as: "work/file file", setups: &[AgentSetup::Strong], ..CLEANED };

/// The explanation for a worker that is in Maintenance because of a failing hook.
const WHY_HOOK_FAILED: &str = "what the pool's own hook was to clean only that hook can clean";
const WHY_PROBE_FAILED: &str = "the worker is clean, and not found fit: that is for its operator";
const WHY_HOST_UNHEALTHY: &str = "the host has no better to offer, clean as it is";
const WHY_SERVICE_GONE: &str = "the service ended with the job, whose it was, and no other process offers it";

/// Sets the cleaning plan to the default steps followed by a hook that runs `command`.
fn hook(spec: &mut v1::PoolSpec, command: &[&str]) {
    let steps = [Step::Stop, Step::Strays, Step::Mounts, Step::Files, Step::Temp, Step::Hook];
    let step = |kind: Step| v1::Step {
        name: kind.as_str_name().to_lowercase().replace("kind_", ""),
        kind: kind.into(),
        timeout: Duration::from_secs(if kind == Step::Hook { 1 } else { 10 }).try_into().ok(),
        command: if kind == Step::Hook { to_strings(command) } else { Vec::new() },
        ..Default::default()
    };
    if let Some(cleaning) = &mut spec.cleaning {
        cleaning.steps = steps.map(step).to_vec();
    }
}

fn to_strings(args: &[&str]) -> Vec<String> {
    args.iter().map(|word| (*word).to_owned()).collect()
}

fn probe(spec: &mut v1::PoolSpec, action: Action, successes: u32) {
    let probe = v1::Probe {
        name: "fit".into(),
        action: Some(action),
        timeout: Duration::from_millis(500).try_into().ok(),
        period: Duration::from_millis(20).try_into().ok(),
        success_threshold: successes,
        failure_threshold: 2,
        ..Default::default()
    };
    if let Some(health) = &mut spec.health {
        health.probes = vec![probe];
    }
}

/// Adds a probe that runs `script` as a node-problem-detector plugin, with that tool's exit code constants.
fn plugin(spec: &mut v1::PoolSpec, script: &str) {
    let script = format!("OK=0 NONOK=1 UNKNOWN=2\n{script}");
    let exec = v1::ExecProbe { command: to_strings(&["sh", "-c", &script]), plugin: true };
    probe(spec, Action::Exec(exec), 1);
}

fn exec(command: &[&str]) -> Action {
    Action::Exec(v1::ExecProbe { command: to_strings(command), plugin: false })
}

fn health(spec: &mut v1::PoolSpec, change: impl FnOnce(&mut v1::HealthSettings)) {
    if let Some(health) = &mut spec.health {
        change(health);
    }
}

pub(crate) const KINDS: &[Kind] = &[
    Kind {
        name: "hook-that-hangs",
        configure_pool: |spec| hook(spec, &["sh", "-c", "trap '' TERM; (setsid sleep 1000 &); sleep 1000"]),
        expected: Expected::Maintenance {
            reason: "CLEANING_FAILED",
            evidence_text: "timed out after",
            why: WHY_HOOK_FAILED,
        },
        in_sample: true,
        ..CHECKED
    },
    Kind {
        name: "hook-that-fails",
        configure_pool: |spec| hook(spec, &["sh", "-c", "echo the cache is locked; exit 3"]),
        expected: Expected::Maintenance {
            reason: "CLEANING_FAILED",
            evidence_text: "the cache is locked",
            why: WHY_HOOK_FAILED,
        },
        ..CHECKED
    },
    Kind {
        name: "hook-that-is-not-there",
        configure_pool: |spec| hook(spec, &["/no/such/hook"]),
        expected: Expected::Maintenance {
            reason: "CLEANING_FAILED",
            evidence_text: "/no/such/hook",
            why: WHY_HOOK_FAILED,
        },
        ..CHECKED
    },
    Kind {
        name: "hook-that-leaves-a-daemon",
        configure_pool: |spec| hook(spec, &["sh", "-c", "trap '' TERM; setsid sleep 1000 > /dev/null 2>&1 & exit 0"]),
        ..CHECKED
    },
    Kind {
        name: "hook-that-talks-without-end",
        configure_pool: |spec| hook(spec, &["sh", "-c", "head -c 20000000 /dev/zero; exit 0"]),
        ..CHECKED
    },
    Kind {
        name: "probe-that-hangs",
        configure_pool: |spec| probe(spec, exec(&["sh", "-c", "trap '' TERM; (setsid sleep 1000 &); sleep 1000"]), 1),
        expected: Expected::Maintenance { reason: "PROBE_FAILED", evidence_text: "fit", why: WHY_PROBE_FAILED },
        in_sample: true,
        ..CHECKED
    },
    Kind {
        // The probe alternates, so it never passes or fails twice in a row.
        name: "probe-that-flaps",
        configure_pool: |spec| {
            let flap = "if rmdir /mnt/said/flap 2> /dev/null; then exit 1; else mkdir /mnt/said/flap; fi";
            probe(spec, exec(&["sh", "-c", flap]), 2);
        },
        expected: Expected::Maintenance {
            reason: "PROBE_FAILED",
            evidence_text: "neither passed nor failed",
            why: WHY_PROBE_FAILED,
        },
        ..CHECKED
    },
    Kind {
        name: "probe-that-says-ok-and-fails",
        configure_pool: |spec| probe(spec, exec(&["sh", "-c", "echo OK: all is well; exit 1"]), 1),
        expected: Expected::Maintenance { reason: "PROBE_FAILED", evidence_text: "all is well", why: WHY_PROBE_FAILED },
        ..CHECKED
    },
    Kind {
        name: "probe-that-does-not-know",
        configure_pool: |spec| probe(spec, exec(&["sh", "-c", "echo UNKNOWN; exit 2"]), 1),
        expected: Expected::Maintenance { reason: "PROBE_FAILED", evidence_text: "UNKNOWN", why: WHY_PROBE_FAILED },
        ..CHECKED
    },
    Kind {
        name: "plugin-that-does-not-know",
        configure_pool: |spec| {
            let script = "echo Systemd is not supported; echo and more; echo noise >&2; exit $UNKNOWN";
            plugin(spec, script);
        },
        expected: Expected::Maintenance {
            reason: "PROBE_UNKNOWN",
            evidence_text: "fit: UNKNOWN: Systemd is not supported",
            why: WHY_PROBE_FAILED,
        },
        in_sample: true,
        ..CHECKED
    },
    Kind {
        name: "plugin-that-finds-something",
        configure_pool: |spec| plugin(spec, "echo NTP service is not running; exit $NONOK"),
        expected: Expected::Maintenance {
            reason: "PROBE_FAILED",
            evidence_text: "NONOK: NTP service is not running",
            why: WHY_PROBE_FAILED,
        },
        ..CHECKED
    },
    Kind {
        name: "plugin-that-finds-nothing",
        configure_pool: |spec| plugin(spec, "echo NTP service is running; exit $OK"),
        ..CHECKED
    },
    Kind {
        name: "plugin-that-is-not-there",
        configure_pool: |spec| {
            let exec = v1::ExecProbe { command: to_strings(&["/no/such/plugin"]), plugin: true };
            probe(spec, Action::Exec(exec), 1);
        },
        expected: Expected::Maintenance {
            reason: "PROBE_UNKNOWN",
            evidence_text: "has no meaning for a plugin",
            why: WHY_PROBE_FAILED,
        },
        ..CHECKED
    },
    Kind {
        name: "plugin-that-hangs",
        configure_pool: |spec| plugin(spec, "trap '' TERM; (setsid sleep 1000 &); sleep 1000"),
        expected: Expected::Maintenance {
            reason: "PROBE_FAILED",
            evidence_text: "killed after",
            why: WHY_PROBE_FAILED,
        },
        ..CHECKED
    },
    Kind {
        // No single attempt times out, but the probe needs too many of them.
        name: "check-that-takes-too-long",
        configure_pool: |spec| {
            probe(spec, exec(&["sh", "-c", "trap '' TERM; sleep 0.4"]), 50);
            health(spec, |health| health.check_timeout = Duration::from_secs(1).try_into().ok());
        },
        expected: Expected::Maintenance {
            reason: "PROBE_FAILED",
            evidence_text: "killed: still running when health.check_timeout",
            why: WHY_PROBE_FAILED,
        },
        in_sample: true,
        ..CHECKED
    },
    Kind {
        // Every round trip takes longer than a limit of zero.
        name: "replicas-too-far",
        configure_pool: |spec| health(spec, |health| health.round_trip_ms = Some(0)),
        expected: Expected::Maintenance {
            reason: "LINK_SLOW",
            evidence_text: "round trip ms",
            why: WHY_HOST_UNHEALTHY,
        },
        ..CHECKED
    },
    Kind {
        // The service that the probe connects to is a daemon started by the job.
        name: "probe-that-the-job-answers",
        script: r#"
            needs perl
            setsid perl -MIO::Socket::INET -e '
                $s = IO::Socket::INET->new(LocalAddr => "127.0.0.1:4712", Listen => 5) or die;
                open F, ">", "$ENV{HOME}/listens"; close F; while (1) { $s->accept }' &
            until_there "$HOME/listens"
            dirty"#,
        observed_as: "socket tcp 0100007F:1268",
        hidden_because: OWN_NETWORK,
        configure_pool: |spec| probe(spec, Action::Tcp(v1::TcpProbe { host: String::new(), port: 4712 }), 1),
        expected: Expected::Maintenance { reason: "PROBE_FAILED", evidence_text: "fit", why: WHY_SERVICE_GONE },
        ..CHECKED
    },
    Kind {
        name: "too-little-disk",
        configure_pool: |spec| health(spec, |health| health.disk_free_bytes = Some(1 << 50)),
        expected: Expected::Maintenance {
            reason: "DISK_LOW",
            evidence_text: "disk free bytes",
            why: WHY_HOST_UNHEALTHY,
        },
        ..CHECKED
    },
    Kind {
        // The threshold requires all inodes to be free, which no cleaning can achieve.
        name: "too-few-inodes",
        configure_pool: |spec| health(spec, |health| health.inodes_free_permille = Some(1000)),
        expected: Expected::Maintenance {
            reason: "INODES_LOW",
            evidence_text: "inodes free permille",
            why: WHY_HOST_UNHEALTHY,
        },
        ..CHECKED
    },
    Kind {
        name: "too-little-memory",
        configure_pool: |spec| health(spec, |health| health.memory_available_bytes = Some(1 << 60)),
        expected: Expected::Maintenance {
            reason: "MEMORY_LOW",
            evidence_text: "memory available bytes",
            why: WHY_HOST_UNHEALTHY,
        },
        ..CHECKED
    },
];
