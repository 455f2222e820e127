//! Tests of the log and the stored state: full disks, backups, compaction and group commit.

pub(crate) mod compaction;
pub(crate) mod full_disk;
pub(crate) mod group_commit;
pub(crate) mod restore;
pub(crate) mod safeguards;
