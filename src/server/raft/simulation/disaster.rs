//! Ends a simulation with the loss of all replicas, and creates a new cluster from one of them or from a backup.

use rand::seq::IndexedRandom as _;
use remuda_registry::{Command, PoolId, Revision};

use super::clients::Clients;
use super::cluster::{Cluster, WAIT_TIMEOUT};
use super::durability::Promises;
use super::network::endpoint_of;
use super::power::Loss;
use super::{HostId, ms};
use crate::raft::new_cluster::{FirstReplica, Successor, Survivor};

/// A cluster whose replicas have all been killed.
pub(super) struct LostCluster {
    /// The healthy replica that has acknowledged the most.
    pub(super) survivor: HostId,
    pub(super) promises: Promises,
    /// The pools that were created last, and that the survivor has acknowledged.
    pools: Vec<PoolId>,
    revision: Revision,
    term: u64,
}

impl LostCluster {
    /// Returns the expectations for a backup that was saved before the last pools were created.
    pub(super) fn without_last_writes(self) -> LostCluster {
        LostCluster { pools: Vec::new(), ..self }
    }
}

impl Cluster {
    /// Creates a few pools, and kills all replicas at the moment when the last one is acknowledged. No replica has
    /// stored yet that it is committed. With a `loss`, their power fails too.
    pub(super) fn lose_all_replicas(&mut self, loss: Option<Loss>) -> LostCluster {
        let (leader, _) = self.roles();
        let pools = ["first", "second", "third"].map(PoolId::from).map(|pool| {
            let create = Command::CreatePool { pool: pool.clone(), spec: Box::default(), actor: "test".into() };
            (self.commit(leader, create).revision, pool)
        });

        let healthy = self.serving().into_iter().filter(|host| !self.may_stop.contains(host));
        let mut candidates: Vec<_> = healthy.map(|host| (host, self.promises(host).unwrap())).collect();
        let best = candidates.iter().map(|(_, promises)| promises.acknowledged).max().unwrap();
        candidates.retain(|(_, promises)| promises.acknowledged == best);
        let (survivor, promises) = *candidates.choose(&mut rand::rng()).unwrap();

        let revision = pools[2].0;
        let term = self.term();
        tracing::info!(survivor, ?loss, "DISASTER");
        if let Some(loss) = loss {
            self.cut_power(survivor, loss);
        }
        self.kill_all();
        self.clients = Clients::default();
        // The next process may have a clock that is slightly behind.
        self.run_for(ms(200));

        let pools = pools.into_iter().filter(|(revision, _)| revision.0 <= best).map(|(_, pool)| pool).collect();
        LostCluster { survivor, promises, pools, revision, term }
    }

    /// Returns the settings with which `recover` or `restore` creates a cluster on `host`.
    pub(super) fn first_replica(&self, host: HostId) -> FirstReplica {
        FirstReplica {
            data_dir: self.data_dir(host),
            id: 1,
            peer: endpoint_of(host),
            client: String::new(),
            listed: [endpoint_of(host)].into(),
            disk_reserve_bytes: 0,
            lost: None,
            dialer: None,
        }
    }

    /// Runs `remuda recover` on the stopped replica of `host`.
    pub(super) fn recover(&mut self, host: HostId) -> Successor {
        let replica = self.first_replica(host);
        self.run_command(host, async move { Survivor::open(&replica).await?.recover(&replica).await }).unwrap()
    }

    /// Starts the new cluster on `host`, and checks that it has all that the survivor had acknowledged. Its revisions
    /// and terms must be higher than the lost cluster's, so that nothing from that cluster counts as current.
    pub(super) fn check_successor(&mut self, host: HostId, lost: &LostCluster) {
        self.set_listed_replicas(host, &[host], true);
        self.start_replica(host);
        self.run_until("the new cluster serves", WAIT_TIMEOUT, |cluster| cluster.serving() == [host]);
        self.roles();

        for pool in &lost.pools {
            let exists = self.inspect(host, |node| node.read(|state| state.pool(pool).is_some()));
            assert!(exists, "the new cluster lacks the acknowledged pool {pool}");
        }
        let written = self.commit(host, Command::Tick);
        assert!(written.revision > lost.revision && written.term > lost.term, "the new cluster wrote {written:?}");
    }

    /// Kills all replicas, recovers the best one, and checks the new cluster.
    pub(super) fn end_with_recovery(&mut self) {
        let lost = self.lose_all_replicas(rand::random_bool(0.7).then(Loss::random));
        self.recover(lost.survivor);
        self.cut_power(lost.survivor, Loss::random());
        self.check_successor(lost.survivor, &lost);
    }
}
