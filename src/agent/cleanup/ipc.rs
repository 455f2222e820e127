//! Removes a worker's System V IPC objects and POSIX message queues, and verifies that they are gone.
//!
//! There is no safe API for removing a System V object, so the agent runs the host's `ipcrm`. If jobs run as the
//! agent's user, their objects cannot be told apart from those of other services. In that case nothing is removed, and
//! objects that did not exist when the worker was last clean are reported as leftovers. POSIX shared memory consists of
//! files, which `owned` removes.
//!
//! # Invariants
//!
//! * Only objects that belong to the worker's own user are removed.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::host::capability;
use crate::host::job_access::HostWriteAccess;
use crate::os::{mounts, orphans};
use crate::processes::{StepControl, StepError, StepTally};
use crate::residue::ipc_objects;
use crate::residue::ipc_objects::MessageQueues;

/// Removes the System V IPC objects and POSIX message queues of the user `uid`, and counts those that remain in
/// `tally`. `reach` says how much of the host the user's jobs could modify, which limits the search.
pub(super) fn remove_ipc_leftovers(
    uid: u32,
    reach: HostWriteAccess,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    if reach != HostWriteAccess::Nothing {
        remove_sysv_objects(uid, control, tally)?;
    } else if !mounts::read()?
        .iter()
        .any(|mount| mount.kind == b"mqueue" && mount.point != Path::new(ipc_objects::MQUEUE_DIRECTORY))
    {
        // A job has its own queues at the standard mount point. It can create queues on the host only if they are also
        // mounted elsewhere.
        tally.evidence.note("nothing-to-look-for", ENDED_WITH_NAMESPACES_MESSAGE);
        return Ok(());
    }

    let Some(queues) = MessageQueues::open()? else {
        tally.evidence.count("queues-unseen", 1);
        return Ok(());
    };

    let list_owned = || queues.list().map(|all| all.into_iter().filter(|queue| queue.owner == uid).collect::<Vec<_>>());
    let found = list_owned()?;
    for queue in &found {
        control.check()?;
        queues.remove(queue)?;
    }
    add_to_tally("queue", found.len(), list_owned()?.len(), tally);
    Ok(())
}

/// The text in a cleaning receipt that explains why a step is unnecessary after a job that ran in its own namespaces.
pub(super) const ENDED_WITH_NAMESPACES_MESSAGE: &str = "it ended with the job's namespaces";

/// Removes the user's System V objects from the agent's IPC namespace, and counts those that remain.
pub(super) fn remove_sysv_objects(uid: u32, control: &StepControl, tally: &mut StepTally) -> Result<(), StepError> {
    for kind in ipc_objects::SYSV_KINDS {
        let list_owned = || {
            let all = ipc_objects::list_sysv_objects(kind)?.into_iter();
            Ok::<_, io::Error>(all.filter(|object| object.belongs_to(uid)).collect::<Vec<_>>())
        };

        let found = list_owned()?;
        if let (false, Some(remover)) = (found.is_empty(), capability::find_ipcrm()) {
            for object in &found {
                control.check()?;
                let mut command = Command::new(&remover);
                command.args([ipcrm_option(kind), &object.id]).env_clear();
                command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
                let run = |command: &mut Command| {
                    orphans::spawn_tracked_child(|| command.spawn(), |child| Some(child.id()))?.wait()
                };

                // Without CAP_SYS_ADMIN, as in a container, only the object's owner may remove it. The outcome of that
                // attempt is ignored, because the objects are listed again afterwards.
                if !run(&mut command)?.success() {
                    let _ = run(command.uid(uid).gid(uid));
                }
            }
        }

        add_to_tally(kind, found.len(), list_owned()?.len(), tally);
    }
    Ok(())
}

fn add_to_tally(kind: &str, found: usize, left: usize, tally: &mut StepTally) {
    let removed = found.saturating_sub(left) as u64;
    tally.removed += removed;
    tally.left += left as u64;
    tally.evidence.count(&format!("{kind}-removed"), removed);
    tally.evidence.count(&format!("{kind}-left"), left as u64);
}

/// Returns the `ipcrm` option that removes an object of this kind.
fn ipcrm_option(kind: &str) -> &'static str {
    match kind {
        "shm" => "-m",
        "msg" => "-q",
        _ => "-s",
    }
}
