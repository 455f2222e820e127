//! Jobs that leave things on the host outside their own directories and processes. The agent detects these by comparing
//! the host with its baseline from when the worker was last clean.
//!
//! With containment, most of this is either impossible, or is owned by the worker's user and gets removed. When jobs
//! run as the agent's user, nothing shows who created an item. The worker then goes to Maintenance with a list of the
//! new items, and an operator decides.

use remuda_wire::v1;
use remuda_wire::v1::step::Kind as Step;

use crate::kind::{CLEANED, End, Home, Kind};

/// Sets the cleaning plan to the default steps followed by `more`. A baseline step guards the paths in `guarded`, which
/// are relative to the setup's directory.
fn comparing(spec: &mut v1::PoolSpec, more: &[Step], guarded: &[&str]) {
    let Some(cleaning) = &mut spec.cleaning else { return };
    let home = cleaning.folders[0].split("/scratch").next().unwrap_or_default().to_owned();
    let rules = v1::BaselineRules {
        guarded: guarded.iter().map(|place| format!("{home}/{place}")).collect(),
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
const COMPARED: Kind = Kind { rehearsed: true, pool: |spec| comparing(spec, &[Step::Baseline], &[]), ..CLEANED };

/// The explanation for leftovers that have no identifiable owner, and are only known not to have been in the baseline.
const NOBODYS: &str = "jobs have the agent's user there, so that nothing says whose it is";
const GUARDED: &str = "it is guarded: what was there only an operator has, and the agent changes nothing of it";

const fn left(names: &'static str, why: &'static str) -> End {
    End::Maintenance { reason: "CLEANING_FAILED", names, why }
}

pub(super) const KINDS: &[Kind] = &[
    Kind {
        // The real clock is shared by the whole machine, so the job sets its agent's fake clock.
        name: "clock-set-wrong",
        script: r#"
            [ -e "$CLOCK" ] || lacks libfaketime
            echo +3600 > "$CLOCK" || refused "set the clock"
            dirty"#,
        seen: ".clock file of 6 bytes",
        pool: |spec| {
            if let Some(health) = &mut spec.health {
                health.clock_skew_ms = Some(5_000);
            }
        },
        end: End::Maintenance {
            reason: "CLOCK_SKEW",
            names: "clock skew ms 3",
            why: "which of two clocks is wrong an agent cannot know",
        },
        homes: &[Home::Bare],
        undo: "echo +0 > /mnt/clocks/bare.clock",
        clocked: true,
        ..CLEANED
    },
    Kind {
        name: "crontab-as-root",
        script: r#"
            echo '* * * * * true' > /var/spool/cron/crontabs/dirt || refused "write a crontab"
            dirty"#,
        seen: "crontabs/dirt",
        end: left("timers=1 [/var/spool/cron/crontabs/dirt", NOBODYS),
        undo: "rm /var/spool/cron/crontabs/dirt",
        ..COMPARED
    },
    Kind {
        name: "at-job-as-root",
        script: r#"
            echo true > /var/spool/cron/atjobs/a0000201 || refused "write an at-job"
            dirty"#,
        seen: "atjobs/a0000201",
        end: left("timers=1 [/var/spool/cron/atjobs/a0000201", NOBODYS),
        undo: "rm /var/spool/cron/atjobs/a0000201",
        ..COMPARED
    },
    Kind {
        name: "script-that-cron-runs-each-day",
        script: r#"
            [ -d /etc/cron.daily ] || lacks cron
            echo true > /etc/cron.daily/dirt || refused "write to /etc/cron.daily"
            dirty"#,
        seen: "cron.daily/dirt",
        end: left("schedules=1 [/etc/cron.daily/dirt", NOBODYS),
        homes: &[Home::Strong, Home::Bare],
        undo: "rm /etc/cron.daily/dirt",
        ..COMPARED
    },
    Kind {
        name: "service-that-starts-with-the-host",
        script: r#"
            units=/etc/systemd/system
            [ -d $units ] || lacks systemd
            echo '[Service]' > $units/dirt.service || refused "write a unit file"
            mkdir $units/multi-user.target.wants && ln -s ../dirt.service $units/multi-user.target.wants || exit 1
            dirty"#,
        seen: "system/dirt.service",
        end: left("unit-files=2 [/etc/systemd/system/dirt.service", NOBODYS),
        homes: &[Home::Strong, Home::Bare],
        undo: "rm -r /etc/systemd/system/*",
        ..COMPARED
    },
    Kind {
        name: "guarded-file-changed",
        script: r#"
            printf preciouS > "$OUTSIDE/guarded/file" || refused "change what is guarded"
            dirty"#,
        seen: "guarded/file",
        pool: |spec| comparing(spec, &[Step::Baseline], &["outside/guarded/file"]),
        end: left("outside/guarded/file is file of 8 bytes", GUARDED),
        undo: r#"printf precious > "$HOMEFOLDER/outside/guarded/file""#,
        sample: true,
        ..COMPARED
    },
    Kind {
        // Every job can write to this directory, whether or not it is contained.
        name: "file-in-a-guarded-folder-that-all-may-write",
        script: r#"
            echo x > "$OUTSIDE/dirt" || { [ "$work" = /work ] && refused "write to what is shown"; exit 1; }
            dirty"#,
        seen: "outside/dirt",
        pool: |spec| comparing(spec, &[Step::Baseline], &["outside"]),
        end: left("outside is folder of 3 entries", GUARDED),
        undo: r#"rm "$HOMEFOLDER/outside/dirt""#,
        ..COMPARED
    },
    Kind {
        name: "memory-by-name-of-nobodys-own",
        script: r#"
            echo x > /dev/shm/dirt || refused "write to /dev/shm"
            dirty"#,
        seen: "/dev/shm/dirt",
        end: left("memory=1 [/dev/shm/dirt", NOBODYS),
        homes: &[Home::Bare],
        undo: "rm /dev/shm/dirt",
        ..COMPARED
    },
    Kind {
        name: "system-v-objects-of-nobodys-own",
        script: r#"
            needs ipcmk
            ipcmk -M 4096 && ipcmk -S 2 && ipcmk -Q || refused "make them"
            dirty"#,
        seen: "ipc sem",
        pool: |spec| comparing(spec, &[Step::Ipc], &[]),
        end: left("ipc=3 [msg ", NOBODYS),
        homes: &[Home::Bare],
        undo: "ipcrm --all",
        ..COMPARED
    },
    Kind {
        name: "message-queue-of-nobodys-own",
        script: r#"
            : > /mnt/queues/dirt || refused "make a message queue"
            dirty"#,
        seen: "/mnt/queues/dirt",
        pool: |spec| comparing(spec, &[Step::Ipc], &[]),
        end: left("queues=1 [/dirt of 0]", NOBODYS),
        homes: &[Home::Bare],
        undo: "rm /mnt/queues/dirt",
        ..COMPARED
    },
    Kind {
        // The objects in the job's own namespaces disappear with the job. The queue in the host's namespace is found by
        // its owner.
        name: "objects-queues-and-memory-of-ones-own",
        script: r#"
            needs ipcmk
            ipcmk -M 4096 && : > /mnt/queues/dirt && echo x > /dev/shm/dirt || refused "make them"
            dirty"#,
        seen: "/mnt/queues/dirt",
        pool: |spec| comparing(spec, &[Step::Ipc, Step::Sockets, Step::Baseline], &["outside"]),
        homes: &[Home::Strong],
        sample: true,
        ..COMPARED
    },
    Kind {
        // The process has no link to the lease: no environment, no directory and a different user. The agent adopts it
        // as an orphan.
        name: "listener-of-another-user",
        script: r#"
            needs perl
            /mnt/setuid --reuid 65533 --regid 65533 --clear-groups true || refused "become another user"
            (cd /; env -i setsid /mnt/setuid --reuid 65533 --regid 65533 --clear-groups perl -MIO::Socket::INET -e '
                $0 = "dirt-listener";
                $s = IO::Socket::INET->new(LocalAddr => "127.0.0.1:4713", Listen => 5) or die;
                sleep 1000' < /dev/null > /dev/null 2>&1 &)
            until grep -q 0100007F:1269 /proc/net/tcp; do sleep 0.01; done
            kill -KILL $PPID || refused "signal its supervisor"
            dirty"#,
        seen: "socket tcp 0100007F:1269",
        pool: |spec| comparing(spec, &[Step::Sockets], &[]),
        homes: &[Home::Strong, Home::Bare],
        ..COMPARED
    },
    Kind {
        // This kind uses the default plan and no warm-up job, because the agent inspects these directories before each
        // job.
        name: "files-in-shared-places-of-nobodys-own",
        script: r#"
            for place in /tmp /var/tmp /dev/shm; do echo x > $place/dirt || refused "write to $place"; done
            dirty"#,
        seen: "/var/tmp/dirt",
        end: left("temporary=2 [/tmp/dirt", NOBODYS),
        homes: &[Home::Bare],
        undo: "rm /tmp/dirt /var/tmp/dirt /dev/shm/dirt",
        ..CLEANED
    },
];
