//! Sends spans to a collector with OTLP over HTTP, as the standard `OTEL_*` variables configure it.
//!
//! # Invariants
//!
//! * No message contains a header, or more of the collector's URL than its origin, because both can hold credentials.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_proto::tonic::common::v1::InstrumentationScope;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::transform::common::tonic::Attributes;
use prost::Message as _;
use remuda_wire::variables;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, RETRY_AFTER};
use reqwest::{Certificate, Client, Response, Url};

use super::otlp::{self, ExportTracePartialSuccess, Span};

/// The delay before the first retry, which doubles up to the maximum.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// The maximum number of bytes to read from the collector's response. A valid response has only a number and a message.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// A client for a collector, with the numbers of spans that it has delivered and dropped.
pub(super) struct Collector {
    client: Client,
    url: Url,
    resource: Resource,
    batch_size: usize,
    /// The total time allowed for sending one batch of spans, including retries.
    batch_timeout: Duration,
    pub(super) exported: usize,
    pub(super) dropped: usize,
}

impl Collector {
    /// Configures the client from the `OTEL_*` environment variables, with the defaults of the OpenTelemetry
    /// specification.
    pub(super) fn from_environment() -> Result<Self, String> {
        let protocol = otlp_variable("PROTOCOL");
        if variables::read_text(&protocol).is_some_and(|value| value != "http/protobuf") {
            return Err(format!("{protocol} must be http/protobuf: use the collector's HTTP port, usually 4318"));
        }

        let endpoint = otlp_variable("ENDPOINT");
        let url = Url::parse(variables::read_text(&endpoint).as_deref().unwrap_or("http://localhost:4318")).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or_else(|| format!("{endpoint} must be a URL that starts with http:// or https://"))?;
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
            batch_size: read_number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512)? as usize,
            batch_timeout: Duration::from_millis(read_number("OTEL_BSP_EXPORT_TIMEOUT", 30_000)?.into()),
            exported: 0,
            dropped: 0,
        })
    }

    pub(super) fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    /// Sends spans, and logs how many of them the collector rejected or did not accept in time.
    pub(super) async fn send(&mut self, spans: &[Span]) {
        for batch in spans.chunks(self.batch_size) {
            let mut last_error = "the collector did not respond in time".to_owned();
            let delivery = tokio::time::timeout(self.batch_timeout, self.deliver(batch, &mut last_error)).await;
            let (dropped, reason) = match delivery.ok().flatten() {
                Some(result) => (batch.len().min(result.rejected_spans.try_into().unwrap_or(0)), result.error_message),
                None => (batch.len(), last_error),
            };

            self.exported += batch.len() - dropped;
            self.dropped += dropped;
            if dropped > 0 {
                tracing::warn!(spans = dropped, total = self.dropped, reason, "dropped spans");
            }
        }
    }

    /// Sends spans to the collector, retrying after temporary failures. Returns `None` if the collector refuses them
    /// permanently.
    async fn deliver(&self, spans: &[Span], last_error: &mut String) -> Option<ExportTracePartialSuccess> {
        let scope = Some(InstrumentationScope { name: "remuda".to_owned(), ..InstrumentationScope::default() });
        let scope_spans = vec![otlp::ScopeSpans { scope, spans: spans.to_vec() }];
        let resource_spans = vec![otlp::ResourceSpans { resource: Some(self.resource.clone()), scope_spans }];
        let body = otlp::ExportTraceServiceRequest { resource_spans }.encode_to_vec();

        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let request = self.client.post(self.url.clone()).header(CONTENT_TYPE, "application/x-protobuf");
            match request.body(body.clone()).send().await.map_err(reqwest::Error::without_url) {
                Ok(response) if response.status().is_success() => {
                    return Some(read_rejections(response).await.unwrap_or_default());
                }
                Ok(response) => {
                    *last_error = format!("the collector responded with HTTP {}", response.status());
                    if !matches!(response.status().as_u16(), 429 | 502..=504) {
                        return None;
                    }
                    let seconds = response.headers().get(RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
                    delay = delay.max(Duration::from_secs(seconds.unwrap_or(0)));
                }
                Err(error) => *last_error = format!("cannot reach the collector: {}", root_cause(&error)),
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MAX_RETRY_DELAY);
        }
    }
}

async fn read_rejections(mut response: Response) -> Option<ExportTracePartialSuccess> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.ok()?.filter(|_| body.len() < MAX_RESPONSE_BYTES) {
        body.extend_from_slice(&chunk);
    }
    otlp::ExportTraceServiceResponse::decode(body.as_slice()).ok()?.partial_success
}

fn http_client(url: &Url) -> Result<Client, String> {
    let variable = otlp_variable("HEADERS");
    let parse = |(name, value): (String, String)| Some((name.parse::<HeaderName>().ok()?, value.parse().ok()?));
    let headers: Option<HeaderMap> = read_pairs(&variable)?.into_iter().map(parse).collect();

    // This fails harmlessly if a provider is already installed.
    let _ = remuda_transport::provider().as_ref().clone().install_default();
    let mut builder = Client::builder()
        .user_agent(concat!("remuda/", env!("CARGO_PKG_VERSION")))
        .default_headers(headers.ok_or_else(|| format!("{variable} contains an invalid HTTP header"))?)
        .redirect(reqwest::redirect::Policy::none())
        .timeout(Duration::from_millis(read_number(&otlp_variable("TIMEOUT"), 10_000)?.into()));
    if matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]")) {
        builder = builder.no_proxy();
    }

    let variable = otlp_variable("CERTIFICATE");
    if let Some(path) = variables::read_text(&variable) {
        let pem = std::fs::read(&path).map_err(|error| format!("{variable}: cannot read {path}: {error}"))?;
        let trusted = Certificate::from_pem_bundle(&pem).ok().filter(|trusted| !trusted.is_empty());
        builder = builder.tls_certs_only(trusted.ok_or_else(|| format!("{variable}: {path} has no PEM certificate"))?);
    } else if url.scheme() == "http" {
        // Plain HTTP must work on a machine that has no CAs.
        builder = builder.tls_certs_only([]);
    }
    builder.build().map_err(|error| format!("cannot use TLS: {}", root_cause(&error)))
}

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Returns the name of the variable for an exporter setting, preferring the one for traces if that is set.
fn otlp_variable(setting: &str) -> String {
    let specific = format!("OTEL_EXPORTER_OTLP_TRACES_{setting}");
    if variables::read_text(&specific).is_some() { specific } else { format!("OTEL_EXPORTER_OTLP_{setting}") }
}

fn read_number(variable: &str, default: u32) -> Result<u32, String> {
    let number = variables::read_text(variable).map_or(Ok(default), |value| value.parse().map(NonZeroU32::get));
    number.map_err(|_| format!("{variable} must be a whole number from 1 to {}, without a unit", u32::MAX))
}

/// Reads a list of the form `key=value,key=value`, whose values are percent-encoded.
fn read_pairs(variable: &str) -> Result<BTreeMap<String, String>, String> {
    let parse = |pair: &str| {
        let (key, value) = pair.split_once('=').filter(|(key, _)| !key.trim().is_empty())?;
        Some((
            key.trim().to_owned(),
            percent_encoding::percent_decode_str(value.trim()).decode_utf8().ok()?.into_owned(),
        ))
    };
    let pairs: Option<_> =
        variables::read_text(variable).unwrap_or_default().split_terminator(',').map(parse).collect();
    pairs.ok_or_else(|| format!("{variable} must have the form KEY=VALUE,KEY=VALUE"))
}
