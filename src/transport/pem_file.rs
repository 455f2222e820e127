//! Reads a file and parses the certificates and the private key in it.
//!
//! # Invariants
//! * A section that cannot be parsed is an error. It is never skipped, because the remainder would be mistaken for the
//!   whole file.

use std::borrow::Cow;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{CertificateError, Error, RootCertStore};

use crate::pem::{self, PemSection};
use crate::{TlsError, provider};

/// The size limit for a certificate or key file. A system's bundle of trusted CAs takes about a quarter of it.
const MAX_PEM_FILE_BYTES: u64 = 1 << 20;
/// How PEM data begins, both plain and in base64, which is how Kubernetes displays secrets.
const PEM_MARKERS: [&str; 2] = ["-----BEGIN ", "LS0tLS1CRUdJTi"];

/// The content of a certificate or key file, with its path for error messages.
pub(crate) struct PemFile {
    path: PathBuf,
    pub(crate) bytes: Vec<u8>,
}

impl PemFile {
    /// Reads a certificate or key file, without parsing it.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is too large.
    pub(crate) fn read(path: &Path) -> Result<Self, TlsError> {
        // If the path is itself PEM data, keep it out of the error message, which may be logged.
        if PEM_MARKERS.iter().any(|marker| path.to_string_lossy().contains(marker)) {
            return Err(TlsError("expected a file name, but got the content of a certificate or key".to_owned()));
        }
        let error_with_path = |why: &dyn std::fmt::Display| TlsError(format!("cannot read {}: {why}", path.display()));
        let mut bytes = Vec::new();
        let file = std::fs::File::open(path).map_err(|error| error_with_path(&error))?;
        let length =
            file.take(MAX_PEM_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(|error| error_with_path(&error))?;
        if length as u64 > MAX_PEM_FILE_BYTES {
            return Err(error_with_path(&format_args!("it has more than {MAX_PEM_FILE_BYTES} bytes")));
        }
        Ok(Self { path: path.to_path_buf(), bytes })
    }

    /// Wraps `text` that was read elsewhere. `name` identifies it in errors.
    pub(crate) fn from_text(name: &Path, text: &str) -> Self {
        Self { path: name.to_path_buf(), bytes: text.as_bytes().to_vec() }
    }

    /// Returns the certificates in the file.
    ///
    /// # Errors
    /// Fails if there are none or one is damaged.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let text = self.text();
        self.decode_certificates(&self.parse_sections(&text)?)
            .map(|found| found.into_iter().map(|(_, der)| der).collect())
    }

    /// Returns the certificates in the file as a store of trusted CAs.
    ///
    /// # Errors
    /// Fails if one of them cannot be used as a CA.
    pub(crate) fn root_store(&self) -> Result<RootCertStore, TlsError> {
        let mut roots = RootCertStore::empty();
        let text = self.text();
        for (line, der) in self.decode_certificates(&self.parse_sections(&text)?)? {
            roots
                .add(der)
                .map_err(|error| self.error_with_path(format!("line {line}: this CA cannot be used: {error}")))?;
        }
        Ok(roots)
    }

    /// Combines this file's certificates with the private key in `key`, which may be the same file. The certificate
    /// that matches the key is moved to the front of the chain.
    ///
    /// # Errors
    /// Fails if a certificate or the key is damaged, or if no certificate matches the key.
    pub(crate) fn with_key(&self, key: &Self) -> Result<CertifiedKey, TlsError> {
        let signing_key = provider().key_provider.load_private_key(key.private_key()?).map_err(|_| {
            key.error_with_path(
                "the key type is not supported: use RSA with 2,048 to 4,096 bits, ECDSA P-256 or P-384, or Ed25519",
            )
        })?;
        let mut chain = self.certificates()?;
        let own = chain.iter().position(|der| key_matches(&signing_key, der));
        let own = own.ok_or_else(|| {
            key.error_with_path(format!("it is not the key of the certificate in {}", self.path.display()))
        })?;
        chain[..=own].rotate_right(1);
        Ok(CertifiedKey::new(chain, signing_key))
    }

    /// Returns the private key in the file.
    ///
    /// # Errors
    /// Fails if there is no key or it cannot be read.
    pub(crate) fn private_key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        let text = self.text();
        let sections = self.parse_sections(&text)?;
        let found = sections.iter().find(|section| section.label.ends_with("PRIVATE KEY"));
        let found = found.ok_or_else(|| self.missing_section_error(&sections, "private key"))?;
        let file = self.path.display();
        if found.is_encrypted() {
            let why = "the key has a passphrase, which is not supported";
            return Err(self.error_with_path(format!("{why}: `openssl pkey -in {file} -out NEW` removes it")));
        }
        if found.label.starts_with("OPENSSH") {
            return Err(self.error_with_path(
                "the key is in OpenSSH format: copy it, and convert the copy with `ssh-keygen -p -m PKCS8 -f COPY`",
            ));
        }
        found.decode(found.label).map_err(|why| self.error_with_path(why))
    }

    /// Returns the file's text. It is decoded as UTF-16 if it has that byte order mark, as files written by PowerShell
    /// do.
    fn text(&self) -> Cow<'_, str> {
        encoding_rs::UTF_8.decode(&self.bytes).0
    }

    fn parse_sections<'a>(&self, text: &'a str) -> Result<Vec<PemSection<'a>>, TlsError> {
        pem::parse_sections(text).map_err(|why| self.error_with_path(why))
    }

    /// Decodes the certificates among `sections`, each with its line number.
    fn decode_certificates(
        &self,
        sections: &[PemSection<'_>],
    ) -> Result<Vec<(usize, CertificateDer<'static>)>, TlsError> {
        let mut found = Vec::new();
        for section in sections {
            let command = match section.label {
                "CERTIFICATE" | "X509 CERTIFICATE" => {
                    let der: CertificateDer<'static> =
                        section.decode("CERTIFICATE").map_err(|why| self.error_with_path(why))?;
                    let is_damaged = matches!(
                        ParsedCertificate::try_from(&der),
                        Err(Error::InvalidCertificate(CertificateError::BadEncoding))
                    );
                    if is_damaged {
                        return Err(self.error_with_path(section.damaged_message()));
                    }
                    found.push((section.line, der));
                    continue;
                }
                // These formats contain certificates too, so tell the user how to convert them.
                "TRUSTED CERTIFICATE" => "openssl x509",
                "PKCS7" => "openssl pkcs7 -print_certs",
                _ => continue,
            };

            let line = section.line;
            let label = section.label;
            let file = self.path.display();
            return Err(self.error_with_path(format!(
                "line {line}: `{command} -in {file} -out NEW` converts this {label} section to plain PEM certificates"
            )));
        }

        if found.is_empty() { Err(self.missing_section_error(sections, "certificate")) } else { Ok(found) }
    }

    fn missing_section_error(&self, sections: &[PemSection<'_>], wanted: &str) -> TlsError {
        self.error_with_path(match sections.first() {
            Some(section) => format!("it has no {wanted}, but a section labeled {}", section.label),
            None => "it is not in PEM format. Convert DER with `openssl x509 -inform der` or \
                     `openssl pkey -inform der`, PKCS#12 with `openssl pkcs12 -nodes`, and base64 with \
                     `base64 -d`"
                .to_owned(),
        })
    }

    /// Returns an error about this file, prefixed with its path.
    pub(crate) fn error_with_path(&self, reason: impl std::fmt::Display) -> TlsError {
        TlsError(format!("{}: {reason}", self.path.display()))
    }
}

/// Returns `true` if `key` is the private key of the certificate `der`.
fn key_matches(key: &Arc<dyn SigningKey>, der: &CertificateDer<'static>) -> bool {
    CertifiedKey::new(vec![der.clone()], Arc::clone(key)).keys_match().is_ok()
}
