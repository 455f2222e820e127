//! Manages a worker's directories: validating, resolving and restoring the extra directories that its pool configures,
//! keeping caches, and setting job directories aside for deletion.
//!
//! Emptying directories is the responsibility of `cleanup`.

mod allowed;
pub(crate) mod aside;
pub(crate) mod attributes;
pub(crate) mod caches;
pub(crate) mod lease_folders;
pub(crate) mod links;
mod system;

pub(crate) use allowed::resolve_extra_directories;
pub(crate) use links::resolve_real_paths;
