//! Human-readable descriptions of TLS handshake failures, including the local time for date errors.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

/// Describes a failed TLS handshake for users. The text calls the peer "it", as in "it did not present a certificate",
/// so the caller should name the peer first.
pub(crate) fn describe_handshake_error(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(problem) => describe_certificate_error(problem),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => "it speaks plain text, not TLS".to_owned(),
        Error::AlertReceived(AlertDescription::NoApplicationProtocol) => "it does not offer HTTP/2".to_owned(),
        Error::AlertReceived(alert) => {
            format!("it rejected this host's certificate or TLS version: {alert:?}")
        }
        Error::NoCertificatesPresented => "it did not present a certificate".to_owned(),
        other => format!("the TLS handshake failed: {other}"),
    }
}

/// Replaces the message of an I/O error that was caused by a TLS failure with a readable one. Other errors are returned
/// unchanged.
pub(crate) fn explain_io_error(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(inner) => io::Error::new(error.kind(), describe_handshake_error(inner)),
        None => error,
    }
}

/// Describes `error` if it means that a certificate is expired or not valid yet. The message omits the current time, so
/// it is always the same.
pub(crate) fn describe_date_error(error: &Error) -> Option<String> {
    match error {
        Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }) => {
            Some(format!("its certificate expired at {}", format_date(*not_after)))
        }
        Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. }) => {
            Some(format!("its certificate is not valid before {}", format_date(*not_before)))
        }
        _ => None,
    }
}

/// Describes why a certificate was rejected.
fn describe_certificate_error(problem: &CertificateError) -> String {
    match problem {
        CertificateError::ExpiredContext { time, not_after } => {
            format!(
                "its certificate expired at {}, and this host's clock says {}",
                format_date(*not_after),
                format_date(*time)
            )
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!(
                "its certificate is not valid until {}, and this host's clock says {}",
                format_date(*not_before),
                format_date(*time)
            )
        }
        // A bad signature comes from a CA that has the name of a trusted one but a different key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "its certificate is not signed by a CA that is trusted here".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<String> = presented.iter().map(|name| name_from_debug_form(name)).collect();
            if names.is_empty() {
                let why = "it has no Subject Alternative Name, and its Common Name is not used for verification";
                return format!("its certificate is not for {}: {why}", expected.to_str());
            }
            format!("its certificate is for {}, not for {}", names.join(", "), expected.to_str())
        }
        CertificateError::ApplicationVerificationFailure => {
            "its certificate does not have the fingerprint that it announced".to_owned()
        }
        CertificateError::InvalidPurposeContext { required, .. } => {
            format!("its certificate's Extended Key Usage does not allow {required}")
        }
        CertificateError::Other(error) if format!("{error:?}").contains("CaUsedAsEndEntity") => {
            "its certificate is a CA certificate, which may only sign others: use that CA to issue a certificate for \
             the host"
                .to_owned()
        }
        other => format!("its certificate cannot be used: {other}"),
    }
}

/// Extracts the name from its debug form, such as `r1.example` from `DnsName("r1.example")` or `::1` from
/// `IpAddress(0::1)`.
fn name_from_debug_form(name: &str) -> String {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    let name = inner.unwrap_or(name).trim_matches('"');
    name.parse().map_or_else(|_| name.to_owned(), |address: IpAddr| address.to_string())
}

/// Formats `time` in UTC. The formatter stops at the year 9999, which no certificate exceeds.
fn format_date(time: UnixTime) -> String {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs())).to_string()
}
