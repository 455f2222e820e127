//! Acquires file locks with a timeout.
//!
//! A job that shares the agent's user can hold the same lock, and a supervisor can be suspended while it holds one.
//! Without a timeout, either could block the agent indefinitely.

use std::fs::{File, TryLockError};
use std::io;
use std::time::{Duration, Instant};

/// The delay between attempts to take a lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The kind of file lock to take.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LockKind {
    /// A lock that excludes all other holders.
    Exclusive,
    /// A lock that can be held together with other shared locks.
    Shared,
}

/// Locks a file until it is closed. Fails with `WouldBlock` if a conflicting lock is still held after `timeout`.
pub(crate) fn lock_with_timeout(file: &File, lock: LockKind, timeout: Duration) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        let locked = match lock {
            LockKind::Exclusive => file.try_lock(),
            LockKind::Shared => file.try_lock_shared(),
        };
        match locked {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(RETRY_INTERVAL),
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::new(io::ErrorKind::WouldBlock, "another process has locked the file"));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_for_a_contended_lock_until_the_timeout() {
        let path = tempfile::NamedTempFile::new().unwrap();
        let open = || File::open(path.path()).unwrap();
        let first = open();
        let second = open();
        let third = open();
        lock_with_timeout(&first, LockKind::Shared, Duration::ZERO).unwrap();
        lock_with_timeout(&second, LockKind::Shared, Duration::ZERO).unwrap();
        let refused = lock_with_timeout(&third, LockKind::Exclusive, Duration::from_millis(5)).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| lock_with_timeout(&third, LockKind::Exclusive, Duration::from_secs(30)));
            drop((first, second));
            waits.join().unwrap().unwrap();
        });
        assert!(lock_with_timeout(&open(), LockKind::Shared, Duration::ZERO).is_err());
    }
}
