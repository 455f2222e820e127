//! Recognizes files that are not the expected PEM certificate or key, and explains how to convert them.

use std::path::Path;

/// The base64 encoding of `-----BEGIN`, which is how Kubernetes displays PEM secrets.
const BEGIN_IN_BASE64: &[u8] = b"LS0tLS1CRUdJTi";

/// Returns `true` if `bytes` contains PEM data, either plain or encoded in base64.
pub(crate) fn is_pem(bytes: &[u8]) -> bool {
    [&b"-----BEGIN "[..], BEGIN_IN_BASE64].iter().any(|begin| bytes.windows(begin.len()).any(|part| part == *begin))
}

/// Builds the error message for a file that lacks the expected certificate or private key, saying what it contains
/// instead. `wanted` names the expected item, and `labels` are the types of the file's PEM sections, such as
/// `PUBLIC KEY`.
pub(crate) fn explain_missing_pem(path: &Path, bytes: &[u8], labels: &[&str], wanted: &str) -> String {
    let file = path.display();
    let is_key = wanted.ends_with("key");
    let has = |end: &str| labels.iter().any(|label| label.ends_with(end));
    let found = match labels {
        _ if has("CERTIFICATE REQUEST") => "a certificate signing request, which a CA must sign first",
        _ if has("PRIVATE KEY") => "a private key",
        _ if has("CERTIFICATE") => "a certificate",
        _ if has("PUBLIC KEY") => "a public key",
        [other, ..] => *other,
        [] => return explain_non_pem(&file, bytes, is_key, wanted),
    };
    format!("it has no {wanted}, but {found}")
}

fn explain_non_pem(file: &dyn std::fmt::Display, bytes: &[u8], is_key: bool, wanted: &str) -> String {
    match bytes {
        _ if bytes.trim_ascii().is_empty() => "it is empty".to_owned(),
        // PKCS#12 is an ASN.1 sequence that begins with version 3.
        [0x30, 0x80, 2, 1, 3, ..] | [0x30, 0x82, _, _, 2, 1, 3, ..] => {
            format!("it is in PKCS#12 format: `openssl pkcs12 -in {file} -nodes -out NEW` converts it to PEM")
        }
        [0x30, ..] => {
            let kind = if is_key { "pkey" } else { "x509" };
            format!("it is in DER format: `openssl {kind} -inform der -in {file} -out NEW` converts it to PEM")
        }
        [0xfe, 0xed, 0xfe, 0xed, ..] => format!(
            "it is a Java keystore: `keytool -importkeystore -srckeystore {file} -destkeystore NEW.p12 -deststoretype \
             pkcs12` converts it to PKCS#12, and `openssl pkcs12 -in NEW.p12 -nodes -out NEW` converts that to PEM"
        ),
        _ if bytes.trim_ascii().starts_with(BEGIN_IN_BASE64) => {
            format!("it is PEM in base64: `base64 -d {file}` prints the PEM")
        }
        _ => format!("it has no {wanted} in PEM format"),
    }
}
