//! The shared fixture for the fresh root tests: a machine that can create roots, a minimal root file system and shell
//! helpers.

use anyhow::{Result, ensure};

use crate::machine::Machine;
use crate::permit::Permit;

/// Shell helpers for the fresh root tests.
///
/// * `~/system` is a root file system with one static program, so that Remuda cannot rely on any library in it.
/// * `dev ARGS` starts a cluster with one worker, which stops when the shell exits.
/// * `set_root SETTING...` updates the pool and waits until the host has built the root or given up.
/// * `left` waits until the worker is free and counts the agent's cgroups and lease directories.
const SHELL_HELPERS: &str = r#"
system() {
    mkdir -p "$1"/{bin,etc,root,usr/share/doc,var/lib} && cp "$(command -v busybox)" "$1/bin/" && chmod -R a+rX "$1"
    for name in $(busybox --list); do [ -e "$1/bin/$name" ] || ln -s busybox "$1/bin/$name"; done
    printf 'root:x:0:0::/root:/bin/sh\njoe:x:1000:1000::/:/bin/sh\n' > "$1/etc/passwd"; printf 'root:x:0:\njoe:x:1000:\n' > "$1/etc/group"
}
[ -d ~/system ] || system ~/system
dev() {
    rm -rf ~/dev ~/ready; remuda dev --data-dir ~/dev --base-port 0 --replicas 1 --workers ${WORKERS:-1} "$@" > ~/ready 2> ~/dev.log &
    DEV=$!; trap 'kill $DEV 2> /dev/null; wait' EXIT; when "grep -q ready ~/ready || ! kill -0 $DEV"
    export REMUDA_ENDPOINTS=$(head -n 1 ~/ready)
}
fact() { remuda worker get w-1 | sed -n "s/^$1  *//p"; }
free() { when '[ "$(fact state)" = Available ]'; }
set_root() {
    remuda pool update default "${@/#/--set=}" > /dev/null || return
    when 'remuda worker get w-1 | grep -E "^state +(Available|Maintenance)" && ! fact root | grep "being made"'
}
groups_of() { grep -o '"/sys[^"]*' "${1:-$HOME/dev/agent-1}/host.json" | cut -c 2-; }
left() { free; echo $(find "$(groups_of)" ~/dev/agent-1/workers/*/leases -mindepth 1 -maxdepth 1 -type d | wc -l); }
job() { remuda run --wait 20s --wait-clean "${@:2}" -- sh -c "$1"; }
"#;

/// A test machine that supports fresh roots and runs its cases one at a time.
pub(crate) struct RootHost {
    pub(crate) machine: Machine,
    _permit: Option<Permit>,
}

impl RootHost {
    /// Creates a host on which each case starts its own cluster. Returns `None` if this machine does not support fresh
    /// roots, which is an error in CI.
    pub(crate) fn bare() -> Result<Option<Self>> {
        let machine = Machine::bare()?;
        let support_check =
            "[ $(id -u) = 0 ] && type busybox pasta nft && grep -q cgroup2 /proc/mounts && unshare -mnU true";
        if !machine.types(support_check)?.status.success() {
            ensure!(std::env::var_os("CI").is_none(), "may not be skipped here: {support_check}");
            eprintln!("skipped: fresh roots take root, cgroup v2, and the packages passt, nftables and busybox-static");
            return Ok(None);
        }
        Ok(Some(Self { machine, _permit: Some(Permit::take()) }))
    }

    /// Creates a host whose cases share a cluster with one worker. Roots are built from `from`, or by default from the
    /// minimal system.
    pub(crate) fn with_dev(from: Option<&str>) -> Result<Option<Self>> {
        let Some(mut host) = Self::bare()? else { return Ok(None) };
        host.machine.ok(SHELL_HELPERS)?;
        let small = host.machine.path("system").display().to_string();
        host.machine.start_dev(&["--workers", "1", "--root", from.unwrap_or(&small)])?;
        Ok(Some(host))
    }

    /// Runs cases like [`Machine::shows`], with the shell helpers defined.
    pub(crate) fn shows(&self, cases: &[(&str, &str, &str)]) -> Result<()> {
        let lines: Vec<String> = cases.iter().map(|(_, lines, _)| format!("{SHELL_HELPERS}{lines}")).collect();
        let cases: Vec<_> = cases.iter().zip(&lines).map(|(case, lines)| (case.0, lines.as_str(), case.2)).collect();
        self.machine.shows(&cases)
    }

    /// Runs one case like [`Self::shows`], in its own mount and network namespaces.
    pub(crate) fn shows_apart(&self, lines: &str, expected: &str) -> Result<()> {
        let when = r#"when() { until eval "$1" > /dev/null 2>&1; do sleep 0.05; done; }"#;
        std::fs::write(self.machine.path("apart"), format!("{when}\nip link set lo up\n{SHELL_HELPERS}{lines}"))?;
        self.machine.shows(&[("apart", "unshare --mount --propagation private --net bash ~/apart", expected)])
    }
}
