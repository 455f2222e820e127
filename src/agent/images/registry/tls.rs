//! Verifies the certificates of registries against those that the host trusts.
//!
//! `openssl req -x509` marks a self-signed certificate as a CA, which rustls does not accept from a server. Docker and
//! Podman accept it if the host trusts that very certificate, and so does this module.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// Returns the TLS settings for registries, which trust these certificates.
pub(super) fn client_config(trusted: Vec<CertificateDer<'static>>) -> Result<ClientConfig, Error> {
    let verifier = CertificateVerifier::new(trusted);
    let builder = ClientConfig::builder_with_provider(remuda_transport::provider());
    let builder = builder.with_safe_default_protocol_versions()?.dangerous();
    Ok(builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

#[derive(Debug)]
struct CertificateVerifier {
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl CertificateVerifier {
    fn new(trusted: Vec<CertificateDer<'static>>) -> Self {
        Self { trusted, algorithms: remuda_transport::provider().signature_verification_algorithms }
    }
}

fn check_validity_period(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    match now.as_secs().cast_signed() {
        now if now < parsed.validity().not_before.timestamp() => Err(CertificateError::NotValidYet),
        now if now > parsed.validity().not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.trusted.iter().any(|trusted| trusted[..] == certificate[..]) {
            check_validity_period(certificate, now)?;
        } else {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(self.trusted.iter().cloned());
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, self.algorithms.all)?;
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn certificate_must_be_trusted_current_and_for_the_host() {
        let parameters = |is_ca| {
            let mut parameters = CertificateParams::new(["a.test".to_owned()]).unwrap();
            parameters.is_ca = is_ca;
            (parameters.not_before, parameters.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2030, 1, 1));
            parameters
        };

        let ca = || parameters(IsCa::Ca(BasicConstraints::Unconstrained));
        let key = KeyPair::generate().unwrap();
        let self_signed = ca().self_signed(&key).unwrap();
        let unrelated = ca().self_signed(&KeyPair::generate().unwrap()).unwrap();
        let issued = parameters(IsCa::NoCa).signed_by(&KeyPair::generate().unwrap(), &Issuer::new(ca(), key)).unwrap();

        for certificate in [&self_signed, &issued] {
            let accepts = |trusted: &rcgen::Certificate, host: &'static str, year: u64| {
                let now = UnixTime::since_unix_epoch(Duration::from_hours((year - 1970) * 365 * 24));
                let verifier = CertificateVerifier::new(vec![trusted.der().clone()]);
                verifier.verify_server_cert(certificate.der(), &[], &host.try_into().unwrap(), &[], now).is_ok()
            };
            assert!(accepts(&self_signed, "a.test", 2025));
            assert!(!accepts(&unrelated, "a.test", 2025));
            assert!(!accepts(&self_signed, "b.test", 2025));
            assert!(!accepts(&self_signed, "a.test", 2019));
            assert!(!accepts(&self_signed, "a.test", 2031));
        }
    }
}
