//! Jobs that leave things on the host outside their own directories and processes. The agent detects these by comparing
//! the host with its baseline from when the worker was last clean.
//!
//! With containment, most of this is either impossible, or is owned by the worker's user and gets removed. When jobs
//! run as the agent's user, nothing shows who created an item. The worker then goes to Maintenance with a list of the
//! new items, and an operator decides.

use remuda_wire::v1;
use remuda_wire::v1::step::Kind as Step;

use super::processes::{BOUNDARY_LOST, KILL_ORPHAN};
use crate::kind::{AgentSetup, CLEANED, Expected, Kind};

/// Sets the cleaning plan to the default steps followed by `more`. A baseline step guards the paths in `guarded`, which
/// are relative to the setup's directory.
fn set_cleaning_steps(spec: &mut v1::PoolSpec, more: &[Step], guarded: &[&str]) {
    let Some(cleaning) = &mut spec.cleaning else { return };
    let setup_path = cleaning.folders[0].split("/scratch").next().unwrap_or_default().to_owned();
    let rules = v1::BaselineRules {
        guarded: guarded.iter().map(|place| format!("{setup_path}/{place}")).collect(),
        ..Default::default()
    };
    let first = [Step::Stop, Step::Strays, Step::Mounts, Step::Files, Step::Temp];
    let step = |kind: &Step| v1::Step {
        name: kind.as_str_name().to_lowercase().replace("kind_", ""),
        kind: (*kind).into(),
        timeout: std::time::Duration::from_secs(5).try_into().ok(),
        baseline: (*kind == Step::Baseline).then(|| rules.clone()),
        ..Default::default()
    };
    cleaning.steps = first.iter().chain(more).map(step).collect();
}

/// The default values for kinds that are detected by an explicit baseline step.
const WITH_BASELINE: Kind =
    Kind { needs_warmup: true, configure_pool: |spec| set_cleaning_steps(spec, &[Step::Baseline], &[]), ..CLEANED };

/// The explanation for leftovers that have no identifiable owner, and are only known not to have been in the baseline.
const OWNER_UNKNOWN: &str = "jobs have the agent's user there, so that nothing says whose it is";
/// The setups whose agents can make a guarded path read-only. The others keep their workers out of service.
const GUARDING: &[AgentSetup] = &[AgentSetup::Strong, AgentSetup::User];

const fn cleaning_failed(evidence_text: &'static str, why: &'static str) -> Expected {
    Expected::Maintenance { reason: "CLEANING_FAILED", evidence_text, why }
}

pub(super) const KINDS: &[Kind] = &[
    Kind {
        // The real clock is shared by the whole machine, so the job sets its agent's fake clock.
        name: "clock-set-wrong",
        script: r#"
            [ -e "$CLOCK" ] || lacks libfaketime
            echo +3600 > "$CLOCK" || refused "set the clock"
            dirty"#,
        observed_as: ".clock file of 6 bytes",
        configure_pool: |spec| {
            if let Some(health) = &mut spec.health {
                health.clock_skew_ms = Some(5_000);
            }
        },
        expected: Expected::Maintenance {
            reason: "CLOCK_SKEW",
            evidence_text: "clock skew ms 3",
            why: "which of two clocks is wrong an agent cannot know",
        },
        setups: &[AgentSetup::Bare],
        repair_script: "echo +0 > /mnt/clocks/bare.clock",
        fake_clock: true,
        ..CLEANED
    },
    Kind {
        name: "crontab-as-root",
        script: r#"
            echo '* * * * * true' > /var/spool/cron/crontabs/dirt || refused "write a crontab"
            dirty"#,
        observed_as: "crontabs/dirt",
        expected: cleaning_failed("timers=1 [/var/spool/cron/crontabs/dirt", OWNER_UNKNOWN),
        repair_script: "rm /var/spool/cron/crontabs/dirt",
        ..WITH_BASELINE
    },
    Kind {
        name: "at-job-as-root",
        script: r#"
            echo true > /var/spool/cron/atjobs/a0000201 || refused "write an at-job"
            dirty"#,
        observed_as: "atjobs/a0000201",
        expected: cleaning_failed("timers=1 [/var/spool/cron/atjobs/a0000201", OWNER_UNKNOWN),
        repair_script: "rm /var/spool/cron/atjobs/a0000201",
        ..WITH_BASELINE
    },
    Kind {
        name: "script-that-cron-runs-each-day",
        script: r#"
            [ -d /etc/cron.daily ] || lacks cron
            echo true > /etc/cron.daily/dirt || refused "write to /etc/cron.daily"
            dirty"#,
        observed_as: "cron.daily/dirt",
        expected: cleaning_failed("schedules=1 [/etc/cron.daily/dirt", OWNER_UNKNOWN),
        setups: &[AgentSetup::Strong, AgentSetup::Bare],
        repair_script: "rm /etc/cron.daily/dirt",
        ..WITH_BASELINE
    },
    Kind {
        name: "guarded-file-changed",
        script: r#"
            printf preciouS > "$OUTSIDE/guarded/file" || refused "change what is guarded"
            dirty"#,
        observed_as: "guarded/file",
        configure_pool: |spec| set_cleaning_steps(spec, &[Step::Baseline], &["outside/guarded/file"]),
        setups: GUARDING,
        in_sample: true,
        ..WITH_BASELINE
    },
    Kind {
        // Without the guard, every job could write to this directory, because the agents share it.
        name: "file-in-a-guarded-folder-that-all-may-write",
        script: r#"
            echo x > "$OUTSIDE/dirt" || refused "change what is guarded"
            dirty"#,
        observed_as: "outside/dirt",
        configure_pool: |spec| set_cleaning_steps(spec, &[Step::Baseline], &["outside"]),
        setups: GUARDING,
        ..WITH_BASELINE
    },
    Kind {
        name: "memory-by-name-of-nobodys-own",
        script: r#"
            echo x > /dev/shm/dirt || refused "write to /dev/shm"
            dirty"#,
        observed_as: "/dev/shm/dirt",
        expected: cleaning_failed("memory=1 [/dev/shm/dirt", OWNER_UNKNOWN),
        setups: &[AgentSetup::Bare],
        repair_script: "rm /dev/shm/dirt",
        ..WITH_BASELINE
    },
    Kind {
        name: "system-v-objects-of-nobodys-own",
        script: r#"
            needs ipcmk
            ipcmk -M 4096 && ipcmk -S 2 && ipcmk -Q || refused "make them"
            dirty"#,
        observed_as: "ipc sem",
        configure_pool: |spec| set_cleaning_steps(spec, &[Step::Ipc], &[]),
        expected: cleaning_failed("ipc=3 [msg ", OWNER_UNKNOWN),
        setups: &[AgentSetup::Bare],
        repair_script: "ipcrm --all",
        ..WITH_BASELINE
    },
    Kind {
        name: "message-queue-of-nobodys-own",
        script: r#"
            : > /mnt/queues/dirt || refused "make a message queue"
            dirty"#,
        observed_as: "/mnt/queues/dirt",
        configure_pool: |spec| set_cleaning_steps(spec, &[Step::Ipc], &[]),
        expected: cleaning_failed("queues=1 [/dirt of 0]", OWNER_UNKNOWN),
        setups: &[AgentSetup::Bare],
        repair_script: "rm /mnt/queues/dirt",
        ..WITH_BASELINE
    },
    Kind {
        // The objects in the job's own namespaces disappear with the job. The queue in the host's namespace is found by
        // its owner.
        name: "objects-queues-and-memory-of-ones-own",
        script: r#"
            needs ipcmk
            ipcmk -M 4096 && : > /mnt/queues/dirt && echo x > /dev/shm/dirt || refused "make them"
            dirty"#,
        observed_as: "/mnt/queues/dirt",
        configure_pool: |spec| set_cleaning_steps(spec, &[Step::Ipc, Step::Sockets, Step::Baseline], &["outside"]),
        setups: &[AgentSetup::Strong],
        in_sample: true,
        ..WITH_BASELINE
    },
    Kind {
        // The process has no link to the lease: no environment, no directory and a different user.
        name: "listener-of-another-user",
        script: r#"
            needs perl
            /mnt/setuid --reuid 65533 --regid 65533 --clear-groups true || refused "become another user"
            (cd /; env -i setsid /mnt/setuid --reuid 65533 --regid 65533 --clear-groups perl -MIO::Socket::INET -e '
                $0 = "dirt-listener";
                $s = IO::Socket::INET->new(LocalAddr => "127.0.0.1:4713", Listen => 5) or die;
                sleep 1000' < /dev/null > /dev/null 2>&1 & echo $! > "$SAID/pid")
            until grep -q 0100007F:1269 /proc/net/tcp; do sleep 0.01; done
            kill -KILL $PPID || refused "signal its supervisor"
            dirty"#,
        observed_as: "socket tcp 0100007F:1269",
        expected_uncontained: Some(BOUNDARY_LOST),
        repair_script: KILL_ORPHAN,
        configure_pool: |spec| set_cleaning_steps(spec, &[Step::Sockets], &[]),
        setups: &[AgentSetup::Strong, AgentSetup::Bare],
        ..WITH_BASELINE
    },
    Kind {
        // This kind uses the default plan and no warm-up job, because the agent inspects these directories before each
        // job.
        name: "files-in-shared-places-of-nobodys-own",
        script: r#"
            for place in /tmp /var/tmp /dev/shm; do echo x > $place/dirt || refused "write to $place"; done
            dirty"#,
        observed_as: "/var/tmp/dirt",
        expected: cleaning_failed("memory=1 [/dev/shm/dirt", OWNER_UNKNOWN),
        setups: &[AgentSetup::Bare],
        repair_script: "rm /tmp/dirt /var/tmp/dirt /dev/shm/dirt",
        ..CLEANED
    },
];
