//! Load generation, latency histograms and CPU time for benchmarks.
//!
//! Both `remuda bench` and `cluster/bench`, which measures other systems, use this crate. Their results are therefore
//! comparable, since they come from the same load generator. The crate knows nothing about the system that it measures.
//!
//! ```text
//!   load.rs        issues calls, back to back (closed loop) or at a fixed rate (open loop) ──┐
//!   tally.rs       records the result and latency of each operation, by name ──> Summary    <┘
//!   cpu_time.rs   CPU time per operation
//! ```

mod cpu_time;
mod load;
mod tally;

pub use cpu_time::ProcessorTime;
pub use load::{Arrival, Call, Load, LoadResult, limits};
pub use tally::{Latency, Summary, Tally};
