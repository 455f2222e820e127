//! Translates this machine's signal numbers to those of workers, which run Linux.

use rustix::process::Signal;

/// The signals that are worth sending to a job and have other numbers on macOS, each with its number on Linux.
const LINUX_NUMBERS: [(Signal, i32); 5] =
    [(Signal::USR1, 10), (Signal::USR2, 12), (Signal::CONT, 18), (Signal::STOP, 19), (Signal::TSTP, 20)];

/// Converts the number of a signal on this machine to the number that [`Execution::signal`] expects.
///
/// [`Execution::signal`]: crate::execution::Execution::signal
pub fn worker_signal_number(local: i32) -> i32 {
    LINUX_NUMBERS.iter().find(|(signal, _)| signal.as_raw() == local).map_or(local, |(_, number)| *number)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn numbers_do_not_change_on_linux() {
        assert!((1..=64).all(|number| worker_signal_number(number) == number));
    }
}
