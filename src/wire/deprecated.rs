//! The names that earlier releases used. They are hidden from the documentation, and forward to the current names.
//!
//! Former names of methods are defined here. A free function must keep its path, so each module lists the former names
//! of its functions at its end, with `former_names!`.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::agent::v1::ReadOutputResponse;
use crate::convert::Violations;
use crate::json::UnaryCall;
use crate::v1::ListHostsRequest;

/// Defines a deprecated public function for each line of the form `fn former(arguments) -> Output = current;`.
///
/// A re-export would be shorter, but the compiler ignores `#[deprecated]` on one.
macro_rules! former_names {
    ($(
        $($keywords_and_name:ident)+ $(<$($lifetime:lifetime)? $($generic:ident: $bound:path)?>)?
        ($($argument:ident: $type:ty),* $(,)?) -> $output:ty = $current:ident;
    )*) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("renamed to `", stringify!($current), "`")]
        pub $($keywords_and_name)+ $(<$($lifetime)? $($generic: $bound)?>)? ($($argument: $type),*) -> $output {
            $current($($argument),*)
        }
    )*};
}

impl Violations {
    /// The former name of [`Self::add_nested`].
    #[doc(hidden)]
    #[deprecated(since = "0.4.0", note = "renamed to `add_nested`")]
    pub fn below(&mut self, field: &str, part: Violations) {
        self.add_nested(field, part);
    }

    /// The former name of [`Self::required_text`].
    #[doc(hidden)]
    #[deprecated(since = "0.4.0", note = "renamed to `required_text`")]
    pub fn needed_text(&mut self, field: &str, text: &str, max: usize) -> Arc<str> {
        self.required_text(field, text, max)
    }
}

impl UnaryCall {
    /// The former name of [`Self::request_from_json`].
    #[doc(hidden)]
    #[deprecated(since = "0.4.0", note = "renamed to `request_from_json`")]
    pub fn request(&self, json: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
        self.request_from_json(json)
    }

    /// The former name of [`Self::response_to_json`].
    #[doc(hidden)]
    #[deprecated(since = "0.4.0", note = "renamed to `response_to_json`")]
    pub fn answer(&self, bytes: &[u8]) -> Option<String> {
        self.response_to_json(bytes)
    }
}

// These messages were released with `Eq` and `Hash`. Prost no longer derives them, because the messages have gained a
// map or a list of messages.
impl Eq for ListHostsRequest {}
impl Eq for ReadOutputResponse {}

impl Hash for ListHostsRequest {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self { pool, read, workers_per_host, labels } = self;
        let sorted_labels: BTreeMap<_, _> = labels.iter().collect();
        (pool, read, workers_per_host, sorted_labels).hash(state);
    }
}

impl Hash for ReadOutputResponse {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self { stdout, stderr, ended, pieces } = self;
        (stdout, stderr, ended, pieces).hash(state);
    }
}
