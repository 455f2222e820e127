//! Converts the server's errors to the command line's failures, with their exit statuses and hints.

use remuda_server::ServeError;
use remuda_server::raft::StartError;
use remuda_server::raft::data_dir::DataDirError;
use remuda_server::raft::new_cluster::NewClusterError;

use crate::error::{
    CLUSTER_REPLACED, EXIT_AUTH, EXIT_CONFLICT, EXIT_NO_CAPACITY, EXIT_NOT_FOUND, EXIT_OTHER, EXIT_USAGE, Failure,
    REPLICA_DUPLICATED, REPLICA_REMOVED, RESTORE_REFUSAL_REASONS,
};

/// The advice appended to the error of a replica whose data is corrupt.
const CORRUPT_DATA_ADVICE: &str = "\
    If a majority of the replicas is running and this replica's release is at least as new as theirs, move the \
    directory `replica` out of `data_dir` and restart this replica. It will fetch a new copy from the others";

fn exit_status_for_new_cluster(error: &NewClusterError) -> u8 {
    match error {
        NewClusterError::Alive { .. }
        | NewClusterError::Unknown { .. }
        | NewClusterError::ClockBehind(_)
        | NewClusterError::Occupied(_)
        | NewClusterError::Recovered(_)
        | NewClusterError::Folder(DataDirError::InUse(_)) => EXIT_CONFLICT,
        NewClusterError::DiskLow { .. } => EXIT_NO_CAPACITY,
        NewClusterError::Folder(DataDirError::OtherUser { .. } | DataDirError::Foreign { .. }) => EXIT_AUTH,
        NewClusterError::Backup(_) => EXIT_USAGE,
        NewClusterError::Empty(_) => EXIT_NOT_FOUND,
        NewClusterError::Folder(_) | NewClusterError::Log(_) | NewClusterError::Io(_) => EXIT_OTHER,
    }
}

/// Returns the reason code and remedy for a failed restore or recovery, if it has them.
fn new_cluster_reason(error: &NewClusterError) -> Option<(&'static str, &'static str)> {
    let [alive, behind] = RESTORE_REFUSAL_REASONS;
    match error {
        NewClusterError::Alive { .. } | NewClusterError::Unknown { .. } => Some((alive.0, alive.2)),
        NewClusterError::ClockBehind(_) => Some((behind.0, behind.2)),
        NewClusterError::DiskLow { .. } => Some((
            "DISK_LOW",
            "free up disk space, or choose another `data_dir`. To ignore the disk reserve, add `--set \
             storage.disk_reserve_bytes=0`",
        )),
        _ => None,
    }
}

impl From<NewClusterError> for Failure {
    fn from(error: NewClusterError) -> Self {
        let status = exit_status_for_new_cluster(&error);
        Self::NewCluster { message: error.to_string(), status, reason: new_cluster_reason(&error) }
    }
}

impl From<ServeError> for Failure {
    fn from(error: ServeError) -> Self {
        let message = format!("{error:#}");
        match error {
            ServeError::Start(StartError::Duplicated { .. }) => Self::Replica(message, &REPLICA_DUPLICATED),
            ServeError::Start(StartError::Removed(_)) => Self::Replica(message, &REPLICA_REMOVED),
            ServeError::Start(StartError::Folder(DataDirError::Replaced { .. })) => {
                Self::Replica(message, &CLUSTER_REPLACED)
            }
            ServeError::Start(error) if error.is_damage() => Self::Other(format!("{message}. {CORRUPT_DATA_ADVICE}")),
            _ => Self::Other(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_moving_data_only_when_it_is_corrupt() {
        let start = |kind| Failure::from(ServeError::Start(StartError::State(std::io::Error::new(kind, "why"))));
        let suggests_move =
            |failure| matches!(failure, Failure::Other(message) if message.contains("move the directory `replica`"));
        assert!(suggests_move(start(std::io::ErrorKind::InvalidData)));
        assert!(!suggests_move(start(std::io::ErrorKind::StorageFull)));
    }
}
