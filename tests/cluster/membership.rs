//! Tests of changes to a cluster's members, and of replica identities.

pub(crate) mod changes;
pub(crate) mod identity;
