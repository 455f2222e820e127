//! Shared test support: checkers that verify Remuda's guarantees against a recorded history, and a fake wall clock for
//! real processes. The simulation, the cluster tests and the cleanup tests are separate test targets of this package.
//!
//! The checkers must not share code with the registry that they check.

pub mod guarantees;
pub mod wall;

#[cfg(test)]
mod fuzz;
