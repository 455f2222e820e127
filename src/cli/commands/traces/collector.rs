//! Sends spans to a collector with OTLP over HTTP, as the standard `OTEL_*` variables configure it.
//!
//! # Invariants
//!
//! * No message contains a header, or more of the collector's URL than its origin, because both can hold credentials.

use std::collections::BTreeMap;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_proto::tonic::common::v1::InstrumentationScope;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::transform::common::tonic::Attributes;
use prost::Message as _;
use remuda_wire::variables;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName};
use reqwest::{Certificate, Client, Url};
use tokio::time::{Instant, sleep_until, timeout};

use super::otlp::{self, Span};
use super::response::Outcome;
use crate::error::Failure;

/// The delay before the first retry, which doubles up to the maximum.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// How long `--once` retries a request by default. The value is OpenTelemetry's default.
const ONCE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a lasting problem is logged, so that an outage does not fill the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of bytes to read from the collector's response. A valid response has only a number and a message.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// A client for a collector, with the numbers of spans that it has delivered and dropped.
pub(super) struct Collector {
    client: Client,
    url: Url,
    resource: Resource,
    batch_size: usize,
    /// The total time that the user allows for one request and its retries.
    batch_timeout: Option<Duration>,
    /// Whether someone waits for the export to end, so that it must fail instead of waiting for a repair.
    once: bool,
    /// The earliest time for the next request, even if that request has other spans.
    resume_at: Instant,
    next_warning_at: Instant,
    pub(super) exported: usize,
    pub(super) dropped: usize,
}

impl Collector {
    /// Configures the client from the `OTEL_*` environment variables, with the defaults of the OpenTelemetry
    /// specification.
    pub(super) fn from_environment(once: bool) -> Result<Self, Failure> {
        let protocol = otlp_variable("PROTOCOL");
        if variables::read_text(&protocol).is_some_and(|value| value != "http/protobuf") {
            return Err(Failure::usage(format!(
                "{protocol} must be http/protobuf: use the collector's HTTP port, usually 4318"
            )));
        }

        let endpoint = otlp_variable("ENDPOINT");
        let url = Url::parse(variables::read_text(&endpoint).as_deref().unwrap_or("http://localhost:4318")).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url
            .ok_or_else(|| Failure::usage(format!("{endpoint} must be a URL that starts with http:// or https://")))?;
        if endpoint == "OTEL_EXPORTER_OTLP_ENDPOINT" {
            url.set_path(&format!("{}/v1/traces", url.path().trim_end_matches('/')));
        }

        let mut resource = read_pairs("OTEL_RESOURCE_ATTRIBUTES")?;
        let service = variables::read_text("OTEL_SERVICE_NAME").or_else(|| resource.remove("service.name"));
        resource.insert("service.name".to_owned(), service.unwrap_or_else(|| "remuda".to_owned()));
        let attributes = Attributes::from(resource.into_iter().map(|(key, value)| KeyValue::new(key, value))).0;

        Ok(Self {
            client: http_client(&url)?,
            url,
            resource: Resource { attributes, ..Resource::default() },
            batch_size: read_number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 1)?.unwrap_or(512) as usize,
            batch_timeout: read_timeout("OTEL_BSP_EXPORT_TIMEOUT")?,
            once,
            resume_at: Instant::now(),
            next_warning_at: Instant::now(),
            exported: 0,
            dropped: 0,
        })
    }

    pub(super) fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    /// Sends spans, and logs how many of them the collector rejected or did not accept in time.
    pub(super) async fn send(&mut self, mut spans: &[Span]) {
        let mut batch_size = self.batch_size;
        while !spans.is_empty() {
            let (batch, rest) = spans.split_at(batch_size.min(spans.len()));
            let (dropped, reason) = match self.deliver(batch).await {
                Outcome::TooLarge if batch.len() > 1 => {
                    batch_size = batch.len() / 2;
                    continue;
                }
                Outcome::TooLarge => (1, "the collector responded with HTTP 413 to a single span".to_owned()),
                Outcome::Accepted { rejected, message } => (rejected.min(batch.len()), message),
                Outcome::Refused { reason } | Outcome::Unavailable { reason, .. } | Outcome::Unusable { reason } => {
                    (batch.len(), reason)
                }
            };

            spans = rest;
            self.exported += batch.len() - dropped;
            self.dropped += dropped;
            if dropped > 0 {
                tracing::warn!(spans = dropped, total = self.dropped, reason, "dropped spans");
            } else if !reason.is_empty() && self.may_warn() {
                tracing::warn!(reason, "the collector accepted spans with a warning");
            }
        }
    }

    /// Repeats a request until the collector decides on its spans or the time is up. Returns the last outcome.
    async fn deliver(&mut self, spans: &[Span]) -> Outcome {
        let body = self.encode(spans);
        sleep_until(self.resume_at).await;

        let started = Instant::now();
        let mut limit = self.batch_timeout.unwrap_or(if self.once { ONCE_TIMEOUT } else { Duration::MAX });
        let mut delay = FIRST_RETRY_DELAY;
        let mut has_failed = false;
        loop {
            let unavailable = |reason| Outcome::Unavailable { reason, retry_after: Duration::ZERO };
            let outcome = match timeout(limit.saturating_sub(started.elapsed()), self.post(body.clone())).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(error)) => {
                    unavailable(format!("cannot reach the collector: {}", root_cause(&error.without_url())))
                }
                Err(_) => unavailable("the collector did not respond in time".to_owned()),
            };
            let (reason, retry_after) = match &outcome {
                Outcome::Unavailable { reason, retry_after } => (reason, *retry_after),
                Outcome::Unusable { reason } if !self.once => (reason, Duration::ZERO),
                Outcome::Accepted { .. } if has_failed => {
                    tracing::info!("the collector accepts spans again");
                    return outcome;
                }
                _ => return outcome,
            };

            if self.batch_timeout.is_none() {
                limit = limit.max(ONCE_TIMEOUT + retry_after);
            }
            self.resume_at = Instant::now() + retry_after + delay.mul_f64(rand::random_range(0.5..1.0));
            if self.resume_at - started >= limit {
                return outcome;
            }

            if self.may_warn() || !has_failed {
                tracing::warn!(reason, seconds = started.elapsed().as_secs(), "cannot send spans: trying again");
            }
            has_failed = true;
            sleep_until(self.resume_at).await;
            delay = (delay * 2).min(MAX_RETRY_DELAY);
        }
    }

    fn encode(&self, spans: &[Span]) -> Vec<u8> {
        let scope = Some(InstrumentationScope { name: "remuda".to_owned(), ..InstrumentationScope::default() });
        let scope_spans = vec![otlp::ScopeSpans { scope, spans: spans.to_vec() }];
        let resource_spans = vec![otlp::ResourceSpans { resource: Some(self.resource.clone()), scope_spans }];
        otlp::ExportTraceServiceRequest { resource_spans }.encode_to_vec()
    }

    async fn post(&self, body: Vec<u8>) -> Result<Outcome, reqwest::Error> {
        let request = self.client.post(self.url.clone()).header(CONTENT_TYPE, "application/x-protobuf");
        let mut response = request.body(body).send().await?;

        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await?.filter(|_| body.len() < MAX_RESPONSE_BYTES) {
            body.extend_from_slice(&chunk);
        }
        Ok(Outcome::from_response(response.status(), response.headers(), &body))
    }

    /// Returns `true` at most once in each [`WARNING_INTERVAL`].
    fn may_warn(&mut self) -> bool {
        let is_due = Instant::now() >= self.next_warning_at;
        if is_due {
            self.next_warning_at = Instant::now() + WARNING_INTERVAL;
        }
        is_due
    }
}

fn http_client(url: &Url) -> Result<Client, Failure> {
    let variable = otlp_variable("HEADERS");
    let parse = |(name, value): (String, String)| Some((name.parse::<HeaderName>().ok()?, value.parse().ok()?));
    let headers: Option<HeaderMap> = read_pairs(&variable)?.into_iter().map(parse).collect();

    // This fails harmlessly if a provider is already installed.
    let _ = remuda_transport::provider().as_ref().clone().install_default();
    let mut builder = Client::builder()
        .user_agent(concat!("remuda/", env!("CARGO_PKG_VERSION")))
        .default_headers(headers.ok_or_else(|| Failure::usage(format!("{variable} contains an invalid HTTP header")))?)
        .redirect(reqwest::redirect::Policy::none())
        .timeout(read_timeout(&otlp_variable("TIMEOUT"))?.unwrap_or(Duration::from_secs(10)));
    if matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]")) {
        builder = builder.no_proxy();
    } else {
        builder = builder.proxy(reqwest::Proxy::custom(|url| remuda_transport::web_proxy_for(url.as_str())));
    }

    let variable = otlp_variable("CERTIFICATE");
    if let Some(path) = variables::read_text(&variable) {
        let pem =
            std::fs::read(&path).map_err(|error| Failure::usage(format!("{variable}: cannot read {path}: {error}")))?;
        let trusted = Certificate::from_pem_bundle(&pem).ok().filter(|trusted| !trusted.is_empty());
        builder = builder.tls_certs_only(
            trusted.ok_or_else(|| Failure::usage(format!("{variable}: {path} has no PEM certificate")))?,
        );
    } else if url.scheme() == "http" {
        // Plain HTTP must work on a machine that has no CAs.
        builder = builder.tls_certs_only([]);
    }
    builder.build().map_err(|error| Failure::usage(format!("cannot use TLS: {}", root_cause(&error))))
}

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Returns the name of the variable for an exporter setting, preferring the one for traces if that is set.
fn otlp_variable(setting: &str) -> String {
    let specific = format!("OTEL_EXPORTER_OTLP_TRACES_{setting}");
    if variables::read_text(&specific).is_some() { specific } else { format!("OTEL_EXPORTER_OTLP_{setting}") }
}

fn read_number(variable: &str, min: u32) -> Result<Option<u32>, Failure> {
    let invalid =
        || Failure::usage(format!("{variable} must be a whole number from {min} to {}, without a unit", u32::MAX));
    let parse = |value: String| value.parse().ok().filter(|number| *number >= min).ok_or_else(invalid);
    variables::read_text(variable).map(parse).transpose()
}

/// Reads a timeout in milliseconds, where 0 means no limit.
fn read_timeout(variable: &str) -> Result<Option<Duration>, Failure> {
    let millis = read_number(variable, 0)?;
    Ok(millis.map(|millis| if millis == 0 { Duration::MAX } else { Duration::from_millis(millis.into()) }))
}

/// Reads a list of the form `key=value,key=value`, whose values are percent-encoded.
fn read_pairs(variable: &str) -> Result<BTreeMap<String, String>, Failure> {
    let parse = |pair: &str| {
        let (key, value) = pair.split_once('=').filter(|(key, _)| !key.trim().is_empty())?;
        Some((
            key.trim().to_owned(),
            percent_encoding::percent_decode_str(value.trim()).decode_utf8().ok()?.into_owned(),
        ))
    };
    let pairs: Option<_> =
        variables::read_text(variable).unwrap_or_default().split_terminator(',').map(parse).collect();
    pairs.ok_or_else(|| Failure::usage(format!("{variable} must have the form KEY=VALUE,KEY=VALUE")))
}
