//! The ids of a job's trace, and their propagation in the W3C Trace Context format.
//!
//! Ids are hashes of the cluster's id and the lease, so `remuda run` and every exporter compute the same ones.
//! They may be of different releases, so the hashed text must never change.

use std::collections::HashMap;

use opentelemetry::{SpanId, TraceId};

use crate::error::Failure;
use crate::names;

/// The job label that carries the caller's W3C trace context to `remuda traces export`.
pub(super) const PARENT_LABEL: &str = "traceparent";
/// The name of the span that covers a job's lease. Spans that the job's command emits become its children.
pub(super) const LEASE_SPAN: &str = "lease";
/// The maximum number of labels that a job may already have for [`PARENT_LABEL`] to be added. A job can have 64 labels,
/// and three are reserved for `job-key`, `image` and `team`.
const MAX_OTHER_LABELS: usize = 60;
/// The trace flag that says that the caller records its trace.
const SAMPLED: u8 = 1;
/// The trace flag that says that the trace id is random. It must be passed on with the id, unlike unknown flags.
const RANDOM_TRACE_ID: u8 = 2;

/// The caller's span, under which a job's trace continues.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TraceParent {
    trace: TraceId,
    pub(super) span: SpanId,
    flags: u8,
}

impl TraceParent {
    /// Parses a `traceparent`. Returns `None` if it is invalid, in which case the standard asks for a new trace.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut fields = text.trim().split('-');
        let mut hex = |digits| {
            let is_hex = |field: &str| field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            fields.next().filter(|field| field.len() == digits && is_hex(field))
        };
        let version = hex(2).filter(|version| *version != "ff")?;
        let trace = TraceId::from_hex(hex(32)?).ok().filter(|id| *id != TraceId::INVALID)?;
        let span = SpanId::from_hex(hex(16)?).ok().filter(|id| *id != SpanId::INVALID)?;
        let flags = u8::from_str_radix(hex(2)?, 16).ok()? & (SAMPLED | RANDOM_TRACE_ID);

        // Only later versions may have further fields.
        (version != "00" || fields.next().is_none()).then_some(Self { trace, span, flags })
    }

    /// Returns the caller's span from the `traceparent` label in the `--job-label` arguments. If there is no such
    /// label, takes the span from the `TRACEPARENT` variable and adds the label.
    pub(crate) fn inherit(label_arguments: &mut Vec<String>) -> Result<Option<Self>, Failure> {
        let labels = names::parse_labels(label_arguments)?;
        if let Some(label) = labels.get(PARENT_LABEL) {
            return Ok(Self::parse(label));
        }
        let variable = remuda_wire::variables::read_text("TRACEPARENT").filter(|_| labels.len() <= MAX_OTHER_LABELS);
        let parent = variable.as_deref().and_then(Self::parse);
        label_arguments.extend(parent.map(|parent| format!("{PARENT_LABEL}={}", parent.encode())));
        Ok(parent)
    }

    fn encode(self) -> String {
        format!("00-{}-{}-{:02x}", self.trace, self.span, self.flags)
    }
}

/// Derives the trace id and span ids of one job from its lease and its caller's span.
pub(crate) struct JobTrace {
    lease: String,
    pub(super) parent: Option<TraceParent>,
}

impl JobTrace {
    pub(crate) fn new(cluster: &str, worker: &str, epoch: u64, parent: Option<TraceParent>) -> Self {
        Self { lease: format!("{cluster} {worker} {epoch}"), parent }
    }

    pub(super) fn trace_id(&self) -> TraceId {
        self.parent.map_or_else(|| TraceId::from_bytes(self.hash("trace")), |parent| parent.trace)
    }

    /// Returns the id of the span with this key, which must be unique within the job.
    pub(super) fn span_id(&self, key: &str) -> SpanId {
        SpanId::from_bytes(self.hash(key))
    }

    /// Returns `false` if the caller has decided not to record its trace.
    pub(super) fn is_sampled(&self) -> bool {
        self.parent.is_none_or(|parent| parent.flags & SAMPLED != 0)
    }

    /// Adds the variables with which the job's command can continue the trace, unless the user has set `TRACEPARENT`.
    pub(crate) fn pass_to_job(&self, env: &mut HashMap<String, String>) {
        let flags = self.parent.map_or(SAMPLED, |parent| parent.flags);
        let lease = TraceParent { trace: self.trace_id(), span: self.span_id(LEASE_SPAN), flags };
        env.entry("TRACEPARENT".to_owned()).or_insert_with(|| lease.encode());
        if let Some(state) = self.parent.and(remuda_wire::variables::read_text("TRACESTATE")) {
            env.entry("TRACESTATE".to_owned()).or_insert(state);
        }
    }

    fn hash<const N: usize>(&self, key: &str) -> [u8; N] {
        let hash = blake3::hash(format!("{} {key}", self.lease).as_bytes());
        std::array::from_fn(|index| hash.as_bytes()[index])
    }
}
