//! Parses the `WWW-Authenticate` headers with which a registry says how to log in.

use http_auth::{ChallengeParser, ChallengeRef};
use reqwest::header::{HeaderMap, WWW_AUTHENTICATE};
use serde::{Deserialize, Serialize};

/// The way in which a registry wants its clients to log in. It contains no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::images) enum Challenge {
    /// Send the login with each request.
    Basic,
    /// Fetch a token from the URL `realm`, for the repository and any further scopes.
    Bearer { realm: String, service: Option<String>, further_scopes: Vec<String> },
}

impl Challenge {
    /// Parses a response's `WWW-Authenticate` headers, preferring a `Bearer` challenge to a `Basic` one. `own_scope` is
    /// the token scope that the client always requests, as opposed to any further scopes in the challenge.
    pub(super) fn parse(headers: &HeaderMap, own_scope: &str) -> Option<Self> {
        let values = headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let offered: Vec<_> = values.flat_map(|value| ChallengeParser::new(value).map_while(Result::ok)).collect();
        let with_scheme =
            |scheme: &'static str| offered.iter().filter(move |it| it.scheme.eq_ignore_ascii_case(scheme));
        let bearer = with_scheme("Bearer").find_map(|challenge| Self::bearer(challenge, own_scope));
        bearer.or_else(|| with_scheme("Basic").next().map(|_| Self::Basic))
    }

    fn bearer(challenge: &ChallengeRef<'_>, own_scope: &str) -> Option<Self> {
        let parameter = |wanted: &str| {
            let found = challenge.params.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
            found.map(|(_, value)| value.to_unescaped())
        };
        let scopes = parameter("scope").unwrap_or_default();
        let further_scopes = scopes.split_whitespace().filter(|it| *it != own_scope).map(str::to_owned).collect();
        Some(Self::Bearer { realm: parameter("realm")?, service: parameter("service"), further_scopes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_challenges_of_common_registries() {
        let bearer = |service: Option<&str>, scopes: &[&str]| {
            Some(Challenge::Bearer {
                realm: "https://a.test/t".to_owned(),
                service: service.map(str::to_owned),
                further_scopes: scopes.iter().map(|scope| (*scope).to_owned()).collect(),
            })
        };
        let insufficient = r#"Bearer realm="https://a.test/t",scope="own other:pull,push",error="insufficient_scope""#;
        for (values, expected) in [
            (&[r#"Bearer realm="https://a.test/t",service="a b",scope="aws""#][..], bearer(Some("a b"), &["aws"])),
            (&[r#"bearer Service=a.test, Realm="https://a.test/t""#], bearer(Some("a.test"), &[])),
            (&[r#"Basic realm="x""#, r#"Bearer realm="https://a.test/t""#], bearer(None, &[])),
            (&[r#"Basic realm="x", Bearer realm="https://a.test/t""#], bearer(None, &[])),
            (&[insufficient], bearer(None, &["other:pull,push"])),
            (&["Negotiate", r#"BASIC realm="Sonatype Nexus Repository Manager""#], Some(Challenge::Basic)),
            (&["Bearer", "\""], None),
        ] {
            let headers = values.iter().map(|value| (WWW_AUTHENTICATE, value.parse().unwrap())).collect();
            assert_eq!(Challenge::parse(&headers, "own"), expected, "{values:?}");
        }
    }
}
