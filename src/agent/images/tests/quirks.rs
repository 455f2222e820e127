//! Tests pulls from registries that behave unusually but work, and where the credentials go.

use std::collections::HashSet;

use super::mock::{BASIC_LOGIN, Delivery, IDENTITY_TOKEN, Interceptor, Kind, LAYER_BYTES, Request, Response};
use super::{Pulled, TestHost};
use crate::images::PullErrorKind::{AccessDenied, Failed};

fn when(
    applies: impl Fn(&Request, &Response) -> bool + Send + 'static,
    change: impl Fn(&Request, Response) -> Response + Send + 'static,
) -> Interceptor {
    Box::new(move |request, response| if applies(request, &response) { change(request, response) } else { response })
}

/// Pulls an image, the same one again, and then its successor.
pub(super) async fn pull_three_times(host: &mut TestHost, case: &str) {
    assert_eq!(host.pull().await, Ok(Pulled::Current(1)), "{case}");
    assert_eq!(host.pull().await, Ok(Pulled::Current(1)), "{case}, cached");
    host.registry.push(2);
    assert_eq!(host.pull().await, Ok(Pulled::Current(2)), "{case}, moved");
    for request in host.registry.requests() {
        assert!(request.kind != Kind::Redirect || request.authorization().is_empty(), "{case}: {request:?}");
    }
}

#[tokio::test]
async fn pulls_what_skopeo_pulls() {
    let refuse_head = |status| when(|request, _| request.method == "HEAD", move |_, _| Response::error(status));
    let challenge_only_at_probe = |status| {
        when(|request, it| it.status == 401 && request.kind != Kind::Probe, move |_, _| Response::error(status))
    };
    let token_as =
        |json: &'static str| when(|request, _| request.kind == Kind::Token, move |_, _| Response::new(200, json));
    let wrong_digest = format!("sha256:{}", "0".repeat(64));

    let quirks = [
        ("nothing unusual", when(|_, _| false, |_, it| it)),
        ("HEAD gets 401", refuse_head(401)),
        ("HEAD gets 404", refuse_head(404)),
        ("HEAD gets 405", refuse_head(405)),
        ("HEAD gets 500", refuse_head(500)),
        ("no digest header", when(|_, _| true, |_, it| it.without("docker-content-digest"))),
        ("another digest algorithm", when(|_, _| true, |_, it| it.with("docker-content-digest", "sha512:00"))),
        (
            "wrong digest header on blobs",
            when(|it, _| it.kind == Kind::Redirect, move |_, it| it.with("docker-content-digest", &wrong_digest)),
        ),
        ("index only by tag", when(|request, _| request.kind == Kind::Index, |_, _| Response::error(404))),
        ("401 without a challenge", challenge_only_at_probe(401)),
        ("403 instead of a challenge", challenge_only_at_probe(403)),
        ("404 instead of a challenge", challenge_only_at_probe(404)),
        ("basic login", when(|_, it| it.status == 401, |_, it| it.with("www-authenticate", r#"Basic realm="mock""#))),
        ("access_token", token_as(r#"{"access_token": "token-1"}"#)),
        ("empty token and access_token", token_as(r#"{"token": "", "access_token": "token-1", "expires_in": 0}"#)),
        ("no content length", when(|_, _| true, |_, it| it.delivered(Delivery::EndedAfter(usize::MAX)))),
        (
            "relative redirect",
            when(
                |request, _| request.kind == Kind::Config && !request.target.starts_with("/moved"),
                |request, _| Response::new(302, "").with("location", format!("/moved{}", request.target)),
            ),
        ),
    ];

    for (case, quirk) in quirks {
        let mut host = TestHost::new().await;
        host.registry.intercept(quirk);
        pull_three_times(&mut host, case).await;
        assert_ne!(host.skopeo_can_pull().await, Some(false), "{case}");
    }
}

#[tokio::test]
async fn follows_a_challenge_that_the_probe_lacks() {
    let mut host = TestHost::new().await;
    host.registry.intercept(when(|request, _| request.kind == Kind::Probe, |_, _| Response::new(200, "{}")));
    pull_three_times(&mut host, "open probe").await;
}

#[tokio::test]
async fn renews_a_token_that_expires_after_each_request() {
    for status in [400, 401, 403, 404] {
        let mut host = TestHost::new().await;
        let mut used = HashSet::new();
        host.registry.intercept(move |request, response| {
            let is_expired =
                request.authorization().starts_with("Bearer") && !used.insert(request.authorization().to_owned());
            if is_expired { Response::error(status) } else { response }
        });
        pull_three_times(&mut host, &format!("expired tokens get {status}")).await;
    }
}

#[tokio::test]
async fn resumes_a_transfer_for_as_long_as_it_makes_progress() {
    const PART: usize = LAYER_BYTES / 10;
    let is_layer = |request: &Request, _: &Response| request.kind == Kind::Redirect;
    let mut is_first = true;
    let refuse_ranges = move |request: &Request, response: Response| match request.kind {
        Kind::Redirect if request.headers.contains_key("range") => Response::error(416),
        Kind::Redirect if std::mem::take(&mut is_first) => response.delivered(Delivery::CutAfter(PART)),
        _ => response,
    };
    for (case, quirk) in [
        ("cut", when(is_layer, |_, response| response.delivered(Delivery::CutAfter(PART)))),
        ("ended", when(is_layer, |_, response| response.delivered(Delivery::EndedAfter(PART)))),
        ("ranges refused", Box::new(refuse_ranges)),
    ] {
        let mut host = TestHost::new().await;
        host.registry.intercept(quirk);
        pull_three_times(&mut host, case).await;
    }
}

#[tokio::test]
async fn cached_image_needs_one_request_besides_its_token() {
    let mut host = TestHost::with_cached_image().await;
    host.registry.intercept(|_, response| response);
    assert_eq!(host.pull().await, Ok(Pulled::Current(1)));
    let requests: Vec<_> = host.registry.requests().iter().map(|it| format!("{} {:?}", it.method, it.kind)).collect();
    assert_eq!(requests, ["GET Token", "HEAD Tag"]);
}

#[tokio::test]
async fn remembered_challenge_gives_way_to_a_new_one() {
    for status in [404, 503] {
        let mut host = TestHost::with_cached_image().await;
        host.registry.intercept(move |request, response| match request.kind {
            Kind::Token => Response::error(status),
            _ if response.status == 401 => response.with("www-authenticate", r#"Basic realm="mock""#),
            _ => response,
        });
        assert_eq!(host.pull().await, Ok(Pulled::Current(1)), "{status}");
    }
}

#[tokio::test]
async fn identity_token_is_exchanged_and_other_logins_are_denied() {
    let mut host = TestHost::new().await;
    host.login = Some(("<token>".to_owned(), IDENTITY_TOKEN.to_owned()));
    pull_three_times(&mut host, "identity token").await;
    assert!(host.registry.requests().iter().all(|request| !request.target.contains(IDENTITY_TOKEN)));
    for login in [None, Some(("ann".to_owned(), "wrong".to_owned()))] {
        host.login = login;
        assert_eq!(host.pull().await.map_err(|error| error.kind), Err(AccessDenied));
    }
}

#[tokio::test]
async fn credentials_do_not_follow_a_redirect_or_its_challenge() {
    let logins = [("ann", "secret"), ("<token>", IDENTITY_TOKEN)];
    for (kind, (username, password)) in
        [Kind::Token, Kind::Tag, Kind::Config].into_iter().flat_map(|it| logins.map(|login| (it, login)))
    {
        let mut host = TestHost::new().await;
        host.login = Some((username.to_owned(), password.to_owned()));
        let storage = host.registry.storage_url();
        host.registry.intercept(move |request, response| {
            if request.target.contains("/elsewhere") {
                Response::error(401).with("www-authenticate", format!(r#"Bearer realm="{storage}/elsewhere/token""#))
            } else if request.kind == kind && response.status == 200 {
                Response::new(307, "").with("location", format!("{storage}/elsewhere"))
            } else {
                response
            }
        });

        assert_eq!(host.pull().await.map_err(|error| error.kind), Err(Failed), "{kind:?}");
        let (elsewhere, own): (Vec<_>, Vec<_>) =
            host.registry.requests().into_iter().partition(|it| it.target.contains("/elsewhere"));
        assert!(!elsewhere.is_empty(), "{kind:?}");

        for request in elsewhere {
            let anonymous_targets = ["/elsewhere", "/elsewhere/token?scope=repository%3Ateam%2Fci%3Apull"];
            assert!(anonymous_targets.contains(&request.target.as_str()), "{request:?}");
            assert_eq!((request.authorization(), request.body.as_str()), ("", ""));
        }
        assert!(own.iter().all(|request| request.kind == Kind::Token || request.authorization() != BASIC_LOGIN));
    }
}

#[tokio::test]
async fn endless_redirects_are_refused() {
    let mut host = TestHost::new().await;
    host.registry.intercept(|request, _| Response::new(307, "").with("location", &request.target));
    assert_eq!(host.pull().await.unwrap_err().message, "the registry redirects more than 10 times");
}
