//! Jobs that leave things that only root can create. In a fresh root, all of these disappear together with the root.

use crate::kind::{AgentSetup, CLEANED, Kind};

const IN_A_ROOT: Kind = Kind { setups: &[AgentSetup::Fresh], ..CLEANED };

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "users-and-groups-of-the-system",
        script: r#"
            echo 'dirt:x:0:0::/:/bin/sh' >> /etc/passwd && echo 'dirt:x:0:' >> /etc/group && chown 70000 /etc || exit 1
            dirty"#,
        observed_as: "upper/etc/group",
        in_sample: true,
        ..IN_A_ROOT
    },
    Kind {
        name: "keys-of-the-kernel",
        script: r#"
            needs keyctl
            for ring in @u @us @s; do keyctl add user dirt secret $ring || exit 1; done
            named dirt-keys sleep; "$HOME/dirt-keys" 1000 &
            dirty"#,
        observed_as: "keys of",
        in_sample: true,
        ..IN_A_ROOT
    },
    Kind {
        name: "frozen-daemon-in-groups-of-its-own",
        script: r#"
            group=/sys/fs/cgroup/dirt/inner; mkdir -p $group || exit 1
            named dirt-frozen sleep; setsid "$HOME/dirt-frozen" 1000 & until_runs $! dirt-frozen
            echo $! > $group/cgroup.procs && echo 1 > $group/cgroup.freeze || exit 1
            dirty"#,
        observed_as: "job/dirt/inner",
        in_sample: true,
        ..IN_A_ROOT
    },
    Kind {
        name: "the-whole-root-frozen",
        script: r#"
            named dirt-frozen sleep; "$HOME/dirt-frozen" 1000 & until_runs $! dirt-frozen
            dirty; echo 1 > /sys/fs/cgroup/init/cgroup.freeze"#,
        observed_as: "process dirt-frozen",
        ..IN_A_ROOT
    },
    Kind {
        name: "its-first-process-stopped-and-its-proc-hidden",
        script: r#"
            named dirt-hidden sleep; "$HOME/dirt-hidden" 1000 & until_runs $! dirt-hidden
            mount -t tmpfs dirt /proc && mount -t tmpfs dirt /dev && kill -STOP $PPID || exit 1
            dirty"#,
        observed_as: "process dirt-hidden",
        ..IN_A_ROOT
    },
    Kind {
        name: "interfaces-routes-and-namespaces",
        script: r#"
            ip link add dirt type bridge && ip link set dirt up && ip route add default dev dirt && ip netns add dirt || exit 1
            named dirt-inner sleep; ip netns exec dirt unshare -mpf "$HOME/dirt-inner" 1000 &
            dirty"#,
        observed_as: "process dirt-inner",
        ..IN_A_ROOT
    },
];
