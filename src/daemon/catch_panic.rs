//! Catches panics in request handlers, so that the caller gets an error and the process keeps running.
//!
//! Any other panic aborts the process, because a daemon that has lost one of its tasks would look alive without
//! working. A request must not abort the process before it is proposed: the client would retry it on the next replica
//! and crash that one too. A handler changes no state that outlives it, so its panics are safe to catch. The panic hook
//! calls [`is_caught`] to decide whether to abort.
//!
//! Do not use this module for work that changes shared state, because a panic could leave that state half updated.
//!
//! # Invariants
//! * A panic counts as caught only on the thread that polls the handler, and only during the poll.

use std::cell::Cell;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

thread_local! {
    static CATCHING_PANICS: Cell<bool> = const { Cell::new(false) };
}

/// Returns `true` if a panic on the current thread would be caught by [`catch_panic`].
pub fn is_caught() -> bool {
    CATCHING_PANICS.get()
}

/// The error returned when a request handler panics. The panic hook has already logged the details.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a bug in remuda ended this call; the log has details")]
pub struct CallPanic;

/// Runs `work` and converts a panic into an error.
///
/// # Errors
/// Returns [`CallPanic`] if `work` panics.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, CallPanic> {
    let was_catching = CATCHING_PANICS.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    CATCHING_PANICS.set(was_catching);
    result.map_err(|_| CallPanic)
}

/// A future that converts panics of the inner future into errors. It must not be polled again after a panic.
#[derive(Debug)]
pub struct CatchPanic<F>(Pin<Box<F>>);

impl<F: Future> CatchPanic<F> {
    /// Wraps `work` so that a panic becomes an error.
    pub fn new(work: F) -> Self {
        Self(Box::pin(work))
    }
}

impl<F: Future> Future for CatchPanic<F> {
    type Output = Result<F::Output, CallPanic>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match catch_panic(|| self.0.as_mut().poll(cx)) {
            Ok(polled) => polled.map(Ok),
            Err(panicked) => Poll::Ready(Err(panicked)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_are_caught_only_inside_catch_panic() {
        assert!(!is_caught());
        assert_eq!(catch_panic(is_caught), Ok(true));
        assert_eq!(catch_panic(|| panic!("a bug in one call")), Err::<(), _>(CallPanic));
        assert!(!is_caught());
    }

    #[test]
    fn panics_of_a_future_are_caught_at_each_poll() {
        let mut polls = 0;
        let mut work = CatchPanic::new(std::future::poll_fn(move |cx| {
            polls += 1;
            cx.waker().wake_by_ref();
            assert!(polls < 3, "a bug in one call");
            if is_caught() { Poll::<()>::Pending } else { Poll::Ready(()) }
        }));
        let mut cx = Context::from_waker(std::task::Waker::noop());
        for expected in [Poll::Pending, Poll::Pending, Poll::Ready(Err(CallPanic))] {
            assert_eq!(Pin::new(&mut work).poll(&mut cx), expected);
            assert!(!is_caught());
        }
    }
}
