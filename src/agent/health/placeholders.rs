//! Expands the `{annotation.NAME}` placeholders in network probes and webhook URLs.
//!
//! # Invariants
//!
//! * A value stays in the part of the URL where its placeholder is.
//! * A missing or empty annotation is an error. An empty host would mean the agent's own, and an empty path segment or
//!   service could mean all devices.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use remuda_wire::placeholders::{TEMPLATE_PREFIX, expand, mask};
use remuda_wire::v1::Probe;
use remuda_wire::v1::probe::Action;

type Annotations = BTreeMap<String, String>;

/// Returns a copy of the probe with its `{annotation.NAME}` placeholders replaced by a worker's annotations. The error
/// says which annotation is unusable.
pub(super) fn expand_probe(probe: &Probe, annotations: &Annotations) -> Result<Probe, String> {
    let mut probe = probe.clone();
    match &mut probe.action {
        Some(Action::Tcp(tcp)) => tcp.host = expand_host(&tcp.host, annotations)?,
        Some(Action::Http(http)) => {
            http.host = expand_host(&http.host, annotations)?;
            http.path = expand_path(http.path.trim_start_matches(TEMPLATE_PREFIX), annotations)?;
        }
        Some(Action::Grpc(grpc)) => {
            grpc.host = expand_host(&grpc.host, annotations)?;
            grpc.service = expand(&grpc.service, |name| lookup(name, annotations).map(str::to_owned))?;
        }
        Some(Action::Exec(_)) | None => {}
    }
    Ok(probe)
}

/// Returns the webhook's URL for a worker with these annotations, or a message that says which annotation is unusable.
pub(crate) fn expand_url(url: &str, annotations: &Annotations) -> Result<String, String> {
    let url = url.trim_start_matches(TEMPLATE_PREFIX);
    let Some((scheme, rest)) = url.split_once("://") else { return Ok(url.to_owned()) };
    let (authority, path) = rest.split_at(mask(rest).find(['/', '?', '#']).unwrap_or(rest.len()));

    let authority = expand(authority, |name| match lookup(name, annotations)? {
        value if is_ipv6(value) && !authority.starts_with('[') => Ok(format!("[{value}]")),
        value if value.chars().all(|c| is_host_character(c) || "[:]".contains(c)) => Ok(value.to_owned()),
        value => Err(format!("annotation `{name}` must be a host or a port, but is {value:?}")),
    })?;
    Ok(format!("{scheme}://{authority}{}", expand_path(path, annotations)?))
}

fn expand_host(host: &str, annotations: &Annotations) -> Result<String, String> {
    expand(host, |name| match lookup(name, annotations)? {
        value if is_ipv6(value) || value.chars().all(is_host_character) => Ok(value.to_owned()),
        value => Err(format!("annotation `{name}` must be a host name or an address without a port, but is {value:?}")),
    })
}

fn expand_path(path: &str, annotations: &Annotations) -> Result<String, String> {
    expand(path, |name| match lookup(name, annotations)? {
        // Servers resolve these segments even if they are percent-encoded.
        value @ ("." | "..") => Err(format!("annotation `{name}` is {value:?}, which cannot be part of a path")),
        value => Ok(value.bytes().map(percent_encode).collect()),
    })
}

fn lookup<'a>(name: &str, annotations: &'a Annotations) -> Result<&'a str, String> {
    let value = annotations.get(name).map(String::as_str).filter(|value| !value.is_empty());
    value.ok_or_else(|| format!("the worker's annotation `{name}` is missing or empty: set it in the agent's settings"))
}

fn is_ipv6(value: &str) -> bool {
    value.parse::<Ipv6Addr>().is_ok()
}

fn is_host_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._".contains(c)
}

fn percent_encode(byte: u8) -> String {
    let is_unreserved = byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    if is_unreserved { char::from(byte).to_string() } else { format!("%{byte:02X}") }
}

#[cfg(test)]
mod tests {
    use remuda_wire::v1::GrpcProbe;

    use super::*;

    fn annotations(value: &str) -> Annotations {
        ["a", "lab.example/a"].map(|name| (name.to_owned(), value.to_owned())).into()
    }

    #[test]
    fn values_stay_in_their_part_of_the_url() {
        for (url, value, expected) in [
            ("template:http://{annotation.a}/x", "vm:81", "http://vm:81/x"),
            ("http://{annotation.lab.example/a}?q={annotation.a}", "vm:81", "http://vm:81?q=vm%3A81"),
            ("http://{annotation.a}:81/", "::1", "http://[::1]:81/"),
            ("http://[{annotation.a}]:81/", "::1", "http://[::1]:81/"),
            ("http://vm:{annotation.a}", "81", "http://vm:81"),
            ("http://vm/{annotation.a}", "a/b?c&d é%\r\n", "http://vm/a%2Fb%3Fc%26d%20%C3%A9%25%0D%0A"),
            ("http://vm/{annotation.a}", "{annotation.a}", "http://vm/%7Bannotation.a%7D"),
            ("http://vm/?q=up{job={annotation.a}}", "x", "http://vm/?q=up{job=x}"),
        ] {
            assert_eq!(expand_url(url, &annotations(value)).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn unusable_annotations_are_named() {
        for (url, value) in [
            ("http://{annotation.a}/", "vm/other"),
            ("http://{annotation.a}/", "user@vm"),
            ("http://vm/{annotation.a}", ""),
            ("http://vm/{annotation.a}/reset", ".."),
        ] {
            assert!(expand_url(url, &annotations(value)).unwrap_err().contains("annotation `a`"), "{value}");
        }
        assert!(expand_url("http://vm/{annotation.b}", &annotations("x")).unwrap_err().contains("`b` is missing"));
    }

    #[test]
    fn grpc_probe_takes_a_host_without_a_port_and_any_service() {
        let probe = |text: &str| {
            let grpc = GrpcProbe { host: text.into(), port: 1, service: text.into() };
            Probe { action: Some(Action::Grpc(grpc)), ..Probe::default() }
        };
        let expanded = |value| expand_probe(&probe("{annotation.a}"), &annotations(value));

        assert_eq!(expanded("::1"), Ok(probe("::1")));
        assert!(expanded("vm:81").unwrap_err().contains("without a port"));
        assert!(expanded("").is_err(), "the agent's own host would be probed");
    }
}
