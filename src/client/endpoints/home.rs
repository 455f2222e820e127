//! Moves a sticky client (one that keeps using a single replica) back to its original replica after a failover.
//!
//! The first choice is random, so a fleet starts out evenly spread. Failures move clients away from a replica, and
//! nothing would move them back: after a rolling restart, the replica that was restarted last would have none.

use super::Endpoints;
use crate::connections::Purpose;
use crate::probe;

impl Endpoints {
    /// Moves a sticky client (one that keeps using a single replica) back to the replica that it chose first. Returns
    /// that replica's URL if the client now uses it, even if it never left. Returns `None` if the replica does not
    /// respond or has no leader.
    pub async fn return_home(&self) -> Option<String> {
        let (home, is_in_use) = {
            let set = self.set.lock();
            (set.home.clone(), set.members.get(set.next).is_some_and(|member| member.url == set.home))
        };
        if is_in_use {
            return Some(home);
        }
        if !probe::responds_in_time(self, &home, Purpose::Other).await {
            return None;
        }
        let mut set = self.set.lock();
        let index = set.members.iter().position(|member| member.url == home)?;
        set.members[index].failed = None;
        set.next = index;
        Some(home)
    }
}
