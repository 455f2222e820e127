//! Failed handshakes in words for people: what is wrong with the other side, and by which clock.
//!
//! Never here: deciding what follows.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, Error, InvalidMessage};

/// What a failed handshake says of the other side.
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

/// The same where it broke a connection; any other error stays as it is.
pub(crate) fn of_io(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(inner) => io::Error::new(error.kind(), of_handshake(inner)),
        None => error,
    }
}

/// That a certificate is out of its time, if that is so: the same words at any moment.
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

/// What is wrong with a certificate.
fn of_certificate(wrong: &CertificateError) -> String {
    match wrong {
        CertificateError::ExpiredContext { time, not_after } => {
            format!("its certificate expired at {}, and this host's clock says {}", date(*not_after), date(*time))
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!("its certificate begins at {}, and this host's clock says {}", date(*not_before), date(*time))
        }
        // The second is that of a CA with the name of one that is trusted, and another key.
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
            "it shows another certificate than the one that it announced".to_owned()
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

/// `r1.example` of `DnsName("r1.example")`, and `::1` of `IpAddress(0::1)`.
fn bare(name: &str) -> String {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    let name = inner.unwrap_or(name).trim_matches('"');
    name.parse().map_or_else(|_| name.to_owned(), |address: IpAddr| address.to_string())
}

/// A date in UTC. Certificates have none after the year 9999, which is the last that can be written.
fn date(time: UnixTime) -> String {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs())).to_string()
}
