//! The `remuda-supervisor` executable, which the agent runs alongside each job. It is not meant to be run by hand.
//!
//! The main executable can act as a supervisor too, but it includes the server's code, which costs each job
//! milliseconds of startup time and megabytes of memory.

fn main() -> std::process::ExitCode {
    remuda_agent::supervisor_main()
}
