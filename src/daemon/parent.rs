//! Detects the exit of the parent process, for daemons that must exit with it.

use std::io;

/// Calls `on_exit` when standard input reaches end of file. Standard input must be a pipe that only the parent process
/// holds open.
pub fn at_end(on_exit: impl FnOnce() + Send + 'static) {
    // Use a thread because a read from standard input cannot be cancelled. The thread ends with the process.
    std::thread::spawn(move || {
        // A read error counts as end of file.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        on_exit();
    });
}
