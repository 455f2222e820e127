//! Runs all tasks of one connection as a single runtime task.
//!
//! An HTTP/2 library spawns a task for every call and one for the connection. They wake each other for each message,
//! and tokio hands a task to another thread as soon as two are ready, so a call that takes microseconds passes through
//! several threads. Here, one task polls all of them in turn. Long-running work would block the others, so it must
//! begin with [`own_task`].
//!
//! # Invariants
//! * A panic in one future does not affect the others, just as with tokio's tasks.
//! * No future is polled needlessly. They share the task's cooperative budget, and once it is used up, ready futures
//!   wait for the next turn.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::task::coop::has_budget_remaining;

/// An executor that runs its futures in a single task, on the runtime where the first one is spawned. Clones share that
/// task.
#[derive(Clone, Default)]
pub struct JointTasks(Arc<ExecutorState>);

#[derive(Default)]
struct ExecutorState {
    added: Mutex<SpawnedFutures>,
    /// The scheduling state of the task: `IDLE`, `RUNNING` or `WOKEN`.
    state: AtomicU8,
    /// The waker of the runtime task.
    task: AtomicWaker,
}

/// Futures that have been spawned but not yet picked up by the task.
#[derive(Default)]
struct SpawnedFutures {
    futures: Vec<JointFuture>,
    /// Whether the runtime task currently exists.
    has_task: bool,
}

/// The maximum number of consecutive polling rounds before the task yields to others.
const MAX_ROUNDS_PER_POLL: usize = 32;

/// The task is idle and must be woken.
const IDLE: u8 = 0;
/// The task is being polled, and checks for wakeups before it becomes idle.
const RUNNING: u8 = 1;
/// The task has been woken and has work to do.
const WOKEN: u8 = 2;

impl Wake for ExecutorState {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(WOKEN, Ordering::AcqRel) == IDLE {
            self.task.wake();
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for JointTasks {
    fn execute(&self, future: F) {
        let future = JointFuture(Some(Box::pin(future)));
        let mut added = self.0.added.lock();
        added.futures.push(future);
        let has_task = std::mem::replace(&mut added.has_task, true);
        drop(added);
        if has_task {
            self.0.wake_by_ref();
        } else {
            let waker = Waker::from(Arc::clone(&self.0));
            tokio::spawn(ExecutorTask {
                shared: Arc::clone(&self.0),
                waker,
                futures: FuturesUnordered::new(),
                ended: false,
            });
        }
    }
}

/// One of the futures that share a single runtime task. It is `None` once the future has moved to its own task.
struct JointFuture(Option<BoxFuture<'static, ()>>);

thread_local! {
    /// Whether the future being polled on this thread has asked for its own task.
    static WANTS_OWN_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Moves the calling future to its own runtime task if it is running within [`JointTasks`]. Elsewhere, it only yields
/// once.
pub async fn own_task() {
    let mut asked = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut asked, true) {
            return Poll::Ready(());
        }
        WANTS_OWN_TASK.set(true);
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl Future for JointFuture {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if !has_budget_remaining() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let Some(future) = &mut self.0 else { return Poll::Ready(()) };
        WANTS_OWN_TASK.set(false);
        // A future that panics counts as finished. The panic hook has already reported it.
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))).unwrap_or(Poll::Ready(()));
        if polled.is_pending() && WANTS_OWN_TASK.take() {
            self.0.take().map(tokio::spawn);
            return Poll::Ready(());
        }
        polled
    }
}

/// The single runtime task that polls all the futures spawned on a [`JointTasks`] executor.
struct ExecutorTask {
    shared: Arc<ExecutorState>,
    /// The waker that is passed to the futures, which schedules this task to poll them again.
    waker: Waker,
    futures: FuturesUnordered<JointFuture>,
    /// Whether this task has finished all its futures. A new task may have been spawned since.
    ended: bool,
}

impl ExecutorTask {
    /// Polls all runnable futures. Returns `Ready` once no futures are left.
    fn run(&mut self) -> Poll<()> {
        let mut cx = Context::from_waker(&self.waker);
        loop {
            let next = self.futures.poll_next_unpin(&mut cx);
            let mut added = self.shared.added.lock();
            if !added.futures.is_empty() {
                self.futures.extend(added.futures.drain(..));
            } else if ready!(next).is_none() {
                added.has_task = false;
                self.ended = true;
                return Poll::Ready(());
            }
        }
    }
}

impl Future for ExecutorTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.shared.task.register(cx.waker());
        for _ in 0..MAX_ROUNDS_PER_POLL {
            self.shared.state.store(RUNNING, Ordering::Release);
            if self.run().is_ready() {
                return Poll::Ready(());
            }
            let state = &self.shared.state;
            if state.compare_exchange(RUNNING, IDLE, Ordering::AcqRel, Ordering::Acquire).is_ok() {
                return Poll::Pending;
            }
            if !has_budget_remaining() {
                break;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Drop for ExecutorTask {
    fn drop(&mut self) {
        if self.ended {
            return;
        }
        // The runtime is shutting down. Drop the futures outside the lock, because dropping one may spawn another.
        let left = {
            let mut added = self.shared.added.lock();
            added.has_task = false;
            std::mem::take(&mut added.futures)
        };
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;

    use tokio::runtime::{Builder, Runtime};
    use tokio::sync::{mpsc, oneshot, watch};
    use tokio::task::yield_now;
    use tokio::time::timeout;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    fn runtime(threads: usize) -> Runtime {
        Builder::new_multi_thread().worker_threads(threads).enable_all().build().unwrap()
    }

    /// Receives `count` messages and returns them sorted.
    async fn receive(receiver: &mut mpsc::UnboundedReceiver<usize>, count: usize) -> Vec<usize> {
        let mut all = Vec::new();
        for _ in 0..count {
            all.push(
                timeout(TEST_TIMEOUT, receiver.recv())
                    .await
                    .expect("a future does not run")
                    .expect("all futures are gone"),
            );
        }
        all.sort_unstable();
        all
    }

    #[test]
    fn runs_futures_spawned_and_woken_from_anywhere() {
        runtime(2).block_on(async {
            let (sender, mut receiver) = mpsc::unbounded_channel();
            let tasks = JointTasks::default();
            // Each round may begin while the previous round's task is exiting.
            for round in 0..2_000 {
                let outer = tasks.clone();
                let inner = sender.clone();
                let sender = sender.clone();
                let (wake, woken) = oneshot::channel();
                tasks.execute(async move {
                    let last = inner.clone();
                    outer.execute(async move { last.send(1).unwrap() });
                    woken.await.unwrap();
                    inner.send(0).unwrap();
                });
                tokio::spawn(async move { wake.send(()).unwrap() });
                tasks.execute(async move { sender.send(2).unwrap() });
                assert_eq!(receive(&mut receiver, 3).await, [0, 1, 2], "round {round}");
            }
        });
    }

    #[test]
    fn panic_does_not_affect_other_futures() {
        runtime(1).block_on(async {
            let (sender, mut receiver) = mpsc::unbounded_channel();
            let tasks = JointTasks::default();
            let (wake, woken) = oneshot::channel();
            tasks.execute(async move {
                woken.await.unwrap();
                sender.send(0).unwrap();
            });
            let (held, dropped) = oneshot::channel::<()>();
            tasks.execute(async move {
                let _held = held;
                yield_now().await;
                std::panic::resume_unwind(Box::new("planted"));
            });
            assert!(timeout(TEST_TIMEOUT, dropped).await.expect("the panicked future is kept").is_err());
            wake.send(()).expect("the other future is gone");
            assert_eq!(receive(&mut receiver, 1).await, [0]);
        });
    }

    #[test]
    fn future_with_own_task_does_not_block_others() {
        runtime(2).block_on(async {
            let (sender, mut receiver) = mpsc::unbounded_channel();
            let (wake, woken) = std::sync::mpsc::channel();
            let tasks = JointTasks::default();
            let long = sender.clone();
            let (begin, begun) = oneshot::channel();
            tasks.execute(async move {
                own_task().await;
                begin.send(()).unwrap();
                woken.recv_timeout(TEST_TIMEOUT).expect("the other future waits");
                long.send(0).unwrap();
            });
            begun.await.unwrap();
            tasks.execute(async move {
                wake.send(()).unwrap();
                sender.send(1).unwrap();
            });
            assert_eq!(receive(&mut receiver, 2).await, [0, 1]);
            // Outside of `JointTasks`, this has no effect.
            own_task().await;
        });
    }

    #[test]
    fn does_not_poll_futures_once_the_budget_is_spent() {
        const FUTURES: usize = 2_000;
        runtime(1).block_on(async {
            let (sender, mut receiver) = mpsc::unbounded_channel();
            let polls = Arc::new(AtomicUsize::new(0));
            let tasks = JointTasks::default();
            let (wake, woken) = watch::channel(false);

            for _ in 0..FUTURES {
                let sender = sender.clone();
                let polls = Arc::clone(&polls);
                let mut woken = woken.clone();
                tasks.execute(async move {
                    let mut wait = pin!(woken.wait_for(|woken| *woken));
                    poll_fn(|cx| {
                        polls.fetch_add(1, Ordering::Relaxed);
                        wait.as_mut().poll(cx).map(drop)
                    })
                    .await;
                    sender.send(0).unwrap();
                });
            }

            wake.send(true).unwrap();
            receive(&mut receiver, FUTURES).await;
            let polls = polls.load(Ordering::Relaxed);
            assert!(polls <= 3 * FUTURES, "{polls} polls of {FUTURES} futures");
        });
    }

    #[test]
    fn busy_future_does_not_starve_other_tasks() {
        let runtime = runtime(1);
        let (sender, mut receiver) = mpsc::unbounded_channel();
        runtime.spawn(async move {
            JointTasks::default().execute(std::future::poll_fn(|cx| {
                cx.waker().wake_by_ref();
                Poll::Pending
            }));
            tokio::spawn(async move { sender.send(0).unwrap() });
        });
        assert_eq!(runtime.block_on(receive(&mut receiver, 1)), [0]);
    }

    #[test]
    fn futures_end_with_their_runtime() {
        let first = runtime(1);
        let (held, mut dropped) = mpsc::unbounded_channel::<()>();
        let tasks = JointTasks::default();
        first.block_on(async {
            tasks.execute(async move {
                let _held = held;
                std::future::pending().await
            });
        });
        drop(first);
        assert!(dropped.try_recv() == Err(mpsc::error::TryRecvError::Disconnected));
        // The same executor still works on another runtime.
        let (sender, mut receiver) = mpsc::unbounded_channel();
        runtime(1).block_on(async {
            tasks.execute(async move { sender.send(3).unwrap() });
            assert_eq!(receive(&mut receiver, 1).await, [3]);
        });
    }
}
