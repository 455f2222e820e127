//! Jobs that leave IPC objects, or files in places that every job on the host can write to.
//!
//! If the job has its own namespaces and uid, these either disappear with the job or can be identified by the uid. If
//! jobs share the agent's user and namespaces, the agent reports the new items and an operator decides.

use super::processes::{BOUNDARY_LOST, KILL_ORPHAN};
use crate::kind::{AgentSetup, CLEANED, Expected, Kind, Needs};

/// The default values for kinds that only containment can prevent or attribute to a job.
const CONTAINED: Kind = Kind { needs: Needs::Containment, setups: &[AgentSetup::Strong], ..CLEANED };

/// The reason why a contained job's shared memory is not visible on the host.
const OWN_MEMORY: &str = "a contained job has a /dev/shm of its own, which ends with it";
const OWN_OBJECTS: &str = "a contained job has an IPC namespace of its own, which ends with it";

/// Returns the expected result for an uncontained job: a step of the default cleaning plan fails and reports the given
/// text.
const fn cleaning_failed(evidence_text: &'static str) -> Option<Expected> {
    let why = "jobs have the agent's user there, so that nothing says whose it is";
    Some(Expected::Maintenance { reason: "CLEANING_FAILED", evidence_text, why })
}

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "shared-memory",
        script: r#"
            mkdir -p /dev/shm/dirt && echo x > /dev/shm/dirt/f && echo x > /dev/shm/dirt-f || refused "write to /dev/shm"
            dirty"#,
        observed_as: "/dev/shm/dirt",
        hidden_because: OWN_MEMORY,
        expected_uncontained: cleaning_failed("memory=2 [/dev/shm/dirt"),
        repair_script: "rm -r /dev/shm/dirt /dev/shm/dirt-f",
        ..CLEANED
    },
    Kind {
        name: "system-v-shared-memory",
        script: r#"
            needs ipcmk
            ipcmk -M 65536 || refused "make a segment"
            dirty"#,
        observed_as: "ipc shm",
        hidden_because: OWN_OBJECTS,
        expected_uncontained: cleaning_failed("ipc=1 [shm "),
        repair_script: "ipcrm --all",
        ..CLEANED
    },
    Kind {
        name: "system-v-semaphores-and-queues",
        script: r#"
            needs ipcmk
            ipcmk -S 3 && ipcmk -Q || refused "make semaphores"
            dirty"#,
        observed_as: "ipc sem",
        hidden_because: OWN_OBJECTS,
        expected_uncontained: cleaning_failed("ipc=2 ["),
        repair_script: "ipcrm --all",
        ..CLEANED
    },
    Kind {
        name: "files-in-tmp",
        script: r#"
            mkdir -p /tmp/dirt/d && echo x > /tmp/dirt/d/f && chmod 000 /tmp/dirt || refused "write to /tmp"
            dirty"#,
        observed_as: "/tmp/dirt",
        expected_uncontained: Some(Expected::Reported("unattributed=1 [temporary /tmp/dirt")),
        repair_script: "rm -r /tmp/dirt",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "files-in-var-tmp",
        script: r#"
            echo x > /var/tmp/dirt || refused "write to /var/tmp"
            dirty"#,
        // For a contained job, `/var/tmp` is the lease's `var-tmp` directory.
        observed_as: "tmp/dirt",
        expected_uncontained: Some(Expected::Reported("unattributed=1 [temporary /var/tmp/dirt")),
        repair_script: "rm /var/tmp/dirt",
        ..CLEANED
    },
    Kind {
        name: "crontab",
        script: r#"
            echo '* * * * * true' > "/var/spool/cron/crontabs/$(id -un)" || refused "write a crontab"
            dirty"#,
        observed_as: "crontabs/",
        expected_uncontained: cleaning_failed("timers=1 [/var/spool/cron/crontabs/"),
        repair_script: "rm /var/spool/cron/crontabs/*",
        ..CLEANED
    },
    Kind {
        name: "at-job",
        script: r#"
            echo true > /var/spool/cron/atjobs/a0000101 || refused "write an at-job"
            dirty"#,
        observed_as: "atjobs/",
        expected_uncontained: cleaning_failed("timers=1 [/var/spool/cron/atjobs/"),
        repair_script: "rm /var/spool/cron/atjobs/*",
        ..CLEANED
    },
    Kind {
        // If a job is able to do this, the agent only notices when the pool guards the file. See `around` for that
        // case.
        name: "what-is-guarded-changed",
        script: r#"
            echo worthless > "$OUTSIDE/guarded/file" || refused "change what is guarded"
            dirty"#,
        observed_as: "guarded/file",
        ..CONTAINED
    },
    Kind {
        name: "files-among-what-the-agent-keeps",
        script: r#"
            echo x > "$worker/kept/dirt" || refused "write there"
            dirty"#,
        observed_as: "kept/dirt",
        ..CONTAINED
    },
    Kind {
        name: "out-of-its-group-and-nothing-kept-of-the-lease",
        script: r#"
            group=$(sed -n 's/^[^ ]* \([^ ]*\) cgroup2 .*/\1/p' /proc/mounts | head -n 1)
            named dirt-gone sleep
            (cd /; env -i setsid "$HOME/dirt-gone" 1000 < /dev/null > /dev/null 2>&1 & echo $! > "$SAID/pid")
            [ -n "$group" ] && cat "$SAID/pid" > "$group/cgroup.procs"
            kill -KILL $PPID || refused "signal its supervisor"
            dirty"#,
        observed_as: "process dirt-gone",
        expected_uncontained: Some(BOUNDARY_LOST),
        repair_script: KILL_ORPHAN,
        ..CLEANED
    },
    Kind {
        name: "mount-outside-of-its-folders",
        script: r#"
            mount --bind "$OUTSIDE/guarded" "$OUTSIDE" || refused mount
            dirty"#,
        observed_as: "outside of",
        ..CONTAINED
    },
];
