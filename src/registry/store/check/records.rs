//! Checks the invariants of worker returns, queued requests, job keys, stored responses and state digest comparisons.

use std::collections::BTreeSet;

use super::{CheckResult, ensure};
use crate::id::{ClientId, RequestId};
use crate::limits;
use crate::model::failure_policy::bounds::STRIKES_MAX;
use crate::model::group::ClusterState;
use crate::model::request::{OutcomeRow, Record};
use crate::model::worker::StateKind;
use crate::store::state::State;
use crate::time::LogTime;

impl State {
    /// Checks that the history has as many unfinished worker returns (cleanings of workers for reuse) as there are
    /// workers in the Cleaning state. This is part of the `no_lost_worker` and `resumed_return` guarantees.
    pub(super) fn check_returns(&self) -> CheckResult {
        let cleaning = self.workers.iter().filter(|(_, worker)| worker.cleaning().is_some()).count();
        let open = self.cold.open_return_count(&self.workers);
        ensure(open == cleaning, || format!("{open} returns are open, {cleaning} workers are Cleaning"))
    }

    pub(super) fn check_waiters(&self) -> CheckResult {
        for (id, count) in self.counts.iter() {
            let wanted = (2..=limits::COUNT_MAX).contains(count) && self.waiters.get(id).is_some();
            ensure(wanted, || format!("waiter {id} wants {count} workers"))?;
        }
        for (id, waiter) in self.waiters.iter() {
            let bounded = waiter.expires_at <= waiter.queued_at + limits::WAIT_MAX;
            ensure(*id == waiter.id && bounded, || format!("waiter {id} has the wrong ID or waits too long"))?;
            let Some(row) = waiter.request.as_ref().and_then(|request| self.outcome(request)) else { continue };
            ensure(row.record == Record::Waiting { waiter: *id }, || {
                format!("waiter {id}: its request does not wait")
            })?;
        }
        Ok(())
    }

    /// Checks that a job key is stored only while it is blocked or has failures counted against it, and that no pool
    /// has too many keys.
    pub(super) fn check_job_keys(&self) -> CheckResult {
        for (id, row) in self.job_keys.iter() {
            let error = |why: &str| format!("job key {} of pool {}: {why}", id.1, id.0);
            let counted = 1..=STRIKES_MAX as usize;
            ensure(counted.contains(&row.workers.len()), || error("it has no strikes or too many"))?;
            let names: BTreeSet<_> = row.workers.iter().map(|strike| &strike.cause).collect();
            ensure(names.len() == row.workers.len(), || error("a worker counts twice"))?;
            let ordered = row.workers.is_sorted_by_key(|strike| strike.at);
            let newest = row.workers.last().map_or(LogTime(0), |strike| strike.at);
            ensure(ordered && newest <= self.log_time(), || error("its times are out of order"))?;
            ensure(row.blocked.is_some() == (row.lives_until == LogTime::MAX), || {
                error("its expiry does not match whether it is blocked")
            })?;
            ensure(row.lives_until > newest, || error("it expires before its newest strike"))?;
        }
        for (id, index) in &self.index.pools {
            ensure(index.job_keys <= limits::JOB_KEYS_PER_POOL_MAX, || format!("pool {id} has too many job keys"))?;
        }
        Ok(())
    }

    /// Verifies that every worker with a recorded failed check is out of service, and that no failure records remain
    /// for deleted pools.
    pub(super) fn check_failure_records(&self) -> CheckResult {
        for (id, check) in self.failed_checks.iter() {
            let kind = self.workers.get(id).map(|worker| worker.state.kind());
            let out_of_service = matches!(kind, Some(StateKind::Maintenance | StateKind::Cleaning | StateKind::Lost));
            ensure(out_of_service, || format!("{id} is {kind:?}, but its last check failed with {}", check.cause))?;
            ensure(self.pool_checks.get(&id.pool).is_some(), || format!("the pool of {id} does not track its checks"))?;
        }
        let pools = self.pool_checks.iter().map(|(id, _)| id).chain(self.job_results.iter().map(|(id, _)| id));
        for id in pools {
            ensure(self.pools.get(id).is_some(), || format!("failure records of pool {id} outlived it"))?;
        }
        Ok(())
    }

    /// Checks the `exactly_once` guarantee: a response is stored for as long as its request may be retried.
    pub(super) fn check_outcomes(&self) -> CheckResult {
        for (id, row) in self.outcomes.iter_unordered() {
            self.check_outcome(id, row).map_err(|why| format!("request {id}: {why}"))?;
        }
        self.outcomes.check(|id| self.client_slot_of(id), self.log_time())?;
        // Allow one extra row, because a cancellation writes a row for the cancelled request as well as its own.
        ensure(self.outcomes.len() <= limits::OUTCOMES_MAX + 1, || "there are too many outcomes".into())?;
        for (id, client) in self.clients.iter() {
            self.check_client(id, client).map_err(|why| format!("client {id}: {why}"))?;
        }
        Ok(())
    }

    fn check_outcome(&self, id: &RequestId, row: &OutcomeRow) -> CheckResult {
        ensure(row.lives_until >= row.not_after, || "its row ends before it may be retried".into())?;
        let lasting = match &row.record {
            Record::Waiting { waiter } => {
                let waiter = self.waiters.get(waiter);
                ensure(waiter.is_some_and(|waiter| waiter.request.as_ref() == Some(id)), || "it has no waiter".into())?;
                true
            }
            Record::Granted { worker, epoch } => {
                let lease = self.workers.get(worker).and_then(|worker| worker.lease());
                lease.is_some_and(|lease| lease.epoch == *epoch && (lease.renewed_at.is_none() || id.is_of_job()))
            }
            _ => false,
        };
        ensure(lasting == (row.lives_until == LogTime::MAX), || "its expiry does not match its record".into())
    }

    fn check_client(&self, id: &ClientId, client: &crate::model::request::ClientRow) -> CheckResult {
        let mut rows = 0;
        let mut last = LogTime(0);
        for seq in self.recorded_sequence_numbers(id) {
            ensure(seq >= client.answered_below, || {
                format!("the answer to {seq} is stored although the client acknowledged it")
            })?;
            let request = RequestId::Numbered { client: id.clone(), seq };
            let until = self.outcome(&request).map_or(LogTime::MAX, |row| row.lives_until);
            last = if until < LogTime::MAX { last.max(until) } else { last };
            rows += 1;
        }
        ensure(rows == client.rows, || format!("it counts {} rows and has {rows}", client.rows))?;
        ensure(rows <= limits::OUTCOMES_PER_CLIENT_MAX as u64 + 1, || "it has too many rows".into())?;
        ensure(client.lives_until >= last, || "it expires before its requests do".into())
    }

    /// Checks the `same_state` guarantee: writes are refused exactly while the replicas' state digests disagree.
    pub(super) fn check_digest_marks(&self) -> CheckResult {
        ensure(self.marks.len() <= limits::DIGEST_MARKS_MAX, || "there are too many digest marks".into())?;
        let disputed: Vec<_> = self.marks.iter().filter(|(_, mark)| mark.is_disputed()).map(|(at, _)| *at).collect();
        let diverged = self.group().diverged;
        let agrees = diverged.map_or(disputed.is_empty(), |mark| disputed.contains(&mark));
        ensure(agrees, || format!("marks {disputed:?} are disputed, the group has {diverged:?}"))?;
        let ClusterState { voters, feature_level, .. } = self.group();
        for (at, mark) in self.marks.iter() {
            ensure(mark.reports.keys().all(|replica| voters.contains(replica)), || {
                format!("mark {at}: a replica that is not a voter has reported")
            })?;
            let same = mark.reports.values().filter(|value| Some(**value) == mark.agreed).count();
            // The set of voters may have changed since the digest was agreed.
            let majority = same * 2 > voters.len() || *feature_level >= limits::MEMBER_DIGESTS_LEVEL;
            ensure(mark.agreed.is_none() || majority, || format!("mark {at} is agreed by a minority"))?;
        }
        Ok(())
    }
}
