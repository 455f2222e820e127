//! Creates certificates for Remuda, and describes and checks existing ones.
//!
//! | certificate | signed by | names | validity |
//! |---|---|---|---|
//! | CA | itself | none | as requested |
//! | replica | the CA | its hosts, loopback, and the replicas' shared name | as requested, but not beyond the CA's |
//! | agent | itself | one that is never verified | unlimited, because it is pinned by its fingerprint |

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, RootCertStore};
use sha2::{Digest as _, Sha256};
use x509_parser::extensions::GeneralName;

use crate::files::verify_chain;
use crate::pem_file::PemFile;
use crate::{AGENT_NAME, Fingerprint, TlsError, error_messages};

/// The names by which clients on the same host reach a replica.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate with its key, both as PEM.
#[derive(Clone)]
pub struct Pair {
    /// The certificate, as PEM.
    pub cert: String,
    /// The private key, as PEM.
    pub key: String,
}

/// The period during which a certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The start of the validity period.
    pub from: SystemTime,
    /// The end of the validity period.
    pub until: SystemTime,
}

impl Validity {
    /// Returns a period that ends `days` days from now. It starts one day ago, to allow for hosts whose clocks are
    /// behind.
    pub fn days(days: u32) -> Self {
        const DAY: Duration = Duration::from_secs(86_400);
        let now = SystemTime::now();
        Self { from: now - DAY, until: now + DAY * days }
    }

    /// Returns a warning message if the certificate's validity period has not started yet, and `None` otherwise.
    pub fn begins_later(self) -> Option<String> {
        let from = humantime::format_rfc3339_seconds(self.from);
        let now = SystemTime::now();
        let clock = humantime::format_rfc3339_seconds(now);
        (self.from > now).then(|| format!("its certificate is not valid before {from}, and its clock says {clock}"))
    }

    fn apply(self, params: &mut CertificateParams) {
        let since = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        params.not_before = date_time_ymd(1970, 1, 1) + Duration::from_secs(since(self.from));
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(since(self.until));
    }
}

/// Creates a self-signed CA.
///
/// # Errors
/// Fails if no randomness is available for the key.
pub fn ca(validity: Validity) -> Result<Pair, TlsError> {
    let key = new_key()?;
    let mut params = certificate_params(&[], "Remuda CA", &key)?;
    validity.apply(&mut params);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let cert = params.self_signed(&key).map_err(certificate_generation_error)?;
    Ok(Pair { cert: cert.pem(), key: key.serialize_pem() })
}

/// Creates a certificate, signed by `ca`, for a replica that clients reach at `hosts`. `name` is the name that all
/// replicas share.
///
/// # Errors
/// Fails if a host is invalid, the CA has expired, or the CA's key does not match its certificate.
pub fn replica(ca: &Pair, hosts: &[String], name: &str, validity: Validity) -> Result<Pair, TlsError> {
    if let Some(wrong) = hosts.iter().find(|host| !is_valid_host(host)) {
        return Err(TlsError(format!("{wrong:?} is not a valid host name or IP address")));
    }

    let authority = PemFile::from_text(Path::new("ca.pem"), &ca.cert);
    let key = PemFile::from_text(Path::new("ca.key"), &ca.key);
    let signing_key = KeyPair::try_from(&key.private_key()?).map_err(|_| {
        let command = "openssl pkcs8 -topk8 -nocrypt -in ca.key -out NEW";
        key.error_with_path(format!(
            "the key cannot be used for signing: it must be ECDSA P-256, P-384 or RSA in PKCS#8 format. \
             To convert it to PKCS#8, run `{command}`"
        ))
    })?;
    let issuer = Issuer::from_ca_cert_der(&authority.certificates()?[0], signing_key)
        .map_err(|error| authority.error_with_path(error))?;

    let ends = describe_certificates(&authority)?.first().map_or(validity.until, |ca| ca.validity.until);
    if ends < SystemTime::now() {
        let ended = humantime::format_rfc3339_seconds(ends);
        return Err(authority
            .error_with_path(format!("this CA expired at {ended}: make another one with `remuda cert ca --dir NEW`")));
    }

    let mut names: Vec<String> = hosts.to_vec();
    names.extend(LOOPBACK_NAMES.iter().map(|host| (*host).to_owned()).filter(|host| !hosts.contains(host)));
    names.push(name.to_owned());

    let key = new_key()?;
    let mut params = certificate_params(&names, hosts.first().map_or(name, String::as_str), &key)?;
    Validity { until: validity.until.min(ends), ..validity }.apply(&mut params);
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let cert = params.signed_by(&key, &issuer).map_err(certificate_generation_error)?;

    // Signing succeeds with any key, so only verifying the result reveals a key that belongs to another CA.
    match verify_chain(std::slice::from_ref(cert.der()), &authority.root_store()?, UnixTime::now()) {
        Err(error) if error_messages::describe_date_error(&error).is_none() => {
            Err(TlsError("the CA's key does not match its certificate".to_owned()))
        }
        Ok(()) | Err(_) => Ok(Pair { cert: cert.pem(), key: key.serialize_pem() }),
    }
}

/// Creates a self-signed certificate for an agent.
///
/// # Errors
/// Fails if no randomness is available for the key.
pub fn agent() -> Result<Pair, TlsError> {
    let key = new_key()?;
    let cert = certificate_params(&[AGENT_NAME.to_owned()], "Remuda agent", &key)?
        .self_signed(&key)
        .map_err(certificate_generation_error)?;
    Ok(Pair { cert: cert.pem(), key: key.serialize_pem() })
}

/// Generates an ECDSA P-256 key, which is fast for both sides and supported by every library.
fn new_key() -> Result<KeyPair, TlsError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(certificate_generation_error)
}

/// Returns certificate parameters whose subject is unique to `key`, because two CAs with the same name would be
/// confused.
fn certificate_params(names: &[String], subject: &str, key: &KeyPair) -> Result<CertificateParams, TlsError> {
    let mut params = CertificateParams::new(names).map_err(certificate_generation_error)?;
    let digest: Fingerprint = Sha256::digest(key.public_key_raw()).into();
    params.distinguished_name.push(DnType::CommonName, format!("{subject} {}", hex::encode(&digest[..4])));
    Ok(params)
}

fn certificate_generation_error(error: rcgen::Error) -> TlsError {
    TlsError(format!("cannot make a certificate: {error}"))
}

fn is_valid_host(text: &str) -> bool {
    ServerName::try_from(text.strip_prefix("*.").unwrap_or(text)).is_ok()
}

fn to_unix_time(time: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

/// The main fields of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// The distinguished name of the certificate's subject.
    pub subject: String,
    /// The distinguished name of the certificate's issuer.
    pub issuer: String,
    /// The host names and addresses for which the certificate is valid.
    pub names: Vec<String>,
    /// The period during which the certificate is valid.
    pub validity: Validity,
    /// Whether the certificate may sign other certificates.
    pub is_ca: bool,
    /// The SHA-256 hash of the certificate.
    pub fingerprint: Fingerprint,
}

impl Description {
    /// Returns `true` if the certificate is a CA or self-signed, so that it can be trusted directly.
    fn is_trust_anchor(&self) -> bool {
        self.is_ca || self.subject == self.issuer
    }
}

/// Describes the certificates in a file, in order. The first is normally the end-entity certificate.
///
/// # Errors
/// Fails if the file cannot be read or contains no certificate.
pub fn describe(path: &Path) -> Result<Vec<Description>, TlsError> {
    describe_certificates(&PemFile::read(path)?)
}

/// Finds out when peers will stop accepting the certificate chain `chain`. Returns the validity period of the first
/// certificate to expire among those needed to verify it, which may be one of the trusted CAs in `cas`.
///
/// Peers look for a path from the chain's first certificate to a CA that they trust, which may be one of `cas` or one
/// that is unknown here. Certificates off that path are ignored, such as an old cross-signature for a CA that peers now
/// trust directly.
pub fn accepted(chain: &[CertificateDer<'static>], cas: &[CertificateDer<'static>]) -> Option<Validity> {
    let describe =
        |all: &[CertificateDer<'static>]| all.iter().map(|der| describe_certificate(der).ok()).collect::<Vec<_>>();
    let shown = describe(chain);
    let trusted = describe(cas);
    let own = shown.first()?.as_ref()?;
    let mut ends: Vec<Validity> = shown.iter().chain(&trusted).flatten().map(|found| found.validity).collect();
    ends.retain(|end| end.until <= own.validity.until);
    ends.sort_by_key(|end| std::cmp::Reverse(end.until));
    let leads_to_a_ca = |end: &&Validity| {
        let mut roots = RootCertStore::empty();
        let good =
            cas.iter().zip(&trusted).filter(|(_, ca)| ca.as_ref().is_some_and(|ca| ca.validity.until >= end.until));
        roots.add_parsable_certificates(good.map(|(der, _)| der.clone()));
        verify_chain(chain, &roots, to_unix_time(end.until)).is_ok()
    };
    if let Some(end) = ends.iter().find(leads_to_a_ca) {
        return Some(*end);
    }
    let signers = shown[1..].iter().flatten().filter(|found| found.subject == own.issuer).map(|found| found.validity);
    signers.max_by_key(|signer| signer.until).into_iter().chain([own.validity]).min_by_key(|end| end.until)
}

/// Describes the certificates in the PEM `text`. Also returns an error if they are expired or not valid yet. `name`
/// identifies the text in errors.
///
/// # Errors
/// Fails if the text contains no certificate or one is damaged.
pub fn describe_text(name: &Path, text: &str) -> Result<(Vec<Description>, Option<TlsError>), TlsError> {
    let content = PemFile::from_text(name, text);
    let date_error = check_validity_period(&content.certificates()?, &[]).err();
    Ok((
        describe_certificates(&content)?,
        date_error.map(|error| content.error_with_path(error_messages::describe_handshake_error(&error))),
    ))
}

/// Returns the fingerprint of the first certificate in the PEM `text`.
///
/// # Errors
/// Fails if the text contains no certificate.
pub fn fingerprint(name: &Path, text: &str) -> Result<Fingerprint, TlsError> {
    let certificates = PemFile::from_text(name, text).certificates()?;
    Ok(Sha256::digest(&certificates[0]).into())
}

/// Checks that a certificate is currently valid, matches `key` if one is given, and is signed by `ca` if one is given.
///
/// # Errors
/// Returns the first problem found.
pub fn check(cert: &Path, key: Option<&Path>, ca: Option<&Path>) -> Result<(), TlsError> {
    let content = PemFile::read(cert)?;
    let key = key.map(PemFile::read).transpose()?;
    check_contents(&content, key.as_ref(), ca.map(PemFile::read))
}

/// Like [`check`], but takes the certificate, key and CA as PEM text. `name` identifies them in errors.
///
/// # Errors
/// Returns the first problem found.
pub fn check_text(name: &Path, cert: &str, key: &str, ca: &str) -> Result<(), TlsError> {
    let [cert, key, ca] = [cert, key, ca].map(|text| PemFile::from_text(name, text));
    check_contents(&cert, Some(&key), Some(Ok(ca)))
}

/// Does the work of [`check`] on files that have already been read: checks the dates of the certificate in `content`,
/// and that it matches `key` and `ca` if they are given. If the certificate is self-signed or is itself a CA, `ca` is
/// ignored, even if reading it failed.
fn check_contents(
    content: &PemFile,
    key: Option<&PemFile>,
    ca: Option<Result<PemFile, TlsError>>,
) -> Result<(), TlsError> {
    let chain = match key {
        Some(key) => content.with_key(key)?.cert,
        None => content.certificates()?,
    };
    let own = describe_certificate(&chain[0]).map_err(|why| content.error_with_path(why))?;
    let checked = match ca.filter(|_| !own.is_trust_anchor()) {
        Some(ca) => {
            let ca = ca?;
            verify_chain(&chain, &ca.root_store()?, UnixTime::now())
                .and(check_validity_period(&chain, &ca.certificates()?))
        }
        None => check_validity_period(&chain, &[]),
    };
    checked.map_err(|error| content.error_with_path(error_messages::describe_handshake_error(&error)))
}

/// Checks that `chain` is currently within its validity period. For a file of CAs, the one that expires last counts,
/// because an old CA may remain in the file.
fn check_validity_period(
    chain: &[CertificateDer<'static>],
    cas: &[CertificateDer<'static>],
) -> Result<(), rustls::Error> {
    let all: Vec<Description> = chain.iter().filter_map(|der| describe_certificate(der).ok()).collect();
    let found = if all.first().is_some_and(Description::is_trust_anchor) {
        all.iter().map(|ca| ca.validity).max_by_key(|ca| ca.until)
    } else {
        accepted(chain, cas)
    };
    let Some(Validity { from, until }) = found else { return Ok(()) };
    let time = UnixTime::now();
    let not_before = to_unix_time(from);
    let not_after = to_unix_time(until);
    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after }.into());
    }
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before }.into());
    }
    Ok(())
}

fn describe_certificates(content: &PemFile) -> Result<Vec<Description>, TlsError> {
    content
        .certificates()?
        .iter()
        .map(|der| describe_certificate(der).map_err(|why| content.error_with_path(why)))
        .collect()
}

pub(crate) fn describe_certificate(der: &CertificateDer<'_>) -> Result<Description, String> {
    let (_, found) =
        x509_parser::parse_x509_certificate(der).map_err(|error| format!("cannot parse a certificate: {error}"))?;
    let names = found
        .subject_alternative_name()
        .map_err(|error| format!("cannot parse a certificate's Subject Alternative Names: {error}"))?;
    let names = names
        .map(|names| names.value.general_names.iter().filter_map(host_from_general_name).collect())
        .unwrap_or_default();
    let moment = |seconds: i64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.try_into().unwrap_or(0));
    Ok(Description {
        subject: found.subject().to_string(),
        issuer: found.issuer().to_string(),
        names,
        validity: Validity {
            from: moment(found.validity().not_before.timestamp()),
            until: moment(found.validity().not_after.timestamp()),
        },
        is_ca: found.is_ca(),
        fingerprint: Sha256::digest(der).into(),
    })
}

fn host_from_general_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from).ok();
            let address = v4.or_else(|| <[u8; 16]>::try_from(*bytes).map(IpAddr::from).ok());
            address.map(|address| address.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    /// Creates a test certificate, which is a CA unless its name is `own`. Without a signer, it is self-signed.
    fn make_certificate(
        name: &str,
        key: &KeyPair,
        until: SystemTime,
        signer: Option<(&str, &KeyPair)>,
    ) -> CertificateDer<'static> {
        let ca = |name: &str, key: &KeyPair| {
            let mut params = certificate_params(&[], name, key).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        };
        let mut own = ca(name, key);
        if name == "own" {
            own.is_ca = IsCa::NoCa;
        }
        Validity { from: until - DAY * 400, until }.apply(&mut own);
        let (signer, signing_key) = signer.unwrap_or((name, key));
        own.signed_by(key, &Issuer::new(ca(signer, signing_key), signing_key)).unwrap().der().clone()
    }

    #[test]
    fn chain_expiry_ignores_certificates_off_the_trust_path() {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(now);
        let keys: Vec<KeyPair> = (0..4).map(|_| new_key().unwrap()).collect();
        let [old, root, between, own] = &keys[..] else { unreachable!("there are four") };
        let expired = now - DAY * 10;
        let old_ca = make_certificate("old", old, expired, None);
        let new_ca = make_certificate("root", root, now + DAY * 900, None);
        // The new root, cross-signed by the old one.
        let crossed = make_certificate("root", root, expired, Some(("old", old)));
        let chain = |between_until| {
            let signed = make_certificate("between", between, between_until, Some(("root", root)));
            vec![make_certificate("own", own, now + DAY * 90, Some(("between", between))), signed, crossed.clone()]
        };
        let good = chain(now + DAY * 300);
        let ends = |chain: &[_], cas: &[_]| accepted(chain, cas).unwrap().until;
        assert_eq!(ends(&good, std::slice::from_ref(&new_ca)), now + DAY * 90);
        assert_eq!(ends(&good, &[old_ca.clone(), new_ca.clone()]), now + DAY * 90);
        assert_eq!(ends(&good, &[]), now + DAY * 90, "peers may trust a CA that is not configured here");
        assert_eq!(ends(&good, &[old_ca]), expired, "only the expired CA is trusted");
        assert_eq!(ends(&chain(now - DAY), &[new_ca]), now - DAY);
        assert_eq!(ends(&chain(now - DAY), &[]), now - DAY);
        assert_eq!(accepted(&[], &[]), None);
    }
}
