//! Records that a replica keeps in memory to show operators how pools and agents are doing.
//!
//! These records are not part of the replicated state, and no decision about a worker depends on them.

pub mod minute_statistics;
pub mod refused_agents;
pub mod unreachable_agents;
