//! Converts protobuf messages to and from canonical protobuf JSON.

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};

/// The descriptors of all public messages.
static DESCRIPTOR_POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(crate::FILE_DESCRIPTOR_SET).expect("the build wrote a descriptor set that decodes")
});

/// Returns the descriptors of all public messages and services.
pub fn descriptors() -> &'static DescriptorPool {
    &DESCRIPTOR_POOL
}

/// Converts `message` to canonical JSON. `name` is its fully qualified type name, such as `remuda.v1.Event`. Returns
/// `None` if there is no such type.
pub fn to_json<M: Message>(name: &str, message: &M) -> Option<serde_json::Value> {
    let descriptor = DESCRIPTOR_POOL.get_message_by_name(name)?;
    let dynamic = DynamicMessage::decode(descriptor, message.encode_to_vec().as_slice()).ok()?;
    serde_json::to_value(dynamic).ok()
}

/// A unary gRPC method, with conversions for callers that send and receive JSON.
pub struct UnaryCall(MethodDescriptor);

impl UnaryCall {
    /// Looks up a method by service and method name, such as `remuda.v1.PoolService` and `ListPools`. Returns `None` if
    /// the method does not exist or uses streaming.
    pub fn find(service: &str, method: &str) -> Option<Self> {
        let service = DESCRIPTOR_POOL.get_service_by_name(service)?;
        let found = service.methods().find(|found| found.name() == method);
        found.filter(|found| !found.is_client_streaming() && !found.is_server_streaming()).map(Self)
    }

    /// Converts a JSON request for this method to encoded protobuf.
    ///
    /// # Errors
    /// Fails if `json` is not a valid request for this method.
    pub fn request_from_json(&self, json: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
        let mut input = serde_json::Deserializer::from_slice(json);
        let request = DynamicMessage::deserialize(self.0.input(), &mut input)?;
        input.end()?;
        Ok(request.encode_to_vec())
    }

    /// Converts an encoded protobuf response to JSON. Returns `None` if `bytes` is not a valid response for this
    /// method.
    pub fn response_to_json(&self, bytes: &[u8]) -> Option<String> {
        let answer = DynamicMessage::decode(self.0.output(), bytes).ok()?;
        serde_json::to_string(&answer).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_canonical() {
        let event = crate::v1::Event { revision: 7, kind: "WORKER_CLEANED".into(), to: 3, ..Default::default() };
        let json = to_json("remuda.v1.Event", &event).expect("events are part of the public protocol");
        assert_eq!(json["revision"], "7");
        assert_eq!(json["to"], "STATE_AVAILABLE");
        assert_eq!(to_json("remuda.v1.Nothing", &event), None);
    }

    #[test]
    fn unary_call_converts_json_requests_and_responses() {
        let call = UnaryCall::find("remuda.v1.WorkerService", "ListWorkers").unwrap();
        let bytes = call
            .request_from_json(br#"{"parent": "pools/ci", "states": ["STATE_LOST"], "readMask": "name,lease.jobId"}"#);
        let request = crate::v1::ListWorkersRequest::decode(bytes.unwrap().as_slice());
        let request = request.unwrap();
        assert_eq!((request.parent.as_str(), request.states.as_slice()), ("pools/ci", [6].as_slice()));
        assert_eq!(request.read_mask.unwrap().paths, ["name", "lease.job_id"]);
        for wrong in ["", "{", "[]", "{} {}", r#"{"parents": "x"}"#, r#"{"parent": 1}"#] {
            assert!(call.request_from_json(wrong.as_bytes()).is_err(), "{wrong}");
        }
        let worker = crate::v1::Worker { name: "w".into(), uses: 7, ..Default::default() };
        let answer = crate::v1::ListWorkersResponse { workers: vec![worker], ..Default::default() };
        let json = call.response_to_json(&answer.encode_to_vec());
        assert_eq!(json.as_deref(), Some(r#"{"workers":[{"name":"w","uses":"7"}]}"#));
        for (service, method) in
            [("remuda.v1.EventService", "WatchEvents"), ("remuda.v1.PoolService", "Drain"), ("", "")]
        {
            assert!(UnaryCall::find(service, method).is_none(), "{service}/{method}");
        }
    }
}
