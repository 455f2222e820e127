//! Reports details of a replica's host and process: its admin endpoint, disk usage, start time, backups, connections
//! and CPU time.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use remuda_wire::raft::v1::{HostStatus, ScheduledBackups};
use rustix::time::{ClockId, clock_gettime};

use crate::config::ServerConfig;
use crate::raft::HostProbe;
use crate::tasks::backups::Backups;
use crate::transport::connection_limit::ClientConnections;

/// Returns a function that reports the current host status. The function does not keep the replica alive.
pub(crate) fn status_probe(
    settings: &ServerConfig,
    backups: &Arc<Backups>,
    connections: ClientConnections,
) -> HostProbe {
    let scheme = if settings.protects_admin() { "https" } else { "http" };
    let admin_endpoint = format!("{scheme}://{}", settings.admin_endpoint());
    let data_dir = settings.data_dir.clone();
    let snapshot_entries = settings.raft.snapshot_entries;
    let backups = Arc::downgrade(backups);
    let started_unix_ms = unix_ms(SystemTime::now());

    Box::new(move || {
        let (disk_free_bytes, disk_total_bytes) = rustix::fs::statvfs(&data_dir).map_or((0, 0), |disk| {
            (disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize))
        });
        let backups = backups.upgrade().map(|backups| (backups.every(), backups.standing()));

        HostStatus {
            admin_endpoint: admin_endpoint.clone(),
            started_unix_ms,
            disk_free_bytes,
            disk_total_bytes,
            last_backup_unix_ms: backups.as_ref().and_then(|(_, status)| status.newest()).map_or(0, unix_ms),
            processor_us: cpu_time_us(),
            client_connections: connections.open_count(),
            client_connection_limit: connections.limit(),
            snapshot_entries,
            backups: backups.map(|(every, status)| ScheduledBackups {
                every_ms: duration_to_millis(every),
                age_ms: duration_to_millis(status.age()),
                problem: status.problem,
                on_another_disk: status.is_on_another_disk,
            }),
        }
    })
}

fn cpu_time_us() -> u64 {
    let used = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
    u64::try_from(used.as_micros()).unwrap_or(u64::MAX)
}

fn unix_ms(at: SystemTime) -> u64 {
    duration_to_millis(at.duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn duration_to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
