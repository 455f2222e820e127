//! Reads lists from the replicated state one page at a time, for the services, the event streams and the console.

pub mod pagination;
pub mod worker_list;
