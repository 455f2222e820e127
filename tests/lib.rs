//! Shared test support: checkers that verify Remuda's guarantees against a recorded history, and fixtures for tests
//! that start real processes. The simulation, the cluster tests and the cleanup tests are separate test targets of this
//! package.
//!
//! The checkers must not share code with the registry that they check.

pub mod guarantees;
pub mod support;

pub use support::wall;

#[cfg(test)]
mod fuzz;
