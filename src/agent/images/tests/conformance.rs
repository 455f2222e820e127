//! Tests what the OCI specifications and Docker's token protocol require of a client, and when plain HTTP is refused.

use serde_json::{Value, json};

use super::mock::{IDENTITY_TOKEN, Kind, Request, Response};
use super::quirks::pull_three_times;
use super::{Pulled, TestHost};
use crate::images::PullErrorKind::{Failed, Invalid};

const OWN_SCOPE: &str = "repository:team/ci:pull";
const OTHER_SCOPE: &str = "repository:upstream/ci:pull";

fn redirect(location: String) -> Response {
    Response::new(307, "").with("location", location)
}

/// Returns the `scope` parameters of a request for a token.
fn scopes(request: &Request) -> Vec<String> {
    let query = request.target.split_once('?').map_or(request.body.as_str(), |(_, query)| query);
    let url = reqwest::Url::parse(&format!("query:?{query}")).unwrap();
    url.query_pairs().filter(|(name, _)| name == "scope").map(|(_, value)| value.into_owned()).collect()
}

/// Appends parameters to a response's challenge, if it has one.
fn extend_challenge(mut response: Response, parameters: &str) -> Response {
    response.headers.entry("www-authenticate").and_modify(|challenge| *challenge += &format!(",{parameters}"));
    response
}

fn index_entry(digest: &str) -> Value {
    json!({"mediaType": "application/vnd.oci.image.index.v1+json", "digest": digest, "size": 1})
}

#[tokio::test]
async fn only_content_with_a_known_digest_may_be_redirected_to_plain_http() {
    for kind in [Kind::Config, Kind::Manifest, Kind::Tag] {
        let mut host = TestHost::new().await;
        host.tls = Some(host.registry.serve_tls().await);
        let storage = host.registry.storage_url();
        host.registry.intercept(move |request, response| match response.status {
            401 => response.with("www-authenticate", r#"Basic realm="mock""#),
            _ if request.kind == kind => {
                redirect(format!("{storage}/storage/{}", response.headers["docker-content-digest"]))
            }
            _ => response,
        });

        let pulled = host.pull().await;
        if kind == Kind::Tag {
            assert!(pulled.unwrap_err().message.contains("plain HTTP"));
            assert!(host.registry.requests().iter().all(|request| request.kind != Kind::Redirect));
        } else {
            assert_eq!(pulled, Ok(Pulled::Current(1)), "{kind:?}");
        }
    }
}

#[tokio::test]
async fn reported_digest_is_that_of_the_manifest_that_was_served() {
    let mut host = TestHost::new().await;
    for version in [1, 2] {
        let served = host.registry.push(version);
        let claimed = format!("sha256:{version:064}");
        host.registry.intercept(move |_, response| response.with("docker-content-digest", &claimed));
        for _ in 0..2 {
            assert_eq!(host.pull().await, Ok(Pulled::Current(version)));
            assert_eq!(host.pulled_digest, served);
        }
        assert_eq!(host.registry.requests().iter().filter(|request| request.kind == Kind::Config).count(), 1);

        host.registry.intercept(|_, _| Response::error(503));
        assert_eq!(host.pull().await, Ok(Pulled::Remembered(version)));
        assert_eq!(host.pulled_digest, served);
        assert_eq!(host.lookups.last_digest(&host.name()), Some(served));
    }
}

#[tokio::test]
async fn requests_the_scope_of_a_challenge() {
    for scope in [OTHER_SCOPE, "opaque"] {
        let mut host = TestHost::new().await;
        host.registry.intercept(move |request, response| match request.kind {
            Kind::Token if scopes(request) != [OWN_SCOPE, scope] => Response::new(200, r#"{"token": "useless"}"#),
            _ => extend_challenge(response, &format!(r#"scope="{scope}""#)),
        });
        pull_three_times(&mut host, scope).await;
    }
}

#[tokio::test]
async fn omits_a_placeholder_scope_that_the_token_service_rejects() {
    for status in [400, 403] {
        let mut host = TestHost::new().await;
        host.registry.intercept(move |request, response| match request.kind {
            Kind::Token if scopes(request) != [OWN_SCOPE] => Response::error(status),
            _ => extend_challenge(response, r#"scope="repository:user/image:pull""#),
        });
        pull_three_times(&mut host, "placeholder").await;
    }
}

#[tokio::test]
async fn identity_token_is_exchanged_with_all_scopes_in_one_field() {
    let mut host = TestHost::new().await;
    host.login = Some(("<token>".to_owned(), IDENTITY_TOKEN.to_owned()));
    host.registry.intercept(|request, response| match request.kind {
        Kind::Token if scopes(request) != [format!("{OWN_SCOPE} {OTHER_SCOPE}")] => Response::error(400),
        _ => extend_challenge(response, &format!(r#"scope="{OTHER_SCOPE}",error="insufficient_scope""#)),
    });
    pull_three_times(&mut host, "two scopes").await;
}

#[tokio::test]
async fn redirect_target_gets_its_own_anonymous_token() {
    for kind in [Kind::Tag, Kind::Manifest, Kind::Config, Kind::Blob] {
        let mut host = TestHost::new().await;
        let storage = host.registry.storage_url();
        let mut redirected = Response::default();
        // The other registry accepts each of its tokens only once.
        let mut serial = 0;
        host.registry.intercept(move |request, response| match request.target.as_str() {
            "/other/token?scope=repository%3Aupstream%2Fci%3Apull" if request.authorization().is_empty() => {
                Response::new(200, json!({"token": format!("guest-{serial}")}).to_string())
            }
            "/other/content" if request.authorization() == format!("Bearer guest-{serial}") => {
                serial += 1;
                redirected.clone()
            }
            "/other/content" => {
                Response::error(401).with("www-authenticate", format!(r#"Bearer realm="token",scope="{OTHER_SCOPE}""#))
            }
            _ if request.kind == kind && response.status != 401 => {
                redirected = response;
                redirect(format!("{storage}/other/content"))
            }
            _ => response,
        });

        assert_eq!(host.pull().await, Ok(Pulled::Current(1)), "{kind:?}");
        for request in host.registry.requests().iter().filter(|request| !request.authorization().is_empty()) {
            let is_for_other = host.registry.storage_url().ends_with(&request.headers["host"]);
            assert_eq!(request.authorization().starts_with("Bearer guest-"), is_for_other, "{request:?}");
        }
    }
}

#[tokio::test]
async fn follows_nested_indexes_past_entries_that_do_not_apply() {
    let mut host = TestHost::new().await;
    let image = index_entry(&host.registry.push(1));
    let mut windows = index_entry(&host.registry.push(2));
    let mut unknown_type = windows.clone();
    unknown_type["mediaType"] = json!("application/xml");
    windows["platform"] = json!({"os": "windows", "architecture": "amd64"});
    let only_windows = index_entry(&host.registry.push_index(&[windows]));

    host.registry.push_index(std::slice::from_ref(&only_windows));
    let error = host.pull().await.unwrap_err();
    assert!(error.message.starts_with("it is built for windows/amd64"), "{error}");

    let wrapped = index_entry(&host.registry.push_index(&[image]));
    let outermost = host.registry.push_index(&[unknown_type, only_windows, wrapped]);
    assert_eq!(host.pull().await, Ok(Pulled::Current(1)));
    assert_eq!(host.pulled_digest, outermost);
}

#[tokio::test]
async fn search_of_nested_indexes_is_bounded() {
    for (depth, width) in [(40, 1), (3, 40)] {
        let mut host = TestHost::new().await;
        let mut digest = host.registry.push_index(&[]);
        for _ in 0..depth {
            digest = host.registry.push_index(&vec![index_entry(&digest); width]);
        }

        let error = host.pull().await.unwrap_err();
        assert_eq!((error.kind, error.message.as_str()), (Invalid, "it has more than 16 nested indexes"));
        assert!(host.registry.requests().len() < 25);
    }
}

#[tokio::test]
async fn missing_token_service_is_not_reported_as_a_missing_image() {
    for is_redirected in [false, true] {
        let mut host = TestHost::new().await;
        let storage = host.registry.storage_url();
        host.registry.intercept(move |request, response| match request.kind {
            Kind::Token if is_redirected && request.target != "/token" => redirect(format!("{storage}/token")),
            Kind::Token => Response::error(404),
            _ => response,
        });

        let error = host.pull().await.unwrap_err();
        assert_eq!(error.kind, Failed, "{error}");
        assert!(error.message.starts_with("the registry names a token service that does not exist"), "{error}");
    }
}
