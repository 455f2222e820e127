//! Failpoints, which let tests make a replica, an agent or a supervisor crash, hang or fail at a chosen point.
//!
//! Product code declares a failpoint with `failpoint::hit("log.append.before_write")`. In a release build the call is
//! an empty inline function, and the name does not appear in the executable. In a debug build, environment variables
//! control the failpoints:
//!
//! ```text
//! REMUDA_FAILPOINTS="name=action[*N][;...]"      actions: abort | error | hold | pause | sleep(MILLISECONDS)
//! REMUDA_FAILPOINT_MARKS=FILE                    each hit that triggers appends the line `name action pid` to FILE
//! REMUDA_FAILPOINT_GATE=FILE                     if set, hits count only while FILE exists or, if FILE is a directory,
//!                                                while it contains a file named after the failpoint
//! ```
//!
//! With `*N`, only the N-th hit triggers the action. Otherwise every hit does. `abort` ends the process as `kill -9`
//! would. `hold` blocks the calling thread until the gate is closed, and `pause` blocks it forever. `error` takes
//! effect only at failpoints that call [`fails`], and `hit` ignores it. Supervisors inherit the agent's environment and
//! therefore its failpoints, but jobs do not.
//!
//! # Invariants
//! * The line is written to the marks file before the action runs.

#[cfg(debug_assertions)]
mod armed;
#[cfg(debug_assertions)]
pub mod places;
#[cfg(all(test, debug_assertions))]
mod tests;

#[cfg(debug_assertions)]
pub use armed::{fails, hit};

/// Declares a failpoint. Does nothing in a release build.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub fn hit(_name: &'static str) {}

/// Declares a failpoint that can simulate a failed operation. Always returns `false` in a release build.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub fn fails(_name: &'static str) -> bool {
    false
}
