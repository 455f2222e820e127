//! Human-readable descriptions of TLS handshake failures, including the local time for date errors.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, Error, InvalidMessage};

/// Describes a failed handshake as a statement about the peer.
pub(crate) fn of_handshake(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(wrong) => of_certificate(wrong),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => "it speaks plain text, not TLS".to_owned(),
        Error::AlertReceived(alert) => {
            format!("it does not accept the certificate or TLS version of this side: {alert:?}")
        }
        Error::NoCertificatesPresented => "it shows no certificate".to_owned(),
        other => format!("the TLS handshake failed: {other}"),
    }
}

/// Replaces the message of an I/O error that was caused by a TLS failure with a readable one. Other errors are returned
/// unchanged.
pub(crate) fn of_io(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(inner) => io::Error::new(error.kind(), of_handshake(inner)),
        None => error,
    }
}

/// Describes `error` if it means that a certificate is expired or not valid yet. The message omits the current time, so
/// it is always the same.
pub(crate) fn of_time(error: &Error) -> Option<String> {
    match error {
        Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }) => {
            Some(format!("its certificate expired at {}", date(*not_after)))
        }
        Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. }) => {
            Some(format!("its certificate is not valid before {}", date(*not_before)))
        }
        _ => None,
    }
}

/// Describes why a certificate was rejected.
fn of_certificate(wrong: &CertificateError) -> String {
    match wrong {
        CertificateError::ExpiredContext { time, not_after } => {
            format!("its certificate expired at {}, and this host's clock says {}", date(*not_after), date(*time))
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!("its certificate begins at {}, and this host's clock says {}", date(*not_before), date(*time))
        }
        // A bad signature comes from a CA that has the name of a trusted one but a different key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "its certificate is not signed by a CA that is trusted here".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<String> = presented.iter().map(|name| bare(name)).collect();
            if names.is_empty() {
                let why = "it has no Subject Alternative Name, and its Common Name does not count";
                return format!("its certificate is not for {}: {why}", expected.to_str());
            }
            format!("its certificate is for {}, not for {}", names.join(", "), expected.to_str())
        }
        CertificateError::ApplicationVerificationFailure => {
            "its certificate does not have the fingerprint that it announced".to_owned()
        }
        CertificateError::InvalidPurposeContext { required, .. } => {
            format!("its certificate is not for {required}, as its Extended Key Usage says")
        }
        CertificateError::Other(error) if format!("{error:?}").contains("CaUsedAsEndEntity") => {
            "its certificate is that of a CA, which may only sign others: have it sign one for this host".to_owned()
        }
        other => format!("its certificate cannot be used: {other}"),
    }
}

/// Extracts the name from its debug form, such as `r1.example` from `DnsName("r1.example")` or `::1` from
/// `IpAddress(0::1)`.
fn bare(name: &str) -> String {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    let name = inner.unwrap_or(name).trim_matches('"');
    name.parse().map_or_else(|_| name.to_owned(), |address: IpAddr| address.to_string())
}

/// Formats `time` in UTC. The formatter stops at the year 9999, which no certificate exceeds.
fn date(time: UnixTime) -> String {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs())).to_string()
}
