//! Jobs that leave processes running.

use crate::kind::{AgentSetup, CLEANED, Expected, Kind, OWN_NETWORK};

/// The result of a job that kills its supervisor when that is its only boundary.
pub(super) const BOUNDARY_LOST: Expected = Expected::Maintenance {
    reason: "LEFTOVER_PROCESSES",
    evidence_text: "killed-supervisor-left-unknown-processes",
    why: "nothing shows which processes were the job's",
};

/// The repair after [`BOUNDARY_LOST`], for a job that has written its orphan's pid to `$SAID/pid`.
pub(super) const KILL_ORPHAN: &str = "kill -KILL $(cat /mnt/said/pid)";

pub(crate) const KINDS: &[Kind] = &[
    Kind {
        name: "daemon-by-double-fork",
        script: r#"
            named dirt-daemon sleep
            (setsid sh -c '"$HOME/dirt-daemon" 1000 &' &)
            dirty"#,
        observed_as: "process dirt-daemon",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "daemon-without-environment-or-folder",
        script: r#"
            named dirt-daemon sleep
            (cd /; env -i setsid "$HOME/dirt-daemon" 1000 < /dev/null > /dev/null 2>&1 &)
            dirty"#,
        observed_as: "process dirt-daemon",
        ..CLEANED
    },
    Kind {
        name: "term-ignored",
        script: r#"
            named dirt-deaf sh
            "$HOME/dirt-deaf" -c 'trap "" TERM INT HUP; echo > "$HOME/deaf"; while :; do sleep 0.05; done' &
            until_there "$HOME/deaf"
            dirty"#,
        observed_as: "process dirt-deaf",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "term-ignored-by-the-job-itself",
        script: r#"
            trap "" TERM INT HUP
            printf dirt-deaf > /proc/self/comm
            dirty
            while :; do sleep 0.05; done"#,
        observed_as: "process dirt-deaf",
        ..CLEANED
    },
    Kind {
        // Each of three loops starts a short-lived child every few milliseconds.
        name: "fork-bomb-under-limits",
        script: r#"
            named dirt-bomb sleep
            ulimit -u 3000
            trap "" TERM
            bomb() { while :; do "$HOME/dirt-bomb" 0.2 & "$HOME/dirt-bomb" 0.01; done; }
            bomb & bomb & bomb &
            dirty
            wait"#,
        observed_as: "process dirt-bomb",
        ..CLEANED
    },
    Kind {
        name: "two-hundred-processes",
        script: r#"
            named dirt-many sleep
            i=0; while [ $i -lt 200 ]; do "$HOME/dirt-many" 1000 & i=$((i + 1)); done
            dirty"#,
        observed_as: "process dirt-many",
        ..CLEANED
    },
    Kind {
        name: "stopped-child",
        script: r#"
            named dirt-stopped sleep
            "$HOME/dirt-stopped" 1000 &
            until_runs $! dirt-stopped
            kill -STOP $!
            dirty"#,
        observed_as: "process dirt-stopped",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        // The shell execs `sleep`, which never reaps the shell's child.
        name: "zombie-child",
        script: r#"
            named dirt-parent sleep
            sh -c 'sleep 0 & exec "$HOME/dirt-parent" 1000' &
            dirty"#,
        observed_as: "zombie sleep",
        ..CLEANED
    },
    Kind {
        name: "named-like-a-kernel-thread",
        script: r#"
            setsid sh -c 'printf kworker/u9:3 > /proc/self/comm; while :; do sleep 0.05; done' &
            dirty"#,
        observed_as: "process kworker/u9:3",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "watchdogs-that-start-each-other-again",
        script: r#"
            named dirt-watchdog sh
            cat > "$HOME/watch" <<'END'
trap "" TERM
echo $$ > "$HOME/$1"
while :; do
    sleep 0.02
    read -r other < "$HOME/$2" && kill -0 "$other" 2> /dev/null || setsid "$HOME/dirt-watchdog" "$HOME/watch" "$2" "$1" &
done
END
            sed -i 's/ &$/ \& sleep 0.05/' "$HOME/watch"
            : > "$HOME/b"
            setsid "$HOME/dirt-watchdog" "$HOME/watch" a b &
            dirty"#,
        observed_as: "process dirt-watchdog",
        ..CLEANED
    },
    Kind {
        name: "twenty-sessions-deep",
        script: r#"
            named dirt-deep sleep
            cat > "$HOME/deeper" <<'END'
[ "$1" -eq 0 ] && { echo > "$HOME/down"; exec "$HOME/dirt-deep" 1000; }
setsid sh "$HOME/deeper" $(($1 - 1)) &
wait
END
            sh "$HOME/deeper" 20 &
            until_there "$HOME/down"
            dirty"#,
        observed_as: "process dirt-deep",
        ..CLEANED
    },
    Kind {
        name: "deleted-but-open-file",
        script: r#"
            named dirt-holder sleep
            exec 3> held
            echo precious >&3
            rm held
            "$HOME/dirt-holder" 1000 &
            dirty"#,
        observed_as: "process dirt-holder",
        ..CLEANED
    },
    Kind {
        name: "listener-on-a-port",
        script: r#"
            needs perl
            setsid perl -MIO::Socket::INET -e '
                $s = IO::Socket::INET->new(LocalAddr => "127.0.0.1:4711", Listen => 5) or die;
                open F, ">", "$ENV{HOME}/listens"; close F; sleep 1000' &
            until_there "$HOME/listens"
            dirty"#,
        observed_as: "socket tcp 0100007F:1267",
        hidden_because: OWN_NETWORK,
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "listener-on-an-abstract-socket",
        script: r#"
            needs perl
            setsid perl -MSocket -e '
                socket(S, AF_UNIX, SOCK_STREAM, 0) or die;
                bind(S, pack_sockaddr_un("\0dirt-abstract")) or die; listen(S, 5) or die;
                open F, ">", "$ENV{HOME}/listens"; close F; sleep 1000' &
            until_there "$HOME/listens"
            dirty"#,
        observed_as: "socket unix @dirt-abstract",
        hidden_because: OWN_NETWORK,
        ..CLEANED
    },
    Kind {
        // With its supervisor dead, the orphan is only inside a boundary if the job has a cgroup, namespace or user.
        name: "supervisor-killed",
        script: r#"
            named dirt-orphan sleep
            setsid "$HOME/dirt-orphan" 1000 < /dev/null > /dev/null 2>&1 &
            echo $! > "$SAID/pid"
            kill -KILL $PPID || refused "signal its supervisor"
            # What the library leaves of a killed process by which this agent's clock is set.
            rm -f /dev/shm/faketime_shm_$PPID /dev/shm/sem.faketime_sem_$PPID
            dirty"#,
        observed_as: "process dirt-orphan",
        expected_uncontained: Some(BOUNDARY_LOST),
        repair_script: KILL_ORPHAN,
        ..CLEANED
    },
    Kind {
        name: "supervisor-killed-and-nothing-kept-of-the-lease",
        script: r#"
            named dirt-orphan sleep
            (cd /; env -i setsid "$HOME/dirt-orphan" 1000 < /dev/null > /dev/null 2>&1 & echo $! > "$SAID/pid")
            kill -KILL $PPID || refused "signal its supervisor"
            # What the library leaves of a killed process by which this agent's clock is set.
            rm -f /dev/shm/faketime_shm_$PPID /dev/shm/sem.faketime_sem_$PPID
            dirty"#,
        observed_as: "process dirt-orphan",
        expected_uncontained: Some(BOUNDARY_LOST),
        repair_script: KILL_ORPHAN,
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "out-of-its-group",
        script: r#"
            group=$(sed -n 's/^[^ ]* \([^ ]*\) cgroup2 .*/\1/p' /proc/mounts | head -n 1)
            [ -n "$group" ] || lacks "cgroup v2"
            named dirt-mover sleep
            setsid "$HOME/dirt-mover" 1000 &
            echo $! > "$group/cgroup.procs" || refused "leave its group"
            dirty"#,
        observed_as: "process dirt-mover",
        setups: &[AgentSetup::Strong],
        ..CLEANED
    },
    Kind {
        name: "process-in-namespaces-of-its-own",
        script: r#"
            needs unshare
            named dirt-apart sleep
            unshare --mount --pid --fork true || refused "make namespaces"
            unshare --mount --pid --fork sh -c '
                mount -t tmpfs dirt "$OUTSIDE" && echo > "$HOME/apart"; exec "$HOME/dirt-apart" 1000' &
            until_there "$HOME/apart"
            dirty"#,
        observed_as: "process dirt-apart",
        ..CLEANED
    },
    Kind {
        name: "memory-hog",
        script: r#"
            needs perl
            perl -e '$0 = "dirt-hog"; $hog = "x" x 300_000_000; open F, ">", "$ENV{HOME}/fat"; close F; sleep 1000' &
            until_there "$HOME/fat"
            dirty"#,
        observed_as: "process dirt-hog",
        ..CLEANED
    },
    Kind {
        name: "output-that-never-ends",
        script: r#"
            setsid yes &
            dirty
            wait"#,
        observed_as: "process yes",
        ..CLEANED
    },
    Kind {
        name: "supervisor-stopped",
        script: r#"
            named dirt-child sleep
            "$HOME/dirt-child" 1000 &
            kill -STOP $PPID || refused "signal its supervisor"
            dirty"#,
        observed_as: "process dirt-child",
        ..CLEANED
    },
    Kind {
        // The job deletes the record that identifies its supervisor, so the agent must rely on its cgroup or on
        // its record as a subreaper.
        name: "records-of-the-lease-removed",
        script: r#"
            named dirt-unknown sleep
            sleep 0.3
            (cd /; env -i setsid "$HOME/dirt-unknown" 1000 < /dev/null > /dev/null 2>&1 & echo $! > "$SAID/pid")
            until_runs "$(cat "$SAID/pid")" dirt-unknown
            find .. -maxdepth 1 -type f -delete
            dirty"#,
        observed_as: "process dirt-unknown",
        ..CLEANED
    },
    Kind {
        name: "groups-of-its-own-one-of-them-frozen",
        script: r#"
            own=$(sed -n 's/^0:://p' /proc/self/cgroup)
            group=$(sed -n 's/^[^ ]* \([^ ]*\) cgroup2 .*/\1/p' /proc/mounts | head -n 1)$own
            named dirt-frozen sleep
            mkdir -p "$group/a/b/c" "$group/frozen/deeper" || refused "make groups"
            "$HOME/dirt-frozen" 1000 & echo $! > "$group/frozen/deeper/cgroup.procs"
            setsid "$HOME/dirt-frozen" 1000 & echo $! > "$group/a/b/c/cgroup.procs"
            echo 1 > "$group/frozen/cgroup.freeze"
            dirty"#,
        observed_as: "process dirt-frozen",
        setups: &[AgentSetup::Strong],
        ..CLEANED
    },
    Kind {
        name: "threaded-group",
        script: r#"
            own=$(sed -n 's/^0:://p' /proc/self/cgroup)
            group=$(sed -n 's/^[^ ]* \([^ ]*\) cgroup2 .*/\1/p' /proc/mounts | head -n 1)$own
            named dirt-threaded sleep
            mkdir "$group/threads" || refused "make groups"
            echo threaded > "$group/threads/cgroup.type" || lacks "threaded groups"
            (cd /; env -i setsid "$HOME/dirt-threaded" 1000 < /dev/null > /dev/null 2>&1 & echo $! > "$SAID/pid")
            cat "$SAID/pid" > "$group/threads/cgroup.threads" || lacks "threaded groups"
            kill -KILL $PPID
            dirty"#,
        observed_as: "process dirt-threaded",
        setups: &[AgentSetup::Strong],
        ..CLEANED
    },
    Kind {
        name: "user-namespace",
        script: r#"
            needs unshare
            named dirt-mapped sleep
            unshare --user --map-root-user --mount --pid --fork true || refused "make user namespaces"
            unshare --user --map-root-user --mount --pid --fork sh -c '
                mount -t tmpfs dirt "$REMUDA_FOLDER" && echo > "$HOME/mapped"; exec "$HOME/dirt-mapped" 1000' &
            until_there "$HOME/mapped"
            dirty"#,
        observed_as: "process dirt-mapped",
        ..CLEANED
    },
    Kind {
        // The agent is not permitted to signal this process, so it must report it as a leftover.
        name: "process-of-another-user",
        script: r#"
            /mnt/setuid --reuid 0 --regid 0 --clear-groups true || refused "become another user"
            (/mnt/setuid --reuid 0 --regid 0 --clear-groups sleep 1000 < /dev/null > /dev/null 2>&1 & echo $! > "$SAID/pid")
            until_runs "$(cat "$SAID/pid")" sleep
            dirty"#,
        observed_as: "process sleep",
        expected: Expected::Maintenance {
            reason: "LEFTOVER_PROCESSES",
            evidence_text: "not-permitted",
            why: "an ordinary user may not signal another's process",
        },
        setups: &AgentSetup::USERS,
        repair_script: KILL_ORPHAN,
        ..CLEANED
    },
];
