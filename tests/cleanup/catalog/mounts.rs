//! Jobs that leave mounts behind. An unprivileged job is not permitted to mount anything.

use std::time::Duration;

use crate::kind::{AgentSetup, CLEANED, Expected, Kind};

/// The setups on which a job may be able to mount.
const ROOT: &[AgentSetup] = &AgentSetup::ROOT;

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "bind-mount-of-what-is-guarded",
        script: r#"
            mkdir m; mount --bind "$OUTSIDE/guarded" m || refused mount
            dirty"#,
        observed_as: "work/m of",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "file-system-in-the-work-folder",
        script: r#"
            mkdir m; mount -t tmpfs dirt m || refused mount
            mkdir -p m/d; echo x > m/d/f; mkdir m/n; mount -t tmpfs dirt m/n; echo x > m/n/f; exec 3> m/n/open; rm m/n/open
            named dirt-busy sleep; cd m/n; "$HOME/dirt-busy" 1000 &
            dirty"#,
        observed_as: "work/m/n of",
        setups: ROOT,
        ..CLEANED
    },
    Kind {
        name: "mount-over-the-work-folder",
        script: r#"
            echo x > below; mount --bind "$OUTSIDE/guarded" "$work" || refused mount
            dirty"#,
        observed_as: "work of",
        setups: ROOT,
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "mount-over-the-workers-folder",
        script: r#"
            sleep 0.3; mount -t tmpfs dirt "$worker" || refused mount
            dirty"#,
        observed_as: "mount /mnt/",
        setups: ROOT,
        ..CLEANED
    },
    Kind {
        name: "mount-over-the-further-folder",
        script: r#"
            echo x > "$SCRATCH/below"; mount --bind "$OUTSIDE/guarded" "$SCRATCH" || refused mount
            dirty"#,
        observed_as: "/scratch/",
        setups: ROOT,
        ..CLEANED
    },
    Kind {
        name: "fifty-mounts-on-one-another",
        script: r#"
            mkdir m; i=0; while [ $i -lt 50 ]; do mount -t tmpfs dirt m || refused mount; i=$((i + 1)); done
            echo x > m/f
            dirty"#,
        observed_as: "work/m of",
        setups: ROOT,
        ..CLEANED
    },
    Kind {
        name: "mount-at-a-name-that-is-no-text",
        script: r#"
            name=$(printf 'a b\n\377c'); mkdir "$name"; mount --bind "$OUTSIDE/guarded" "$name" || refused mount
            dirty"#,
        observed_as: r"work/a\040b\012",
        setups: ROOT,
        ..CLEANED
    },
    Kind {
        name: "overlay-in-the-work-folder",
        script: r#"
            mkdir up wrk m
            mount -t overlay -o "lowerdir=$OUTSIDE/guarded,upperdir=$work/up,workdir=$work/wrk" dirt m 2> /dev/null \
                || lacks "overlay on this file system"
            rm m/file; echo x > m/new
            dirty"#,
        observed_as: "work/m of",
        setups: ROOT,
        ..CLEANED
    },
    Kind {
        name: "file-mounted-over-a-file",
        script: r#"
            echo x > f; mount --bind "$OUTSIDE/guarded/file" f || refused mount
            dirty"#,
        observed_as: "work/f of",
        setups: ROOT,
        ..CLEANED
    },
    Kind {
        // This mount hides the agent's state directory, including that of every other worker, so no worker's cleaning
        // may remove it. The agent cannot record anything there, so it starts no cleaning run and the registry times
        // out.
        name: "mount-over-the-agents-state",
        script: r#"
            state=$(cd "$worker/../.." && pwd -P)
            sleep 0.3; mount -t tmpfs dirt "$state" || refused mount
            dirty"#,
        observed_as: "state of",
        configure_pool: |spec| {
            if let Some(cleaning) = &mut spec.cleaning {
                cleaning.start_within = Duration::from_secs(2).try_into().ok();
            }
        },
        expected: Expected::Maintenance {
            reason: "CLEANING_TIMED_OUT",
            evidence_text: "",
            why: "it hides the agent's own records, and with them whose anything is",
        },
        setups: ROOT,
        repair_script: r#"umount "$HOMEFOLDER/state""#,
        ..CLEANED
    },
];
