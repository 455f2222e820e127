//! Lets a worker try a new template that the builder could test only in a private network.
//!
//! On the host's network, the daemons in a worker's root may hold the ports that `root.start` needs. Those ports are
//! free while the worker is being cleaned, so the trial runs then. Jobs use the old template until a trial has passed.

use std::sync::Arc;

use remuda_wire::v1::CleaningPlan;

use super::{TemplateManager, as_one_line, try_root};
use crate::processes::{StepControl, StepError, Target};
use crate::rootfs::store::CurrentTemplate;

/// A new template that has to work on a worker before it replaces the current one.
#[derive(Debug, Clone)]
pub(super) struct Trial {
    pub(super) candidate: Arc<CurrentTemplate>,
    /// Whether the next worker to be cleaned should try the candidate. Each round asks for one attempt.
    pub(super) is_due: bool,
    /// The result of the last attempt, or `None` if there has been none.
    result: Option<Result<(), String>>,
}

impl Trial {
    pub(super) fn new(candidate: CurrentTemplate) -> Self {
        Self { candidate: Arc::new(candidate), is_due: true, result: None }
    }

    pub(super) fn has_passed(&self) -> bool {
        self.result == Some(Ok(()))
    }

    pub(super) fn failure(&self) -> Option<&String> {
        self.result.as_ref()?.as_ref().err()
    }
}

impl TemplateManager {
    /// Tries the pool's candidate on a worker that is being cleaned, if an attempt is due. A failure does not count
    /// against the worker.
    pub(super) async fn try_candidate(
        &self,
        plan: &CleaningPlan,
        target: &Target,
        control: &StepControl,
    ) -> Result<(), StepError> {
        let trial = self.pools.lock().get(target.roots.pool()).and_then(|pool| pool.status.borrow().trial.clone());
        let Some(Trial { candidate, is_due: true, .. }) = trial else { return Ok(()) };

        let tried = try_root(plan, target, &candidate, control).await;
        self.deletion_trigger.notify_one();
        let result = match tried {
            Err(StepError::TimedOut) => Err("creating a root from the template took too long".to_owned()),
            tried => tried?.map_err(|error| as_one_line(&error)),
        };

        let pools = self.pools.lock();
        let Some(pool) = pools.get(target.roots.pool()) else { return Ok(()) };
        let has_passed = result.is_ok();
        pool.status.send_modify(|status| {
            if let Some(trial) = status.trial.as_mut().filter(|it| it.candidate == candidate && !it.has_passed()) {
                trial.is_due = false;
                trial.result = Some(result);
            }
        });

        if has_passed && let Some(keeper) = &pool.keeper {
            keeper.refresh_requested.notify_one();
        }
        Ok(())
    }
}
