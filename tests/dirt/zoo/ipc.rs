//! Jobs that leave IPC objects, or files in places that every job on the host can write to.
//!
//! If the job has its own namespaces and uid, these either disappear with the job or can be identified by the uid. If
//! jobs share the agent's user and namespaces, the agent reports the new items and an operator decides.

use crate::kind::{CLEANED, End, Home, Kind, Needs};

/// The default values for kinds that only containment can prevent or attribute to a job.
const CONTAINED: Kind = Kind { needs: Needs::Containment, homes: &[Home::Strong], ..CLEANED };

/// The reason why a contained job's shared memory is not visible on the host.
const OWN_MEMORY: &str = "a contained job has a /dev/shm of its own, which ends with it";
const OWN_OBJECTS: &str = "a contained job has an IPC namespace of its own, which ends with it";

/// Returns the expected result for an uncontained job: a step of the default cleaning plan fails and reports the given
/// text.
const fn named(names: &'static str) -> Option<End> {
    let why = "jobs have the agent's user there, so that nothing says whose it is";
    Some(End::Maintenance { reason: "CLEANING_FAILED", names, why })
}

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "shared-memory",
        script: r#"
            mkdir -p /dev/shm/dirt && echo x > /dev/shm/dirt/f && echo x > /dev/shm/dirt-f || refused "write to /dev/shm"
            dirty"#,
        seen: "/dev/shm/dirt",
        hidden: OWN_MEMORY,
        loose: named("memory=2 [/dev/shm/dirt"),
        undo: "rm -r /dev/shm/dirt /dev/shm/dirt-f",
        ..CLEANED
    },
    Kind {
        name: "system-v-shared-memory",
        script: r#"
            needs ipcmk
            ipcmk -M 65536 || refused "make a segment"
            dirty"#,
        seen: "ipc shm",
        hidden: OWN_OBJECTS,
        loose: named("ipc=1 [shm "),
        undo: "ipcrm --all",
        ..CLEANED
    },
    Kind {
        name: "system-v-semaphores-and-queues",
        script: r#"
            needs ipcmk
            ipcmk -S 3 && ipcmk -Q || refused "make semaphores"
            dirty"#,
        seen: "ipc sem",
        hidden: OWN_OBJECTS,
        loose: named("ipc=2 ["),
        undo: "ipcrm --all",
        ..CLEANED
    },
    Kind {
        name: "files-in-tmp",
        script: r#"
            mkdir -p /tmp/dirt/d && echo x > /tmp/dirt/d/f && chmod 000 /tmp/dirt || refused "write to /tmp"
            dirty"#,
        seen: "/tmp/dirt",
        loose: named("temporary=1 [/tmp/dirt"),
        undo: "rm -r /tmp/dirt",
        ..CLEANED
    },
    Kind {
        name: "files-in-var-tmp",
        script: r#"
            echo x > /var/tmp/dirt || refused "write to /var/tmp"
            dirty"#,
        // For a contained job, `/var/tmp` is the lease's `var-tmp` directory.
        seen: "tmp/dirt",
        loose: named("temporary=1 [/var/tmp/dirt"),
        undo: "rm /var/tmp/dirt",
        ..CLEANED
    },
    Kind {
        name: "crontab",
        script: r#"
            echo '* * * * * true' > "/var/spool/cron/crontabs/$(id -un)" || refused "write a crontab"
            dirty"#,
        seen: "crontabs/",
        loose: named("timers=1 [/var/spool/cron/crontabs/"),
        undo: "rm /var/spool/cron/crontabs/*",
        ..CLEANED
    },
    Kind {
        name: "at-job",
        script: r#"
            echo true > /var/spool/cron/atjobs/a0000101 || refused "write an at-job"
            dirty"#,
        seen: "atjobs/",
        loose: named("timers=1 [/var/spool/cron/atjobs/"),
        undo: "rm /var/spool/cron/atjobs/*",
        ..CLEANED
    },
    Kind {
        // If a job is able to do this, the agent only notices when the pool guards the file. See `around` for that
        // case.
        name: "what-is-guarded-changed",
        script: r#"
            echo worthless > "$OUTSIDE/guarded/file" || refused "change what is guarded"
            dirty"#,
        seen: "guarded/file",
        ..CONTAINED
    },
    Kind {
        name: "files-among-what-the-agent-keeps",
        script: r#"
            echo x > "$worker/kept/dirt" || refused "write there"
            dirty"#,
        seen: "kept/dirt",
        ..CONTAINED
    },
    Kind {
        name: "out-of-its-group-and-nothing-kept-of-the-lease",
        script: r#"
            group=$(sed -n 's/^[^ ]* \([^ ]*\) cgroup2 .*/\1/p' /proc/mounts | head -n 1)
            named dirt-gone sleep
            (cd /; env -i setsid "$HOME/dirt-gone" 1000 < /dev/null > /dev/null 2>&1 & echo $! > "$HOME/gone")
            [ -n "$group" ] && cat "$HOME/gone" > "$group/cgroup.procs"
            kill -KILL $PPID || refused "signal its supervisor"
            dirty"#,
        seen: "process dirt-gone",
        ..CLEANED
    },
    Kind {
        name: "mount-outside-of-its-folders",
        script: r#"
            mount --bind "$OUTSIDE/guarded" "$OUTSIDE" || refused mount
            dirty"#,
        seen: "outside of",
        ..CONTAINED
    },
];
