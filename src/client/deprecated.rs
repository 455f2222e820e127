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

/// Marks each item as a former name, given the current name.
macro_rules! former_names {
    ($($current:literal: $item:item)*) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("renamed to `", $current, "`")]
        $item
    )*};
}

former_names! {
    "CallOptions": pub type Patience = CallOptions;
    "LeaseStatus": pub type Standing = LeaseStatus;
    "WatchStream": pub type Changes = WatchStream;
    "CallResponse": pub type Answered<T> = CallResponse<T>;
    "with_access_token": pub fn signed<T>(message: T) -> Request<T> { with_access_token(message) }
    "safe_lease_deadline": pub fn believed_until(sent: BootInstant, granted: Duration) -> BootInstant {
        safe_lease_deadline(sent, granted)
    }
}

impl Client {
    former_names! {
        "request": pub async fn ask<R: Call>(&self, request: R) -> Result<R::Answer, Error> {
            self.request(request).await
        }
        "request_with":
        pub async fn ask_with<R: Call>(&self, options: CallOptions, request: R) -> Result<CallResponse<R::Answer>, Error> {
            self.request_with(options, request).await
        }
        "acquire_reachable":
        pub async fn acquire_in_reach(&self, acquire: &Acquire, given_up: impl FnMut(&WorkerId)) -> Result<Lease, Error> {
            self.acquire_reachable(acquire, given_up).await
        }
        "acquire_preferring_reachable": pub async fn acquire_answering(
            &self,
            acquire: &Acquire,
            count: u32,
            given_up: impl FnMut(&WorkerId),
        ) -> Result<Vec<(LeaseKey, v1::Lease)>, Error> {
            self.acquire_preferring_reachable(acquire, count, given_up).await
        }
        "begin_return_with_exit_code": pub async fn begin_return_of(
            &self,
            key: &LeaseKey,
            outcome: JobOutcome,
            exit_code: Option<u8>,
        ) -> Result<String, WorkerReturnError> {
            self.begin_return_with_exit_code(key, outcome, exit_code).await
        }
        "stop_renewing": pub fn let_go(&self, lease: &Lease) { self.stop_renewing(lease) }
    }
}

impl Error {
    former_names! {
        "local": pub fn own(reason: &str, code: Code, outcome: Outcome, message: impl Into<String>) -> Self {
            Self::local(reason, code, outcome, message)
        }
        "is_from_cluster": pub fn said_by_cluster(&self) -> bool { self.is_from_cluster() }
    }
}

impl Lease {
    former_names! { "status": pub fn standing(&self) -> LeaseStatus { self.status() } }
}

impl Execution {
    former_names! { "status": pub async fn standing(&self) -> Result<GetExecutionResponse, Error> { self.status().await } }
}

impl<C: Calls> Pipe<C> {
    former_names! { "state": pub fn standing(&self) -> StreamState { self.state() } }
}

impl Secret {
    former_names! {
        "is_same_cluster": pub fn is_beside(&self, other: &Self) -> bool { self.is_same_cluster(other) }
        "is_for_cluster": pub fn is_of(&self, cluster: &str) -> bool { self.is_for_cluster(cluster) }
        "random_for_cluster": pub fn random_of(cluster: &str) -> Self { Self::random_for_cluster(cluster) }
    }
}
