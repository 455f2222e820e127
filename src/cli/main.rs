//! The entry point of the `remuda` executable.

fn main() -> std::process::ExitCode {
    remuda::main()
}
