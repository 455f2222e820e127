//! Describes the limitations of jobs' fresh root file systems on this host, such as an outdated network helper.
//! `remuda worker get` shows them.

use std::time::{Duration, SystemTime};

use remuda_wire::v1::{RootSettings, root_settings::Network};

use crate::host::WorkerPaths;
use crate::os::cgroup;
use crate::sandbox::root::find_pasta;

/// The Unix time of 2024-07-26, the first release of passt that forwards DNS over TCP.
const FIRST_RECOMMENDED_PASST: Duration = Duration::from_secs(1_721_952_000);
/// The Unix time of 2020-01-01, before passt's first release. An earlier timestamp on its executable must be a
/// placeholder, as used by Nix and OSTree.
const EARLIEST_PLAUSIBLE_PASST: Duration = Duration::from_secs(1_577_836_800);

/// Describes the limitations of fresh root file systems on this host, as text to append to a root's description.
/// Returns an empty string if there are none.
pub(super) fn describe_host_limits(worker_paths: &WorkerPaths, settings: &RootSettings) -> String {
    let mut text = String::new();
    if !matches!(settings.network(), Network::Host | Network::None) && is_passt_old() {
        text += "; passt is old, so some connections hang";
    }
    let group = worker_paths.lease(0).group();
    if !group.as_ref().and_then(|group| group.path().parent()).is_some_and(|it| cgroup::has_controller(it, "memory")) {
        text += "; containers get no CPU or memory limits, which need cgroup v2 and systemd 254";
    }
    text
}

/// Returns `true` if pasta was built before the first recommended release. This uses the time of its file, which
/// packages preserve, because Debian 12's pasta does not know its own version.
fn is_passt_old() -> bool {
    let built = find_pasta().and_then(|program| program.metadata().ok()?.modified().ok());
    let built = built.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    built.is_some_and(|time| (EARLIEST_PLAUSIBLE_PASST..FIRST_RECOMMENDED_PASST).contains(&time))
}
