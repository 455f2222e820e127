//! Brings a sticky client back to the endpoint that it chose first.
//!
//! The first choice is random, so a fleet starts out evenly spread. Failures move clients away from a replica, and
//! nothing would move them back: after a rolling restart, the replica that was restarted last would have none.

use super::Endpoints;
use crate::connections::Purpose;
use crate::probe;

impl Endpoints {
    /// Makes a sticky set choose its first endpoint again, if that replica is in contact with a leader. Returns its URL
    /// if the set now uses it, whether or not it did before.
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
