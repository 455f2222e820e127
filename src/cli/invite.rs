//! Invites and replica bundles: single strings that carry everything a machine needs to use or join a cluster.
//!
//! ```text
//!   remuda_invite_v1.PAYLOAD.CHECKSUM     endpoints, CA certificate and access token, as in a saved login
//!   remuda_bundle_v1.PAYLOAD.CHECKSUM     the cluster's members, and one replica's certificate and key
//! ```
//!
//! The payload is JSON in Base64. The checksum only detects accidents, such as an incomplete copy. Whitespace inside
//! the string and any text around it are ignored, so that it survives email, chat and login banners.
//!
//! # Invariants
//!
//! * Both are secrets, so they are never taken from an argument or repeated in an error message.

use std::fmt;
use std::io::IsTerminal as _;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use remuda_client::{CallOptions, Error, Login, reason};
use remuda_daemon::files;
use remuda_transport::make;
use remuda_wire::reasons;
use remuda_wire::v1::{Account, WhoAmIRequest};
use serde::{Deserialize, Serialize};

use crate::error::Failure;
use crate::output::streams::print_note;

const INVITE_PREFIX: &str = "remuda_invite_v";
const BUNDLE_PREFIX: &str = "remuda_bundle_v";
/// The version of the text format of invites and bundles: the `1` in `remuda_invite_v1`.
const VERSION: &str = "1";
/// The format version of a replica's setup bundle if it lists replicas that have been dropped from the cluster. The
/// separate version makes release 0.2.0 refuse the bundle instead of creating a new cluster at the new addresses.
const CHANGED_BUNDLE_VERSION: &str = "2";
/// How long after it was issued a replica's bundle can be used to create a cluster or change its members. After that,
/// it can only reinstall an existing member.
pub(crate) const BUNDLE_LIFETIME: Duration = Duration::from_secs(30 * 86_400);
/// The number of hexadecimal digits in the checksum, which is plenty to detect accidental damage.
const CHECKSUM_DIGITS: usize = 16;
/// The client port of a replica whose address has no port.
const DEFAULT_CLIENT_PORT: u16 = 7400;
/// The highest client port that a replica can have, given that it uses the next two ports for peer and admin traffic.
pub(crate) const MAX_CLIENT_PORT: u16 = u16::MAX - 2;

/// The decoded contents of an invite or a bundle.
pub(crate) enum Credentials {
    Invite(Login),
    Bundle(Bundle),
}

/// The certificates, private key and list of replicas that `remuda join` needs to set up one replica.
/// `remuda cluster init` creates a bundle for each replica.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Bundle {
    /// The position in `replicas` of the replica that this bundle sets up, counted from 1. The replicas that first
    /// create the cluster also use it as their ID.
    pub(crate) replica_id: usize,
    pub(crate) replicas: Vec<ReplicaAddress>,
    /// The CA certificate, as PEM.
    pub(crate) ca: String,
    /// The replica's certificate, as PEM.
    pub(crate) cert: String,
    /// The replica's private key, as PEM.
    pub(crate) key: String,
    /// Whether the cluster has already run, so that the bundle must not create one.
    #[serde(default)]
    pub(crate) cluster_exists: bool,
    /// The addresses that are no longer among the replicas. Members at these addresses are removed.
    #[serde(default)]
    pub(crate) former_replicas: Vec<ReplicaAddress>,
    /// The host names that were deliberately dropped from the certificates with `--remove-tls-name`.
    #[serde(default)]
    pub(crate) removed_tls_names: Vec<String>,
    /// Whether the replica keeps the certificate that it already has, instead of installing the one in this bundle. The
    /// old certificate is still replaced if it is about to expire or has different host names.
    #[serde(default)]
    pub(crate) keeps_certificate: bool,
}

/// The host and client port of a replica. Its peer and admin ports are the next two.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaAddress {
    /// A host name, or an IP address without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl ReplicaAddress {
    /// Parses `HOST` or `HOST:PORT`. An IPv6 address needs brackets only if a port follows.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let invalid = || format!("must be a host name or IP address, optionally with a port up to {MAX_CLIENT_PORT}");
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if text.parse::<Ipv6Addr>().is_err() && !text.ends_with(']') => {
                (host, port.parse().ok().filter(|port| (1..=MAX_CLIENT_PORT).contains(port)).ok_or_else(invalid)?)
            }
            _ => (text, DEFAULT_CLIENT_PORT),
        };
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let is_name = host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_'));
        let host = match host.parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => {
                return Err("must be an address at which other machines reach the replica".to_owned());
            }
            Ok(address) => address.to_string(),
            // Remove the trailing dot that `dig` adds, because a name in a certificate cannot have one.
            Err(_) if is_name && !host.is_empty() => host.trim_end_matches('.').to_ascii_lowercase(),
            Err(_) => return Err(invalid()),
        };
        Ok(Self { host, port })
    }

    /// Returns `host:port` for another port on the same host.
    pub(crate) fn with_port(&self, port: u16) -> String {
        if self.host.contains(':') { format!("[{}]:{port}", self.host) } else { format!("{}:{port}", self.host) }
    }

    /// Returns the `host:port` at which other replicas reach this one.
    pub(crate) fn peer_endpoint(&self) -> String {
        self.with_port(self.port + 1)
    }

    /// Returns the name of this replica's bundle file, which includes the port unless it is the default.
    pub(crate) fn bundle_file_name(&self) -> String {
        match self.port {
            DEFAULT_CLIENT_PORT => format!("{}.bundle", self.host),
            port => format!("{}-{port}.bundle", self.host),
        }
    }
}

impl fmt::Display for ReplicaAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.with_port(self.port))
    }
}

impl Credentials {
    /// Reads an invite or a bundle from a file, or from standard input if `path` is `-`.
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        Self::read_or(path, None)
    }

    /// Reads like [`Self::read`], but returns `default`, if there is one, for empty input.
    pub(crate) fn read_or(path: &Path, default: Option<Self>) -> Result<Self, Failure> {
        let argument = path.to_string_lossy();
        if [INVITE_PREFIX, BUNDLE_PREFIX].iter().any(|prefix| argument.contains(prefix)) && !path.exists() {
            return Err(Failure::usage(
                "an invite or bundle is a secret, and other users can see arguments: pass the name of a file that \
                 contains it, or `-` to read it from standard input",
            ));
        }
        if files::is_stream(path) && std::io::stdin().is_terminal() {
            print_note("paste the invite or bundle, then press Enter and Ctrl-D");
        }
        let text = files::read(path).map_err(|error| error.to_string());
        let decoded =
            text.and_then(|text| default.filter(|_| text.trim().is_empty()).map_or_else(|| Self::decode(&text), Ok));
        decoded.map_err(|problem| Failure::File(format!("{}: {problem}", files::name(path).display())))
    }

    /// Finds and decodes the one invite or bundle in `text`.
    pub(crate) fn decode(text: &str) -> Result<Self, String> {
        let text: String = text.chars().filter(|character| !is_added_by_pasting(*character)).collect();
        let mut found = [("invite", INVITE_PREFIX), ("bundle", BUNDLE_PREFIX)]
            .into_iter()
            .flat_map(|(kind, prefix)| text.split(prefix).skip(1).map(move |rest| (kind, rest)));
        let (kind, rest) = match (found.next(), found.next()) {
            (Some(only), None) => only,
            (Some(_), Some(_)) => return Err("contains more than one invite or bundle: keep only one".to_owned()),
            (None, _) if text.is_empty() => return Err("is empty, but should contain an invite or a bundle".to_owned()),
            (None, _) => {
                return Err(format!(
                    "contains no invite or bundle, or its beginning is missing. An invite starts with {INVITE_PREFIX} \
                     and comes from `remuda account create --invite`. A bundle starts with {BUNDLE_PREFIX} and comes \
                     from `remuda cluster init`"
                ));
            }
        };

        let truncated = || format!("the {kind} is truncated: copy all of it again");
        let damaged = || format!("the {kind} is damaged, because a part is missing or was changed: copy it again");
        let (version, rest) = rest.split_once('.').ok_or_else(truncated)?;
        if version != VERSION && (kind, version) != ("bundle", CHANGED_BUNDLE_VERSION) {
            let newer = || format!("the {kind} was created by a newer release of Remuda: upgrade this one");
            return Err(if version.parse::<u8>().is_ok() { newer() } else { damaged() });
        }

        let (payload, rest) = rest.split_once('.').ok_or_else(truncated)?;
        if rest.len() < CHECKSUM_DIGITS {
            return Err(truncated());
        }

        let payload = STANDARD_NO_PAD.decode(payload).ok().filter(|payload| rest.starts_with(&checksum(payload)));
        let decoded = payload.and_then(|payload| match kind {
            // Only the recipient of an invite chooses a proxy.
            "invite" => Login::from_json(&payload).map(|login| Self::Invite(login.with_proxy(None))),
            _ => serde_json::from_slice(&payload).ok().filter(Bundle::is_consistent).map(Self::Bundle),
        });
        decoded.ok_or_else(damaged)
    }

    /// Returns the invite or bundle as one line of text.
    pub(crate) fn encode(&self) -> String {
        let (prefix, payload) = match self {
            Self::Invite(login) => (INVITE_PREFIX, login.to_json()),
            Self::Bundle(bundle) => (BUNDLE_PREFIX, serde_json::json!(bundle).to_string()),
        };
        let has_former_replicas = matches!(self, Self::Bundle(bundle) if !bundle.former_replicas.is_empty());
        let version = if has_former_replicas { CHANGED_BUNDLE_VERSION } else { VERSION };
        format!("{prefix}{version}.{}.{}", STANDARD_NO_PAD.encode(&payload), checksum(payload.as_bytes()))
    }
}

impl Bundle {
    /// Returns the address of the replica that this bundle is for.
    pub(crate) fn address(&self) -> &ReplicaAddress {
        &self.replicas[self.replica_id - 1]
    }

    /// Returns `true` if the bundle is older than [`BUNDLE_LIFETIME`].
    pub(crate) fn is_expired(&self) -> bool {
        is_older_than_a_bundle_lasts(&self.cert)
    }

    fn is_consistent(&self) -> bool {
        let is_valid = |replica: &ReplicaAddress| ReplicaAddress::parse(&replica.to_string()).as_ref() == Ok(replica);
        (1..=self.replicas.len()).contains(&self.replica_id)
            && self.replicas.iter().chain(&self.former_replicas).all(is_valid)
    }
}

/// Returns the start of the validity period of the first certificate in `pem`, or `None` if there is no certificate.
pub(crate) fn valid_from(pem: &str) -> Option<SystemTime> {
    Some(make::describe_text(Path::new("the certificate"), pem).ok()?.0.first()?.validity.from)
}

/// Returns `true` if a certificate was issued more than [`BUNDLE_LIFETIME`] ago.
pub(crate) fn is_older_than_a_bundle_lasts(pem: &str) -> bool {
    // Certificates are backdated, so compare with one that is issued now.
    valid_from(pem).is_some_and(|from| from + BUNDLE_LIFETIME < make::Validity::days(0).from)
}

/// Returns `true` for the characters that terminals, mail and chat programs insert into a long line: whitespace, line
/// continuations, quote markers and invisible break hints.
fn is_added_by_pasting(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\\' | '>' | '\u{ad}' | '\u{200b}' | '\u{2060}' | '\u{feff}')
}

/// Returns a short hash of `bytes` in hexadecimal.
pub(crate) fn checksum(bytes: &[u8]) -> String {
    hex::encode(&blake3::hash(bytes).as_bytes()[..CHECKSUM_DIGITS / 2])
}

/// Returns `true` if two PEM texts have a certificate in common. One of them may have more while a CA is being
/// replaced.
pub(crate) fn is_same_ca(first: &str, second: &str) -> bool {
    let certificates = |pem| make::describe_text(Path::new("the CA"), pem).map(|(all, _)| all).unwrap_or_default();
    let second = certificates(second);
    certificates(first).iter().any(|one| second.iter().any(|other| one.fingerprint == other.fingerprint))
}

/// Connects to the invite's cluster and returns the account that its token belongs to, which proves that the invite
/// works from this machine.
pub(crate) async fn verify(invite: &Login, timeout: Duration) -> Result<Account, Failure> {
    let response = invite.builder().build()?.request_with(CallOptions::within(timeout), WhoAmIRequest {}).await;
    let account = response.map_err(|error| explain_rejection(invite, error))?.answer.account;
    account.ok_or_else(|| Failure::other("the cluster did not report the invite's account"))
}

/// Rewords an error from [`verify`] in terms of the invite, because the usual hints refer to flags that do not apply.
fn explain_rejection(invite: &Login, error: Error) -> Failure {
    const NEW_INVITE: &str = "ask an admin for a new one from `remuda account create NAME --role ROLE --invite`";
    let endpoints = invite.endpoints().join(", ");
    let (problem, hint) = if error.is(reasons::TOKEN_EXPIRED.name) {
        ("the invite has expired".to_owned(), NEW_INVITE)
    } else if error.is(reasons::TOKEN_UNKNOWN.name) {
        ("the invite was revoked, has expired or belongs to another cluster".to_owned(), NEW_INVITE)
    } else if error.is(reason::TLS_FAILED) {
        let hint = "the invite may belong to another cluster, or the replicas' certificates may lack this address";
        (format!("cannot verify that the invite's cluster is at {endpoints}"), hint)
    } else {
        let hint = "check that the replicas are running and that this machine can reach them, then try again";
        (format!("cannot check the invite with its cluster at {endpoints}"), hint)
    };
    let message = format!("{problem}: {}", error.message());
    let error = Error::local(error.reason(), error.code(), remuda_client::Outcome::Absent, message);
    Failure::Hinted { error, hint: hint.to_owned() }
}

#[cfg(test)]
mod tests {
    use remuda_client::AccessToken;
    use remuda_transport::make::Validity;

    use super::*;

    fn new_ca() -> String {
        make::ca(Validity::days(1)).unwrap().cert
    }

    fn samples() -> [String; 2] {
        let login = Login::new(vec!["10.0.0.1:7400".to_owned()], new_ca(), AccessToken::new("me".into(), [7; 32]));
        let replicas = vec![ReplicaAddress::parse("fd00::1").unwrap()];
        let bundle = Bundle { replica_id: 1, replicas, ca: new_ca(), ..Bundle::default() };
        [Credentials::Invite(login).encode(), Credentials::Bundle(bundle).encode()]
    }

    fn problem(text: &str) -> String {
        Credentials::decode(text).err().unwrap_or_else(|| panic!("accepted: {text}"))
    }

    #[test]
    fn pasted_text_is_accepted() {
        for sample in samples() {
            let wrapped = |width: usize, separator: &str| {
                let lines = sample.as_bytes().chunks(width).map(|line| std::str::from_utf8(line).unwrap());
                lines.collect::<Vec<_>>().join(separator)
            };
            for pasted in [
                wrapped(80, "\n"),
                wrapped(7, "\r\n    "),
                wrapped(72, "\n> "),
                wrapped(60, " \\\n"),
                wrapped(40, "\u{a0}\u{200b}"),
                format!("\u{feff}\"{sample}\"\n"),
                format!("Welcome to Debian.\n```\n{sample}\n```\nConnection to 10.0.0.1 closed.\n"),
            ] {
                assert_eq!(Credentials::decode(&pasted).map(|found| found.encode()).as_ref(), Ok(&sample), "{pasted}");
            }
        }
    }

    #[test]
    fn every_truncation_and_changed_character_is_rejected() {
        for sample in samples() {
            for at in INVITE_PREFIX.len()..sample.len() {
                assert!(problem(&sample[..at]).contains("truncated"), "{at}");
                let other = if &sample[at..=at] == "A" { "B" } else { "A" };
                let changed = problem(&format!("{}{other}{}", &sample[..at], &sample[at + 1..]));
                assert!(changed.contains("damaged") || changed.contains("truncated"), "{at}: {changed}");
            }
            assert!(problem(&sample[1..]).contains("beginning is missing"));
            assert!(problem(&format!("{sample}\n{sample}")).contains("more than one"));
            assert!(problem(&sample.replacen("_v1.", "_v3.", 1)).contains("newer release"));
        }
        assert!(problem(" \n").contains("is empty"));
    }

    #[test]
    fn parses_replica_addresses() {
        for (text, endpoint, file) in [
            ("10.0.0.1", "10.0.0.1:7400", "10.0.0.1.bundle"),
            ("R1.example.:8400", "r1.example:8400", "r1.example-8400.bundle"),
            ("fd00::1", "[fd00::1]:7400", "fd00::1.bundle"),
            ("[fd00::1]", "[fd00::1]:7400", "fd00::1.bundle"),
            ("[fd00:0::1]:8400", "[fd00::1]:8400", "fd00::1-8400.bundle"),
        ] {
            let address = ReplicaAddress::parse(text).unwrap();
            assert_eq!((address.to_string().as_str(), address.bundle_file_name().as_str()), (endpoint, file));
        }
        for invalid in ["", "0.0.0.0", "::", "a:0", "a:65535", "a:x", "https://a", "../a", "root@a", "*.example"] {
            assert!(ReplicaAddress::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn cas_match_if_they_share_a_certificate() {
        let old = new_ca();
        let new = new_ca();
        assert!(is_same_ca(&format!("{new}{old}"), &old.replace('\n', "\r\n")));
        assert!(!is_same_ca(&old, &new) && !is_same_ca("", ""));
    }
}
