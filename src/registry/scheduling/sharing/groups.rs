//! An ordered set of queued requests, grouped by the pool limits that apply to them.
//!
//! A full limit holds back a whole group, so finding the first eligible member only requires checking the first member
//! of each group.

use std::collections::BTreeSet;

use super::LimitCounterKeys;

/// An ordered set of queued requests `T`, grouped by their owner `O`, such as a team, and by the pool limits on workers
/// held at once that apply to them. It uses two flat sets, because a set per owner would take three times the memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct GroupsByLimit<O, T> {
    members: BTreeSet<(O, LimitCounterKeys, T)>,
    /// The first member of each group.
    fronts: BTreeSet<(O, T, LimitCounterKeys)>,
}

impl<O: Ord + Clone, T: Ord + Copy + Default> GroupsByLimit<O, T> {
    pub(super) fn insert(&mut self, owner: &O, counters: &LimitCounterKeys, member: T) {
        let front = self.first_member_of_group(owner, counters);
        self.members.insert((owner.clone(), counters.clone(), member));
        if front.is_none_or(|front| member < front) {
            self.replace_first_member(owner, counters, front, Some(member));
        }
    }

    pub(super) fn remove(&mut self, owner: &O, counters: &LimitCounterKeys, member: T) {
        let front = self.first_member_of_group(owner, counters);
        self.members.remove(&(owner.clone(), counters.clone(), member));
        if front == Some(member) {
            self.replace_first_member(owner, counters, front, self.first_member_of_group(owner, counters));
        }
    }

    /// Returns the lowest-sorting queued request in each group of `owner`, in ascending order, with the group's limits.
    /// A group holds the owner's requests to which the same pool limits apply.
    pub(super) fn first_members_of(&self, owner: &O) -> impl Iterator<Item = (T, &LimitCounterKeys)> {
        let from = self.fronts.range((owner.clone(), T::default(), LimitCounterKeys::default())..);
        from.take_while(move |(of, ..)| of == owner).map(|(_, member, counters)| (*member, counters))
    }

    /// Returns the lowest-sorting queued request in every group, with the group's limits. A group holds the requests
    /// that have the same owner, such as a team, and the same pool limits.
    pub(super) fn first_members(&self) -> impl Iterator<Item = (T, &LimitCounterKeys)> {
        self.fronts.iter().map(|(_, member, counters)| (*member, counters))
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (T, &LimitCounterKeys)> {
        self.members.iter().map(|(_, counters, member)| (*member, counters))
    }

    fn first_member_of_group(&self, owner: &O, counters: &LimitCounterKeys) -> Option<T> {
        let (of, group, member) = self.members.range((owner.clone(), counters.clone(), T::default())..).next()?;
        (of == owner && group == counters).then_some(*member)
    }

    fn replace_first_member(&mut self, owner: &O, counters: &LimitCounterKeys, from: Option<T>, to: Option<T>) {
        if let Some(from) = from {
            self.fronts.remove(&(owner.clone(), from, counters.clone()));
        }
        self.fronts.extend(to.map(|to| (owner.clone(), to, counters.clone())));
    }
}
