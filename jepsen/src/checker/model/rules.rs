//! The rules that the model checks each fact against.
//!
//! Workers may make only the allowed state transitions. The free worker whose last lease ended earliest (or that
//! registered earliest, if it has had none) is chosen first, with ties broken by name. All tokens come from one
//! counter, so they increase across workers.

use remuda_tests::guarantees::history::Condition::{
    self, Available, Busy, Cleaning, Lost, Maintenance, Ready, Retired,
};

use super::{Model, NO_JOB, Worker};
use crate::checker::interned_history::{Ending, Fact, Kind};
use crate::checker::interner::NONE;
use crate::plan::pools::FAKE_AGENT_MAX_USES;

/// Returns `true` if a worker may move from `from` to `to`. `None` means that the worker is not registered.
fn is_valid_transition(from: Option<Condition>, to: Option<Condition>) -> bool {
    match (from, to) {
        (None, Some(Cleaning | Lost)) | (Some(Retired), None | Some(Cleaning)) => true,
        (Some(Cleaning), Some(Cleaning | Ready | Maintenance | Lost | Retired)) => true,
        (Some(Ready), Some(Available | Cleaning | Maintenance | Lost | Retired)) => true,
        (Some(Available), Some(Busy | Ready | Cleaning | Maintenance | Lost | Retired)) => true,
        (Some(Busy), Some(Cleaning)) => true,
        (Some(Maintenance), Some(Cleaning | Maintenance | Retired)) => true,
        (Some(Lost), Some(Cleaning | Maintenance | Retired)) => true,
        (Some(Cleaning | Available), Some(Available) | None)
        | (Some(Cleaning | Ready | Maintenance | Lost), Some(Busy) | None)
        | (Some(Ready | Busy | Maintenance | Lost | Retired), Some(Ready))
        | (Some(Busy | Maintenance | Lost | Retired), Some(Available))
        | (Some(Busy | Retired), Some(Busy | Maintenance | Lost | Retired))
        | (Some(Busy), None)
        | (Some(Maintenance | Lost), Some(Lost))
        | (None, None | Some(Ready | Available | Busy | Maintenance | Retired)) => false,
    }
}

impl Model<'_> {
    /// Checks that events are numbered consecutively, and that terms and log time never decrease.
    pub(super) fn check_position(&mut self, fact: &Fact) {
        let (revision, ordinal) = self.at;
        let follows = if fact.revision == revision { fact.ordinal == ordinal + 1 } else { fact.ordinal == 0 };
        let first = self.at == (0, 0);
        self.require((follows && fact.revision >= revision) || first, fact, || format!("follows {revision}.{ordinal}"));
        let term = self.term;
        let log_time = self.log_time;
        self.require(fact.term >= term, fact, || format!("has term {} after {term}", fact.term));
        self.require(fact.log_time >= log_time, fact, || format!("has log time {} after {log_time}", fact.log_time));
        (self.at, self.term, self.log_time) = ((fact.revision, fact.ordinal), fact.term, fact.log_time);
    }

    /// Applies a fact in which an acquire starts or stops waiting.
    pub(super) fn wait(&mut self, fact: &Fact) {
        let Some(queue) = self.queues.get_mut(fact.pool as usize) else { return };
        match fact.kind {
            Kind::Queued => queue.push(fact.job, self.interned.wants(fact.job), fact.log_time),
            _ => {
                let waited = queue.end(fact.job);
                self.require(waited, fact, || "ends a waiter that never began".to_owned());
            }
        }
    }

    /// Checks and applies a worker's state transition.
    pub(super) fn apply_transition(&mut self, fact: &Fact) {
        let index = fact.worker as usize;
        if fact.worker == NONE {
            return self.report_violation(fact, "moves no worker");
        }

        let before = self.workers[index];
        let state = before.map(|worker| worker.state);
        self.require(state == fact.from, fact, || format!("though it was {state:?}"));
        self.require(is_valid_transition(fact.from, fact.to), fact, || "is not in the picture".to_owned());

        let Some(to) = fact.to else {
            self.update_free_set(fact, before, None);
            self.workers[index] = None;
            return;
        };

        let entered = (fact.revision, fact.log_time);
        let mut worker = before.unwrap_or(Worker {
            state: to,
            entered,
            token: 0,
            epoch: 0,
            job: NO_JOB,
            granted: 0,
            interrupted: false,
            run: 0,
            attempt: 0,
            passed: 0,
            ended: (0, 0, 0),
            last_used: fact.log_time,
            uses: 0,
            last_return: 0,
            cordoned: false,
            next: None,
            agent: NONE,
        });
        if fact.agent != NONE {
            worker.agent = fact.agent;
        }

        // A cordoned worker may be left alone, and is then retired by the cleaning that follows the cordon.
        let uses = worker.uses;
        let is_worn_out = fact.pool == self.interned.fake_agent_pool && uses >= FAKE_AGENT_MAX_USES;
        let has_passed = to == Available || (to == Ready && worker.state == Cleaning && !worker.cordoned);
        self.require(!(is_worn_out && has_passed), fact, || {
            format!("after {uses} leases, of which it may have no more")
        });

        match to {
            Busy => self.lease(fact, &mut worker),
            Cleaning => self.clean(fact, &mut worker),
            Ready if worker.state == Cleaning => {
                let open = worker.run;
                let run = fact.run;
                self.require(open == run, fact, || format!("by run {run}, though {open} is open"));
                self.require(worker.next.is_none(), fact, || "though it was ordered out of use".to_owned());
                (worker.passed, worker.run) = (fact.run, 0);
            }
            Available => {
                let is_cordoned = worker.cordoned;
                self.require(!is_cordoned, fact, || "though it is cordoned".to_owned());
            }
            Ready | Lost => worker.run = 0,
            Maintenance | Retired => {
                // A worker that is retired because of its age or use count has still passed this cleaning run.
                let passed = if to == Retired { fact.run } else { worker.passed };
                (worker.passed, worker.run, worker.next) = (passed, 0, None);
            }
        }

        if (worker.state, to) != (Cleaning, Cleaning) {
            worker.entered = entered;
        }
        worker.state = to;
        self.update_free_set(fact, before, Some(&worker));
        self.workers[index] = Some(worker);
    }

    /// Checks that a newly issued token is higher than all earlier ones.
    fn check_new_token(&mut self, fact: &Fact, token: u64) {
        let newest = self.newest;
        self.require(token > newest, fact, || format!("draws token {token}, though {newest} was drawn before"));
        self.newest = newest.max(token);
    }

    fn lease(&mut self, fact: &Fact, worker: &mut Worker) {
        self.check_new_token(fact, fact.epoch);
        let interned = self.interned;
        let name = |id| interned.workers.name(id);

        let wants = interned.wants(fact.job);
        if let Some(wants) = wants {
            let fits = interned.fits(fact.worker, wants.zone);
            self.require(fits, fact, || format!("for {}, which wants another zone", interned.jobs.name(fact.job)));
            let first = self.first_free(fact.pool, wants.zone).filter(|_| worker.state == Available);
            self.require(first.is_none_or(|first| first == fact.worker), fact, || {
                format!("is chosen, though {} is next", first.map_or("none", name))
            });
        }

        if let Some(queue) = self.queues.get_mut(fact.pool as usize)
            && let Some(first) = queue.first(|zone| interned.fits(fact.worker, zone))
        {
            let waits = queue.has(fact.job);
            queue.open_grant(fact.job);
            self.require(wants.is_none() || !waits || first == fact.job, fact, || {
                format!("for {}, though {} goes first", interned.jobs.name(fact.job), interned.jobs.name(first))
            });
        }

        if let Some(grant) = self.grants.get_mut(fact.job as usize) {
            let other = grant.replace((fact.revision, fact.worker, fact.epoch));
            self.require(other.is_none(), fact, || format!("is the second grant of {}", interned.jobs.name(fact.job)));
        }

        worker.token = fact.epoch;
        worker.epoch = fact.epoch;
        worker.job = fact.job;
        worker.granted = fact.revision;
        worker.uses += 1;
        worker.interrupted = false;
    }

    fn clean(&mut self, fact: &Fact, worker: &mut Worker) {
        self.check_new_token(fact, fact.run);

        let rerun = worker.state == Cleaning && fact.from == Some(Cleaning);
        if rerun {
            let before = worker.attempt;
            let attempt = fact.attempt;
            let session = fact.agent == NONE || self.opened.contains(&fact.agent);
            let replaced = matches!(fact.kind, Kind::Replaced { ordered } if ordered || session);
            // A replaced run keeps its attempt number, except that every tenth replacement counts as a failed attempt.
            let counted = attempt == before + 1 || (replaced && attempt == before);
            self.require(counted, fact, || format!("attempt {attempt} after {before}"));
        } else {
            self.require(fact.attempt == 1, fact, || format!("begins with attempt {}", fact.attempt));
            worker.last_return = fact.run;
        }

        if fact.from == Some(Busy) {
            let epoch = worker.epoch;
            let job = worker.job;
            self.require(fact.epoch == epoch, fact, || format!("ends epoch {}, though {epoch} is held", fact.epoch));
            self.require(fact.job == job || fact.job == NONE, fact, || "ends another job's lease".to_owned());
            let by_holder = fact.kind == Kind::Returning { by: Ending::Holder };
            let other = self.returns.insert((fact.worker, fact.epoch), (fact.revision, by_holder));
            self.require(other.is_none(), fact, || format!("ends epoch {epoch} again"));
            worker.ended = (fact.epoch, fact.run, fact.revision);
            worker.last_used = fact.log_time;
            (worker.epoch, worker.job) = (0, NO_JOB);
        }

        worker.token = fact.run;
        worker.run = fact.run;
        worker.attempt = fact.attempt;
    }

    /// Updates the pool's ordered set of free workers after a transition.
    fn update_free_set(&mut self, fact: &Fact, before: Option<Worker>, after: Option<&Worker>) {
        let Some(free) = self.free.get_mut(fact.pool as usize) else { return };
        if let Some(worker) = before.filter(|worker| worker.state == Available) {
            free.remove(&(worker.last_used, fact.worker));
        }
        if let Some(worker) = after.filter(|worker| worker.state == Available) {
            free.insert((worker.last_used, fact.worker));
        }
    }
}
