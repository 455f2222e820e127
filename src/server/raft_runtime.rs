//! Provides a dedicated Tokio runtime for Raft, whose thread does no client work and nothing slow.
//!
//! An overloaded replica may be slow, but it must not appear dead. On shared threads, heartbeats would queue behind
//! thousands of calls. The next leader would be just as busy, and each election would cause more retries. The kernel
//! schedules a mostly idle thread promptly, so the Raft thread stays on time however busy the others are.
//!
//! A running task blocks all others on this runtime, including heartbeats. Use [`run_blocking`] for slow work, and for
//! waiting on a lock that may be held for a long time, such as the state lock.

use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

/// The number of Raft worker threads. With more than one, most tasks would wake another thread, which takes longer than
/// the work itself.
const WORKER_THREADS: usize = 1;

/// How long shutdown waits for the runtime's threads, which may be closing files or writing a snapshot that is no
/// longer needed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs blocking `work` without stalling the runtime's other tasks.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        // There is no other thread to move the remaining tasks to.
        _ => work(),
    }
}

/// Runs `work` on a thread that may wait for the disk.
pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    #[cfg(test)]
    if crate::raft::simulation::is_running() {
        return crate::raft::simulation::disk::spawn(work);
    }

    tokio::task::spawn_blocking(work)
}

/// The Tokio runtime that runs Raft. Dropping it cancels its tasks.
pub(crate) struct RaftRuntime(Option<Runtime>);

impl RaftRuntime {
    /// Starts the runtime and its threads.
    ///
    /// # Errors
    /// Fails if the operating system cannot create them.
    pub(crate) fn start() -> io::Result<Self> {
        let runtime =
            Builder::new_multi_thread().worker_threads(WORKER_THREADS).thread_name("raft").enable_all().build()?;
        Ok(Self(Some(runtime)))
    }

    /// Spawns `work` on the Raft runtime, where any tasks that it spawns also run. Dropping the returned handle aborts
    /// `work`.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        let runtime = self.0.as_ref().expect("the database is only taken when it is dropped");
        AbortOnDropHandle::new(runtime.spawn(work))
    }

    /// Cancels the runtime's tasks and waits for its threads to exit.
    pub(crate) async fn shutdown(mut self) {
        if let Some(runtime) = self.0.take() {
            // The task fails only if it panics, and panics are logged where they happen.
            let _ = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(SHUTDOWN_TIMEOUT)).await;
        }
    }
}

impl Drop for RaftRuntime {
    fn drop(&mut self) {
        // Waiting for the threads here would block a thread of the runtime that is dropping this one.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_tasks_run_while_all_client_threads_are_busy() {
        let clients = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let raft = RaftRuntime::start().unwrap();
        let (busy, is_busy) = tokio::sync::oneshot::channel();
        let (sender, receiver) = std::sync::mpsc::channel();
        let received = clients.block_on(async {
            let work = tokio::spawn(async move {
                busy.send(()).unwrap();
                receiver.recv_timeout(Duration::from_secs(10))
            });
            is_busy.await.unwrap();
            let beat = raft.run(async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                sender.send(())
            });
            let received = work.await.unwrap();
            drop(beat);
            received
        });
        received.unwrap();
    }

    #[test]
    fn other_tasks_run_during_run_blocking() {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        let work = runtime.spawn(async move {
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                sender.send(()).unwrap();
            });
            run_blocking(|| receiver.recv_timeout(Duration::from_secs(10)))
        });
        runtime.block_on(work).unwrap().expect("the other task did not run");
    }

    #[tokio::test]
    async fn dropping_the_handle_aborts_the_task() {
        let (alive, ends) = tokio::sync::oneshot::channel::<()>();
        let raft = RaftRuntime::start().unwrap();
        let work = raft.run(async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        });
        drop(work);
        tokio::time::timeout(Duration::from_secs(10), ends).await.unwrap().unwrap_err();
    }
}
