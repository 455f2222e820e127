//! The further folders that a pool names for its workers: which are allowed, where they really are, and what they were. And those of
//! jobs that wait to be deleted.
//!
//! Never here: emptying a folder.

mod allowed;
pub(crate) mod aside;
pub(crate) mod attributes;
pub(crate) mod caches;
pub(crate) mod links;
mod system;

pub(crate) use allowed::allowed;
pub(crate) use links::real;
