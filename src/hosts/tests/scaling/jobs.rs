//! A model of the clients, which submit the scenario's jobs and return their workers. A job's ID is its index.

use std::collections::{BTreeMap, BTreeSet};

use remuda_registry::command::AcquireWorker;
use remuda_registry::lease::{JobOutcome, Renewal};
use remuda_registry::limits::WAIT_MAX;
use remuda_registry::{Command, JobId};
use remuda_wire::selector;

use crate::cloud::Cloud;
use crate::cluster::{Cluster, SECRET};
use crate::results::JobResult;
use crate::scenario::Scenario;

#[derive(Default)]
pub(crate) struct Jobs {
    submitted: usize,
    /// The waiting jobs that the pool could serve.
    pub(crate) waiting: BTreeSet<usize>,
    /// The jobs that held a worker in this step.
    pub(crate) running: BTreeSet<usize>,
    pub(crate) started_at: BTreeMap<usize, u64>,
}

pub(crate) fn index_of(job: &JobId) -> usize {
    job.as_str().parse().unwrap()
}

impl Jobs {
    pub(crate) fn step(&mut self, scenario: &Scenario, cluster: &mut Cluster, cloud: &mut Cloud) {
        while scenario.jobs.get(self.submitted).is_some_and(|job| job.arrives_at <= cluster.now) {
            self.submit_next(scenario, cluster);
        }

        let now = cluster.now;
        let mut commands = Vec::new();
        self.running.clear();
        for (row, lease) in cluster.state.workers().filter_map(|worker| Some((worker, worker.lease()?))) {
            let index = index_of(&lease.job);
            let job = &scenario.jobs[index];
            self.waiting.remove(&index);
            self.running.insert(index);

            let worker = row.id.clone();
            let epoch = lease.epoch;
            if now >= *self.started_at.entry(index).or_insert(now) + job.length {
                if let Some((machine, delay)) = cloud.machines.get_mut(row.agent.as_str()).zip(job.read_after) {
                    let result = JobResult { ended_at: now, first_download_at: now + delay, fetch: job.fetch };
                    machine.results.insert(epoch, result);
                }
                let job = lease.job.clone();
                let outcome = JobOutcome::Success;
                commands.push(Command::BeginReturn { worker, job, epoch, secret: SECRET, outcome, exit_code: None });
            } else if !lease.claimed {
                commands.push(Command::RenewLeases {
                    renewals: vec![Renewal { worker, epoch, secret: SECRET, ttl: None }],
                });
            }
        }
        for command in commands {
            cluster.run(command).unwrap();
        }
    }

    /// Returns `true` if every job that the pool could serve has finished.
    pub(crate) fn are_done(&self, scenario: &Scenario) -> bool {
        self.submitted == scenario.jobs.len() && self.waiting.is_empty() && self.running.is_empty()
    }

    fn submit_next(&mut self, scenario: &Scenario, cluster: &mut Cluster) {
        let job = &scenario.jobs[self.submitted];
        let acquire = Box::new(AcquireWorker {
            pool: cluster.pool.clone(),
            selector: selector::parse(job.selector).unwrap(),
            name: None,
            job: self.submitted.to_string().into(),
            job_labels: [("limited".into(), job.is_limited.to_string().into())].into(),
            holder: "test".into(),
            secret: SECRET,
            ttl: None,
            wait: WAIT_MAX,
            priority: 0,
        });
        let result = cluster.run(match job.workers {
            1 => Command::AcquireWorker(acquire),
            count => Command::AcquireWorkers { acquire, count },
        });

        if scenario.can_serve(job) {
            result.unwrap();
            self.waiting.insert(self.submitted);
        }
        self.submitted += 1;
    }
}
