//! Prints results, either as a table for people or as canonical protobuf JSON for programs.
//!
//! The JSON is produced from the encoded message and the wire crate's descriptors, so it matches what any other client
//! of the protocol would print: camel case names, enums by name, 64-bit numbers as strings, and defaults omitted. The
//! one exception is that empty lists are included, so that programs can iterate over them without checking first.

mod cluster_tables;
pub(crate) mod fleet_tables;
pub(crate) mod formatting;
pub(crate) mod handover;
pub(crate) mod host_tables;
pub(crate) mod obligations;
pub(crate) mod pool_stats;
pub(crate) mod receipt_table;
pub(crate) mod resources;
pub(crate) mod returns;
pub(crate) mod roots;
pub(crate) mod streams;
pub(crate) mod tables;
pub(crate) mod terminal;
pub(crate) mod waiting;

use std::sync::LazyLock;

use clap::ValueEnum;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use remuda_daemon::escape;
use remuda_wire::v1;
use serde_json::Value;

use crate::error::Failure;
pub(crate) use crate::output::streams::print_line;
use crate::output::tables::Tabular;

/// The output format of a command's results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable columns, which may change between releases
    Table,
    /// One JSON document
    Json,
    /// One JSON document per line, with one line for each item of a list
    Jsonl,
    /// The same data as json, in YAML
    Yaml,
}

/// A protobuf message that can be looked up in the descriptors by name.
pub(crate) trait NamedMessage: Message {
    /// The message's fully qualified protobuf name.
    const NAME: &'static str;
    /// The JSON name of the field that holds the items, if the message is a list response.
    const ITEMS_FIELD: Option<&'static str> = None;
}

macro_rules! named {
    ($($message:ident $(= $items:literal)?),+ $(,)?) => {$(
        impl NamedMessage for v1::$message {
            const NAME: &'static str = concat!("remuda.v1.", stringify!($message));
            $(const ITEMS_FIELD: Option<&'static str> = Some($items);)?
        }
    )+};
}

named! {
    PoolSpec, Event, Job,
    CreatePoolResponse, UpdatePoolResponse, DeletePoolResponse, GetPoolResponse, GetPoolStatsResponse,
    UnfenceJobKeyResponse, ResumeProbeResponse,
    ListJobKeysResponse = "jobKeys",
    ListWaitersResponse = "waiters",
    ListPoolMinutesResponse = "minutes",
    ListNeedsResponse = "needs",
    ListEventsResponse = "events",
    GetWorkerHistoryResponse = "parts",
    ListPoolsResponse = "pools",
    GetWorkerResponse, CordonWorkerResponse, UncordonWorkerResponse, DrainWorkerResponse, SetMaintenanceResponse,
    ResumeWorkerResponse, RetireWorkerResponse, ReleaseWorkerResponse, ConfirmHolderStoppedResponse,
    ListWorkersResponse = "workers",
    AcquireWorkerResponse = "leases",
    GetLeaseResponse, ReturnWorkerResponse, GetReturnResponse,
    RenewLeasesResponse = "results",
    ListReturnsResponse = "returns",
    WatchEventsResponse = "events",
    GetClusterStatusResponse, TransferLeaderResponse, FinishUpgradeResponse, AddReplicaResponse, RemoveReplicaResponse,
    WhoAmIResponse, RemoveAccountResponse,
    ListAccountsResponse = "accounts",
    ListHostsResponse = "hosts",
    DrainHostResponse, AdoptHostsResponse,
}

impl NamedMessage for remuda_wire::agent::v1::JobUsage {
    const NAME: &'static str = "remuda.agent.v1.JobUsage";
}

/// The protobuf descriptors of the public API.
pub(crate) static API_DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(remuda_wire::FILE_DESCRIPTOR_SET)
        .expect("the descriptors are generated together with the code")
});

/// Converts a message to canonical protobuf JSON, including empty lists.
pub(crate) fn to_json<M: NamedMessage>(message: &M) -> Value {
    let descriptor = API_DESCRIPTORS.get_message_by_name(M::NAME).expect("each named message is in the descriptors");
    let dynamic = DynamicMessage::decode(descriptor.clone(), message.encode_to_vec().as_slice())
        .expect("an encoded message decodes with its own descriptor");
    let options = SerializeOptions::new();
    let serialized = dynamic.serialize_with_options(serde_json::value::Serializer, &options);
    let mut value = serialized.expect("a protobuf message can be serialized as JSON");
    add_empty_lists(&descriptor, &mut value);
    value
}

/// Recursively inserts the empty lists that canonical JSON omits.
fn add_empty_lists(message: &MessageDescriptor, value: &mut Value) {
    // Well-known types such as durations are serialized as strings.
    let Value::Object(fields) = value else { return };
    for field in message.fields().filter(|field| !field.is_map()) {
        if field.is_list() {
            fields.entry(field.json_name()).or_insert_with(|| Value::Array(Vec::new()));
        }
        let Kind::Message(nested) = field.kind() else { continue };
        match fields.get_mut(field.json_name()) {
            Some(Value::Array(items)) => items.iter_mut().for_each(|item| add_empty_lists(&nested, item)),
            Some(one) => add_empty_lists(&nested, one),
            None => {}
        }
    }
}

/// Prints a response in the given format.
pub(crate) fn print<M: NamedMessage + Tabular>(format: Format, message: &M) -> Result<(), Failure> {
    match format {
        _ if is_interactive(format) => {
            print_line(&message.format_for_terminal())?;
            message.problems().iter().try_for_each(|problem| print_line(&escape::line(problem)))
        }
        Format::Table => {
            print_problems(message.problems());
            print_line(&message.table())
        }
        _ => print_value(format, &to_json(message), M::ITEMS_FIELD),
    }
}

/// Prints errors to standard error, for output whose redirected form has no place for them. Call this before printing
/// that output, because its reader may stop early.
pub(crate) fn print_problems(problems: impl IntoIterator<Item = String>) {
    for problem in problems {
        streams::print_note(format_args!("warning: {}", escape::line(&problem)));
    }
}

/// Returns `true` if results go to a terminal in table format, where a brief summary is preferred. Pipes and files get
/// the full result.
pub(crate) fn is_interactive(format: Format) -> bool {
    format == Format::Table && crate::output::terminal::stdout_is_terminal()
}

/// Prints the result of a successful command. A terminal that shows tables gets only the short confirmation `sentence`.
/// Pipes, files and other formats get the full response `message`.
pub(crate) fn print_confirmation<M: NamedMessage + Tabular>(
    format: Format,
    message: &M,
    sentence: &str,
) -> Result<(), Failure> {
    if is_interactive(format) { print_line(sentence) } else { print(format, message) }
}

/// Prints a JSON value in the given format. For `jsonl`, prints one line per element of the list named by `items`, if
/// given.
pub(crate) fn print_value(format: Format, value: &Value, items: Option<&str>) -> Result<(), Failure> {
    match format {
        Format::Table | Format::Json => print_line(&to_pretty_json(value)?),
        Format::Jsonl => print_json_lines(value, items),
        Format::Yaml => print_line(&to_yaml(value)?),
    }
}

fn to_yaml(value: &Value) -> Result<String, Failure> {
    let text = serde_saphyr::to_string(value).map_err(|e| Failure::other(e.to_string()))?;
    // The YAML serializer does not escape bidirectional control characters. Fall back to JSON, which is valid YAML and
    // escapes them.
    if escape::lines(&text) == text { Ok(text.trim_end().to_owned()) } else { to_pretty_json(value) }
}

fn print_json_lines(value: &Value, items: Option<&str>) -> Result<(), Failure> {
    let Some(key) = items else { return print_line(&to_compact_json(value)) };
    let Some(Value::Array(items)) = value.get(key) else { return Ok(()) };
    items.iter().try_for_each(|item| print_line(&to_compact_json(item)))
}

/// Serializes a JSON value on one line, with control characters escaped.
pub(crate) fn to_compact_json(value: &Value) -> String {
    escape::json(&value.to_string()).into_owned()
}

fn to_pretty_json(value: &Value) -> Result<String, Failure> {
    let text = serde_json::to_string_pretty(value).map_err(|e| Failure::other(e.to_string()))?;
    Ok(escape::json(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml;

    fn workers() -> v1::ListWorkersResponse {
        let state = v1::worker::State::Available.into();
        let worker = v1::Worker { name: "pools/p/workers/w".into(), state, uses: 7, ..Default::default() };
        v1::ListWorkersResponse { workers: vec![worker], ..Default::default() }
    }

    #[test]
    fn json_is_canonical() {
        let value = to_json(&workers());
        assert_eq!(
            value,
            serde_json::json!({"workers": [{
                "name": "pools/p/workers/w", "state": "STATE_AVAILABLE", "uses": "7",
                "capabilities": [], "missingCapabilities": [], "recovering": [], "failedJobs": [], "falls": [],
                "obligations": []
            }]})
        );
    }

    #[test]
    fn json_includes_empty_lists() {
        let empty = [
            to_json(&v1::ListPoolsResponse::default())["pools"].take(),
            to_json(&v1::ListWorkersResponse::default())["workers"].take(),
            to_json(&v1::ListReturnsResponse::default())["returns"].take(),
            to_json(&v1::ListJobKeysResponse::default())["jobKeys"].take(),
            to_json(&v1::RenewLeasesResponse::default())["results"].take(),
            to_json(&v1::WatchEventsResponse::default())["events"].take(),
            to_json(&v1::GetClusterStatusResponse::default())["replicas"].take(),
            to_json(&v1::ListAccountsResponse::default())["accounts"].take(),
        ];
        assert!(empty.iter().all(|list| *list == serde_json::json!([])), "{empty:?}");
    }

    #[test]
    fn all_formats_round_trip_and_escape_control_characters() {
        let description = "a\u{9b}31m\u{202e}b\n\u{1b}c".to_owned();
        let value = to_json(&v1::PoolSpec { description, ..Default::default() });
        for text in [to_pretty_json(&value), to_yaml(&value), Ok(to_compact_json(&value))].map(|text| text.unwrap()) {
            assert_eq!(escape::lines(&text), text);
            assert_eq!(yaml::parse_documents(&text), std::slice::from_ref(&value), "{text}");
        }
    }

    #[test]
    fn durations_and_large_numbers_are_strings() {
        let status = v1::GetClusterStatusResponse {
            leader_id: 2,
            replicas: vec![v1::Replica {
                id: 2,
                last_contact: Some(prost_types::Duration { seconds: 1, nanos: 500_000_000 }),
                ..Default::default()
            }],
            ..Default::default()
        };
        let value = to_json(&status);
        assert_eq!(value["leaderId"], "2");
        assert_eq!(value["replicas"][0]["lastContact"], "1.500s");
    }

    #[test]
    fn every_named_message_has_a_descriptor() {
        assert_eq!(to_json(&v1::ReturnWorkerResponse::default()), serde_json::json!({}));
        assert_eq!(to_json(&v1::PoolSpec::default()), serde_json::json!({"limits": []}));
        assert_eq!(to_json(&v1::WatchEventsResponse::default()), serde_json::json!({"events": [], "initial": []}));
    }

    #[test]
    fn yaml_matches_json() {
        let text = serde_saphyr::to_string(&to_json(&workers())).unwrap();
        assert_eq!(yaml::parse_documents(&text), [to_json(&workers())]);
    }
}
