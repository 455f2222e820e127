//! Switches replicas and agents between the release under test and an earlier one, as in a rolling upgrade.

use anyhow::{Context as _, Result};
use remuda_wire::v1;

use super::Cluster;

impl Cluster {
    /// Returns `true` if the replica in slot `id` runs the earlier release.
    pub(crate) fn is_earlier(&self, id: u64) -> bool {
        self.replicas.iter().any(|replica| replica.id == id && replica.settings.earlier)
    }

    /// Gracefully restarts a replica with the earlier release or the release under test.
    pub(crate) async fn switch_replica_release(&mut self, id: u64, earlier: bool) -> Result<()> {
        let program = self.config.program(earlier).to_owned();
        let replica = self.replica(id);
        replica.process.stop().await?;
        replica.process.replace_program(&program);
        replica.settings.earlier = earlier;
        self.start_replica(id)
    }

    /// Gracefully restarts the agent at `index` with the chosen release, or with the other release if `earlier` is
    /// `None`. Returns `true` if it now runs the earlier release.
    pub(crate) async fn switch_agent_release(&mut self, index: usize, earlier: Option<bool>) -> Result<bool> {
        let agent = self.agents.get_mut(index).context("there is no such agent")?;
        let earlier = earlier.unwrap_or_else(|| agent.program() == self.config.program(false));
        agent.stop().await?;
        agent.replace_program(self.config.program(earlier));
        agent.start()?;
        Ok(earlier)
    }

    /// Returns the cluster's feature level.
    pub(crate) async fn level(&self) -> Result<u32> {
        Ok(self.client.request(v1::GetClusterStatusRequest {}).await?.feature_level)
    }
}
