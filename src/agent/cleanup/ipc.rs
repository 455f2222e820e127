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
use std::path::Path;
use std::process::{Command, Stdio};

use crate::host::capability;
use crate::host::reach::Reach;
use crate::os::{mounts, orphans};
use crate::processes::{Control, StepError, Tally};
use crate::residue::ipc_objects;
use crate::residue::ipc_objects::Queues;

/// Removes the IPC objects and message queues of `uid` from the places that its jobs could reach, and counts those that
/// remain.
pub(super) fn remove(uid: u32, reach: Reach, control: &Control, tally: &mut Tally) -> Result<(), StepError> {
    if reach != Reach::Nothing {
        remove_objects(uid, control, tally)?;
    } else if !mounts::read()?
        .iter()
        .any(|mount| mount.kind == b"mqueue" && mount.point != Path::new(ipc_objects::QUEUES))
    {
        // A job has its own queues at the standard mount point. It can create queues on the host only if they are also
        // mounted elsewhere.
        tally.evidence.note("nothing-to-look-for", ENDED_WITH_NAMESPACES);
        return Ok(());
    }
    let Some(queues) = Queues::open()? else {
        tally.evidence.count("queues-unseen", 1);
        return Ok(());
    };
    let list_owned = || queues.list().map(|all| all.into_iter().filter(|queue| queue.owner == uid).collect::<Vec<_>>());
    let found = list_owned()?;
    for queue in &found {
        control.check()?;
        queues.remove(queue)?;
    }
    count("queue", found.len(), list_owned()?.len(), tally);
    Ok(())
}

/// The evidence text that explains why a step is unnecessary after a job that ran in its own namespaces.
pub(super) const ENDED_WITH_NAMESPACES: &str = "it ended with the job's namespaces";

/// Removes the user's System V objects from the agent's IPC namespace, and counts those that remain.
pub(super) fn remove_objects(uid: u32, control: &Control, tally: &mut Tally) -> Result<(), StepError> {
    for kind in ipc_objects::KINDS {
        let list_owned = || {
            let all = ipc_objects::of_kind(kind)?.into_iter();
            Ok::<_, io::Error>(all.filter(|object| object.is_of(uid)).collect::<Vec<_>>())
        };
        let found = list_owned()?;
        if let (false, Some(remover)) = (found.is_empty(), capability::ipc_remover()) {
            for object in &found {
                control.check()?;
                let mut command = Command::new(&remover);
                command.args([ipcrm_option(kind), &object.id]).env_clear();
                command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
                // Ignore the exit status, because the objects are listed again afterwards.
                let _ = orphans::spawn(|| command.spawn(), |child| Some(child.id()))?.wait()?;
            }
        }
        count(kind, found.len(), list_owned()?.len(), tally);
    }
    Ok(())
}

fn count(kind: &str, found: usize, left: usize, tally: &mut Tally) {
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
