//! Catches the signals that are only forwarded to the job: SIGQUIT, SIGUSR1 and SIGUSR2. Programs use them to print
//! progress, dump threads or write a checkpoint.
//!
//! A signal that was ignored when this process started stays ignored and is not forwarded. `signals.rs` handles the
//! signals that terminate this command.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::Failure;
use crate::os::is_signal_ignored;

/// A stream of the signals to forward to the job. Their default actions stay disabled for the life of the process.
pub(crate) struct RelayedSignals(Vec<(i32, Signal)>);

impl RelayedSignals {
    pub(crate) fn listen() -> Result<Self, Failure> {
        Self::listen_also_for(&[])
    }

    /// Catches the `other` signals too.
    pub(crate) fn listen_also_for(other: &[SignalKind]) -> Result<Self, Failure> {
        let kinds = [SignalKind::quit(), SignalKind::user_defined1(), SignalKind::user_defined2()];
        let streams = kinds.iter().chain(other).filter(|kind| !is_signal_ignored(kind.as_raw_value()));
        let streams = streams.map(|kind| Ok((kind.as_raw_value(), signal(*kind)?))).collect::<std::io::Result<_>>();
        streams.map(Self).map_err(|error| Failure::other(format!("cannot listen for signals: {error}")))
    }

    /// Waits for the next signal and returns its number. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> i32 {
        std::future::poll_fn(|context| {
            let mut ready = self
                .0
                .iter_mut()
                .filter_map(|(number, stream)| stream.poll_recv(context).is_ready().then_some(*number));
            ready.next().map_or(std::task::Poll::Pending, std::task::Poll::Ready)
        })
        .await
    }
}
