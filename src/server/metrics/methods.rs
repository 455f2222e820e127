//! Label values for gRPC methods and status codes. They match those of go-grpc-prometheus, so existing dashboards and
//! alerts work.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic::Code;

/// A gRPC method and the label values that describe it.
#[derive(Debug)]
pub(super) struct Method {
    /// This method's index in per-method tables. It is unique and less than [`method_count`].
    pub(super) number: usize,
    pub(super) service: String,
    pub(super) name: String,
    /// The `grpc_type` label, which says whether the client, the server, both or neither send a stream.
    pub(super) kind: &'static str,
}

static METHODS: LazyLock<HashMap<String, Method>> = LazyLock::new(|| {
    let sets = [
        remuda_wire::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let files = sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap_or_default().file);
    let mut methods = HashMap::new();
    for file in files {
        for service in &file.service {
            let service_name = format!("{}.{}", file.package(), service.name());
            for method in &service.method {
                let kind = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => "unary",
                    (true, false) => "client_stream",
                    (false, true) => "server_stream",
                    (true, true) => "bidi_stream",
                };
                let path = format!("/{service_name}/{}", method.name());
                let method = Method { number: 0, service: service_name.clone(), name: method.name().to_owned(), kind };
                methods.insert(path, method);
            }
        }
    }
    (0..).zip(methods.values_mut()).for_each(|(number, method)| method.number = number);
    methods
});

static UNKNOWN_METHOD: LazyLock<Method> = LazyLock::new(|| Method {
    number: METHODS.len(),
    service: "unknown".to_owned(),
    name: "unknown".to_owned(),
    kind: "unary",
});

/// Returns the number of methods, including the placeholder for unknown ones.
pub(super) fn method_count() -> usize {
    METHODS.len() + 1
}

/// Looks up the method with this path. Unknown paths share a placeholder, because text from a caller must not become a
/// label.
pub(super) fn method_for_path(path: &str) -> &'static Method {
    METHODS.get(path).unwrap_or(&UNKNOWN_METHOD)
}

/// Returns the name of a status code, spelled as in gRPC for Go.
pub(super) fn status_code_label(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}
