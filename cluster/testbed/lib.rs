//! The test bed: ports, settings files and processes of a cluster on this machine.
//!
//! Tests, demonstrations, benchmarks and the chaos harness start their clusters with it where `remuda dev` would hide what they
//! want to do: stop, move or upgrade one replica.
//!
//! Never here: code of the product. Settings are text, as operators write it, so that earlier releases are started in the same way.

mod ports;
mod process;
pub mod settings;

pub use ports::Ports;
pub use process::Process;
