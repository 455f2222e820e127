//! The names that earlier releases used. They are hidden from the documentation, and forward to the current names.
//!
//! Enums and traits are re-exported under their former names in `lib.rs` instead. A type alias cannot name a trait, and
//! does not allow importing an enum's variants.

use std::time::Duration;

use remuda_wire::agent::v1::GetExecutionResponse;
use remuda_wire::v1::{self, JobOutcome};
use tonic::{Code, Request};

use crate::execution::Execution;
use crate::pipe::{Calls, Pipe, StreamState};
use crate::{
    Acquire, BootInstant, Call, CallOptions, CallResponse, Client, Error, Lease, LeaseKey, LeaseStatus, Outcome,
    Secret, WatchStream, WorkerId, WorkerReturnError, safe_lease_deadline, with_access_token,
};

/// The former name of [`CallOptions`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `CallOptions`")]
pub type Patience = CallOptions;

/// The former name of [`LeaseStatus`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `LeaseStatus`")]
pub type Standing = LeaseStatus;

/// The former name of [`WatchStream`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `WatchStream`")]
pub type Changes = WatchStream;

/// The former name of [`CallResponse`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `CallResponse`")]
pub type Answered<T> = CallResponse<T>;

/// The former name of [`with_access_token`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `with_access_token`")]
pub fn signed<T>(message: T) -> Request<T> {
    with_access_token(message)
}

/// The former name of [`safe_lease_deadline`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `safe_lease_deadline`")]
pub fn believed_until(sent: BootInstant, granted: Duration) -> BootInstant {
    safe_lease_deadline(sent, granted)
}

impl Client {
    /// The former name of [`Client::request`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `request`")]
    pub async fn ask<R: Call>(&self, request: R) -> Result<R::Answer, Error> {
        self.request(request).await
    }

    /// The former name of [`Client::request_with`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `request_with`")]
    pub async fn ask_with<R: Call>(&self, options: CallOptions, request: R) -> Result<CallResponse<R::Answer>, Error> {
        self.request_with(options, request).await
    }

    /// The former name of [`Client::acquire_reachable`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `acquire_reachable`")]
    pub async fn acquire_in_reach(&self, acquire: &Acquire, given_up: impl FnMut(&WorkerId)) -> Result<Lease, Error> {
        self.acquire_reachable(acquire, given_up).await
    }

    /// The former name of [`Client::acquire_preferring_reachable`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `acquire_preferring_reachable`")]
    pub async fn acquire_answering(
        &self,
        acquire: &Acquire,
        count: u32,
        given_up: impl FnMut(&WorkerId),
    ) -> Result<Vec<(LeaseKey, v1::Lease)>, Error> {
        self.acquire_preferring_reachable(acquire, count, given_up).await
    }

    /// The former name of [`Client::begin_return_with_exit_code`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `begin_return_with_exit_code`")]
    pub async fn begin_return_of(
        &self,
        key: &LeaseKey,
        outcome: JobOutcome,
        exit_code: Option<u8>,
    ) -> Result<String, WorkerReturnError> {
        self.begin_return_with_exit_code(key, outcome, exit_code).await
    }

    /// The former name of [`Client::stop_renewing`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `stop_renewing`")]
    pub fn let_go(&self, lease: &Lease) {
        self.stop_renewing(lease);
    }
}

impl Error {
    /// The former name of [`Error::local`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `local`")]
    pub fn own(reason: &str, code: Code, outcome: Outcome, message: impl Into<String>) -> Self {
        Self::local(reason, code, outcome, message)
    }

    /// The former name of [`Error::is_from_cluster`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `is_from_cluster`")]
    pub fn said_by_cluster(&self) -> bool {
        self.is_from_cluster()
    }
}

impl Lease {
    /// The former name of [`Lease::status`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `status`")]
    pub fn standing(&self) -> LeaseStatus {
        self.status()
    }
}

impl Execution {
    /// The former name of [`Execution::status`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `status`")]
    pub async fn standing(&self) -> Result<GetExecutionResponse, Error> {
        self.status().await
    }
}

impl<C: Calls> Pipe<C> {
    /// The former name of [`Pipe::state`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `state`")]
    pub fn standing(&self) -> StreamState {
        self.state()
    }
}

impl Secret {
    /// The former name of [`Secret::is_same_cluster`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `is_same_cluster`")]
    pub fn is_beside(&self, other: &Self) -> bool {
        self.is_same_cluster(other)
    }

    /// The former name of [`Secret::is_for_cluster`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `is_for_cluster`")]
    pub fn is_of(&self, cluster: &str) -> bool {
        self.is_for_cluster(cluster)
    }

    /// The former name of [`Secret::random_for_cluster`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `random_for_cluster`")]
    pub fn random_of(cluster: &str) -> Self {
        Self::random_for_cluster(cluster)
    }
}
