//! Tests of the state machine, and of clusters of replicas that communicate over real TCP.

mod cancelled_calls;
mod cluster;
#[cfg(debug_assertions)]
mod crash;
mod failover;
mod founders;
mod guards;
mod heartbeat;
mod joined;
pub(super) mod machine;
mod moved;
mod new_cluster;
mod renewals;
mod replicas;
mod snapshots;
