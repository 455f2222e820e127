//! Hooks and probes that hang, flap or misreport, and hosts that are unhealthy.
//!
//! The job itself hardly matters here. These kinds test that a failing check keeps the worker out of service, that the
//! reason identifies the check, and that the check leaves nothing behind either.

use std::time::Duration;

use remuda_wire::v1;
use remuda_wire::v1::probe::Action;
use remuda_wire::v1::step::Kind as Step;

use crate::kind::{CLEANED, End, Home, Kind};

/// A job that leaves a single file, which is enough for the observer to see.
const LITTLE: &str = "echo x > file; dirty";

const CHECKED: Kind = Kind { script: LITTLE, seen: "work/file file", homes: &[Home::Strong], ..CLEANED };

/// The explanation for a worker that is in Maintenance because of a failing hook.
const HOOK: &str = "what the pool's own hook was to clean only that hook can clean";
const UNFIT: &str = "the worker is clean, and not found fit: that is for its operator";
const HOST: &str = "the host has no better to offer, clean as it is";
const GONE: &str = "the service ended with the job, whose it was, and no other process offers it";

/// Sets the cleaning plan to the default steps followed by a hook that runs `command`.
fn hook(spec: &mut v1::PoolSpec, command: &[&str]) {
    let steps = [Step::Stop, Step::Strays, Step::Mounts, Step::Files, Step::Temp, Step::Hook];
    let step = |kind: Step| v1::Step {
        name: kind.as_str_name().to_lowercase().replace("kind_", ""),
        kind: kind.into(),
        timeout: Duration::from_secs(if kind == Step::Hook { 1 } else { 10 }).try_into().ok(),
        command: if kind == Step::Hook { words(command) } else { Vec::new() },
        ..Default::default()
    };
    if let Some(cleaning) = &mut spec.cleaning {
        cleaning.steps = steps.map(step).to_vec();
    }
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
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
    let exec = v1::ExecProbe { command: words(&["sh", "-c", &script]), plugin: true };
    probe(spec, Action::Exec(exec), 1);
}

fn exec(command: &[&str]) -> Action {
    Action::Exec(v1::ExecProbe { command: words(command), plugin: false })
}

fn health(spec: &mut v1::PoolSpec, change: impl FnOnce(&mut v1::HealthSettings)) {
    if let Some(health) = &mut spec.health {
        change(health);
    }
}

pub(crate) const KINDS: &[Kind] = &[
    Kind {
        name: "hook-that-hangs",
        pool: |spec| hook(spec, &["sh", "-c", "trap '' TERM; (setsid sleep 1000 &); sleep 1000"]),
        end: End::Maintenance { reason: "CLEANING_FAILED", names: "killed", why: HOOK },
        sample: true,
        ..CHECKED
    },
    Kind {
        name: "hook-that-fails",
        pool: |spec| hook(spec, &["sh", "-c", "echo the cache is locked; exit 3"]),
        end: End::Maintenance { reason: "CLEANING_FAILED", names: "the cache is locked", why: HOOK },
        ..CHECKED
    },
    Kind {
        name: "hook-that-is-not-there",
        pool: |spec| hook(spec, &["/no/such/hook"]),
        end: End::Maintenance { reason: "CLEANING_FAILED", names: "/no/such/hook", why: HOOK },
        ..CHECKED
    },
    Kind {
        name: "hook-that-leaves-a-daemon",
        pool: |spec| hook(spec, &["sh", "-c", "trap '' TERM; setsid sleep 1000 > /dev/null 2>&1 & exit 0"]),
        ..CHECKED
    },
    Kind {
        name: "hook-that-talks-without-end",
        pool: |spec| hook(spec, &["sh", "-c", "head -c 20000000 /dev/zero; exit 0"]),
        ..CHECKED
    },
    Kind {
        name: "probe-that-hangs",
        pool: |spec| probe(spec, exec(&["sh", "-c", "trap '' TERM; (setsid sleep 1000 &); sleep 1000"]), 1),
        end: End::Maintenance { reason: "PROBE_FAILED", names: "fit", why: UNFIT },
        sample: true,
        ..CHECKED
    },
    Kind {
        // The probe alternates, so it never passes or fails twice in a row.
        name: "probe-that-flaps",
        pool: |spec| {
            let flap = "if rmdir /mnt/said/flap 2> /dev/null; then exit 1; else mkdir /mnt/said/flap; fi";
            probe(spec, exec(&["sh", "-c", flap]), 2);
        },
        end: End::Maintenance { reason: "PROBE_FAILED", names: "neither passed nor failed", why: UNFIT },
        ..CHECKED
    },
    Kind {
        name: "probe-that-says-ok-and-fails",
        pool: |spec| probe(spec, exec(&["sh", "-c", "echo OK: all is well; exit 1"]), 1),
        end: End::Maintenance { reason: "PROBE_FAILED", names: "all is well", why: UNFIT },
        ..CHECKED
    },
    Kind {
        name: "probe-that-does-not-know",
        pool: |spec| probe(spec, exec(&["sh", "-c", "echo UNKNOWN; exit 2"]), 1),
        end: End::Maintenance { reason: "PROBE_FAILED", names: "UNKNOWN", why: UNFIT },
        ..CHECKED
    },
    Kind {
        name: "plugin-that-does-not-know",
        pool: |spec| {
            let script = "echo Systemd is not supported; echo and more; echo noise >&2; exit $UNKNOWN";
            plugin(spec, script);
        },
        end: End::Maintenance { reason: "PROBE_UNKNOWN", names: "fit: UNKNOWN: Systemd is not supported", why: UNFIT },
        sample: true,
        ..CHECKED
    },
    Kind {
        name: "plugin-that-finds-something",
        pool: |spec| plugin(spec, "echo NTP service is not running; exit $NONOK"),
        end: End::Maintenance { reason: "PROBE_FAILED", names: "NONOK: NTP service is not running", why: UNFIT },
        ..CHECKED
    },
    Kind {
        name: "plugin-that-finds-nothing",
        pool: |spec| plugin(spec, "echo NTP service is running; exit $OK"),
        ..CHECKED
    },
    Kind {
        name: "plugin-that-is-not-there",
        pool: |spec| {
            let exec = v1::ExecProbe { command: words(&["/no/such/plugin"]), plugin: true };
            probe(spec, Action::Exec(exec), 1);
        },
        end: End::Maintenance { reason: "PROBE_UNKNOWN", names: "has no meaning for a plugin", why: UNFIT },
        ..CHECKED
    },
    Kind {
        name: "plugin-that-hangs",
        pool: |spec| plugin(spec, "trap '' TERM; (setsid sleep 1000 &); sleep 1000"),
        end: End::Maintenance { reason: "PROBE_FAILED", names: "killed after", why: UNFIT },
        ..CHECKED
    },
    Kind {
        // No single attempt times out, but the probe needs too many of them.
        name: "check-that-takes-too-long",
        pool: |spec| {
            probe(spec, exec(&["sh", "-c", "trap '' TERM; sleep 0.4"]), 50);
            health(spec, |health| health.check_timeout = Duration::from_secs(1).try_into().ok());
        },
        end: End::Maintenance {
            reason: "PROBE_FAILED",
            names: "killed: still running when health.check_timeout",
            why: UNFIT,
        },
        sample: true,
        ..CHECKED
    },
    Kind {
        // Every round trip takes longer than a limit of zero.
        name: "replicas-too-far",
        pool: |spec| health(spec, |health| health.round_trip_ms = Some(0)),
        end: End::Maintenance { reason: "LINK_SLOW", names: "round trip ms", why: HOST },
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
        seen: "socket tcp 0100007F:1268",
        pool: |spec| probe(spec, Action::Tcp(v1::TcpProbe { host: String::new(), port: 4712 }), 1),
        end: End::Maintenance { reason: "PROBE_FAILED", names: "fit", why: GONE },
        ..CHECKED
    },
    Kind {
        name: "too-little-disk",
        pool: |spec| health(spec, |health| health.disk_free_bytes = Some(1 << 50)),
        end: End::Maintenance { reason: "DISK_LOW", names: "disk free bytes", why: HOST },
        ..CHECKED
    },
    Kind {
        // The threshold requires all inodes to be free, which no cleaning can achieve.
        name: "too-few-inodes",
        pool: |spec| health(spec, |health| health.inodes_free_permille = Some(1000)),
        end: End::Maintenance { reason: "INODES_LOW", names: "inodes free permille", why: HOST },
        ..CHECKED
    },
    Kind {
        name: "too-little-memory",
        pool: |spec| health(spec, |health| health.memory_available_bytes = Some(1 << 60)),
        end: End::Maintenance { reason: "MEMORY_LOW", names: "memory available bytes", why: HOST },
        ..CHECKED
    },
];
