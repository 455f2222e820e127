//! Where a pool's jobs are placed: in which order, on which of the free workers, and with what from earlier jobs.
//!
//! Stored structs never change, and feature levels 1 and 2 have a bare [`Policy`] in this place of a pool's settings. So what came later
//! is a further variant of that enum, with a list of settings that can grow in the same way.
//!
//! Invariants
//! * What those levels can say has their bytes. Nothing has two encodings.
//!
//! Never here: choosing; see `apply::grants`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::selector::Selector;
use crate::sharing::{Limit, Sharing};

/// Which free worker of those that fit is chosen; ties go to the lower id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum Policy {
    /// The one whose last lease ended longest ago: spreads wear.
    #[default]
    LeastRecentlyUsed,
    /// The one whose last lease ended last, so that the rest may be shut down.
    MostRecentlyUsed,
    /// The one with the fewest leases.
    LeastUsed,
    /// One that has had the job's caches lately, else as [`Self::MostRecentlyUsed`].
    Warm,
}

/// How a pool places its jobs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub struct Placement {
    /// How a free worker is chosen.
    pub policy: Policy,
    /// What each worker keeps of its jobs' caches; `None`: nothing.
    pub cache_bytes: Option<u64>,
    /// Who goes first.
    pub sharing: Sharing,
}

impl Placement {
    /// The feature level from which on it may be in the log.
    pub fn feature_level(&self) -> u32 {
        let has_caches = self.policy == Policy::Warm || self.cache_bytes.is_some();
        let level = |is_set: bool, level: u32| if is_set { level } else { 0 };
        level(has_caches, limits::CACHES_LEVEL).max(level(self.sharing.is_set(), limits::SHARING_LEVEL))
    }
}

#[derive(PartialEq, Serialize, Deserialize)]
enum Stored {
    LeastRecentlyUsed,
    MostRecentlyUsed,
    LeastUsed,
    Since3(Policy, Vec<Setting>),
}

#[derive(PartialEq, Serialize, Deserialize)]
enum Setting {
    CacheBytes(u64),
    ShareBy(Arc<str>),
    MakeWay(Selector),
    Limit(Limit),
}

impl From<Placement> for Stored {
    fn from(Placement { policy, cache_bytes, sharing }: Placement) -> Self {
        let Sharing { share_by, make_way, limits } = sharing;
        let once =
            [cache_bytes.map(Setting::CacheBytes), share_by.map(Setting::ShareBy), make_way.map(Setting::MakeWay)];
        let settings: Vec<_> = once.into_iter().flatten().chain(limits.into_iter().map(Setting::Limit)).collect();
        match (policy, settings.is_empty()) {
            (Policy::LeastRecentlyUsed, true) => Self::LeastRecentlyUsed,
            (Policy::MostRecentlyUsed, true) => Self::MostRecentlyUsed,
            (Policy::LeastUsed, true) => Self::LeastUsed,
            _ => Self::Since3(policy, settings),
        }
    }
}

impl TryFrom<Stored> for Placement {
    type Error = &'static str;

    fn try_from(stored: Stored) -> Result<Self, Self::Error> {
        let (policy, settings) = match &stored {
            Stored::LeastRecentlyUsed => (Policy::LeastRecentlyUsed, &[][..]),
            Stored::MostRecentlyUsed => (Policy::MostRecentlyUsed, &[][..]),
            Stored::LeastUsed => (Policy::LeastUsed, &[][..]),
            Stored::Since3(policy, settings) => (*policy, &settings[..]),
        };
        let mut read = Self { policy, ..Self::default() };
        for setting in settings {
            match setting {
                Setting::CacheBytes(bytes) => read.cache_bytes = Some(*bytes),
                Setting::ShareBy(label) => read.sharing.share_by = Some(label.clone()),
                Setting::MakeWay(selector) => read.sharing.make_way = Some(selector.clone()),
                Setting::Limit(limit) => read.sharing.limits.push(limit.clone()),
            }
        }
        if Stored::from(read.clone()) == stored { Ok(read) } else { Err("a placement could be written shorter") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postcard::take_from_bytes as take;

    #[test]
    fn earlier_levels_keep_their_bytes_and_nothing_has_two_encodings() {
        for (policy, cache_bytes, bytes) in [
            (Policy::LeastRecentlyUsed, None, &[0][..]),
            (Policy::MostRecentlyUsed, None, &[1]),
            (Policy::LeastUsed, None, &[2]),
            (Policy::Warm, None, &[3, 3, 0]),
            (Policy::LeastUsed, Some(5), &[3, 2, 1, 0, 5]),
        ] {
            let placement = Placement { policy, cache_bytes, ..Placement::default() };
            assert_eq!(postcard::to_allocvec(&placement).unwrap(), bytes);
            assert_eq!(take(bytes), Ok((placement.clone(), &[][..])));
            assert_eq!(placement.feature_level() == 0, bytes.len() == 1);
        }
        for longer in [&[3, 0, 0][..], &[3, 3, 2, 0, 5, 0, 5]] {
            assert!(take::<Placement>(longer).is_err(), "{longer:?}");
        }
    }
}
