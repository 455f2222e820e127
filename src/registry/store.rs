//! Holds the state in memory, with its indexes and digest, and encodes it as rows for durable storage.

pub(crate) mod changes;
pub(crate) mod check;
pub(crate) mod chunks;
pub(crate) mod codec;
pub(crate) mod deadlines;
pub mod digest;
pub(crate) mod extensions;
mod handover;
pub(crate) mod history;
pub(crate) mod hosts;
pub(crate) mod index;
pub(crate) mod job_ids;
pub(crate) mod job_index;
pub(crate) mod load;
pub(crate) mod outcomes;
pub mod row;
pub(crate) mod slots;
pub mod state;
pub(crate) mod table;
pub mod view;
