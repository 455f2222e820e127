//! Console sign-in. The browser stores a masked access token in an `HttpOnly` cookie and sends it with each request.
//!
//! Browsers send a cookie to all ports and paths of a host, so the cookie alone must not grant access. The page keeps
//! the mask's random key in storage that only its own origin can read, and adds it to each request. The cookie's name
//! includes the cluster id and the start of the key, so that a user can sign in to several consoles at once.
//!
//! There is no server-side session table, so a sign-in works on every replica behind one address, and stops working
//! when the account ends.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use remuda_wire::token::AccessToken;
use serde::Deserialize;

use super::{Backend, Console, call, origin};
use crate::access::{Caller, Origin, Refused};
use crate::failure::Failure;

/// The cookie name prefix over HTTPS. Browsers accept a `__Host-` cookie only over TLS and send it to no other host.
const SECURE_COOKIE_PREFIX: &str = "__Host-remuda";
/// The cookie name prefix without TLS, which is allowed only on loopback.
const PLAIN_COOKIE_PREFIX: &str = "remuda";
/// The request header with the key of the cookie's mask.
const KEY_HEADER: &str = "remuda-key";
/// The lifetime of the cookie, long enough for one working day.
const COOKIE_LIFETIME: Duration = Duration::from_secs(12 * 3_600);
/// How long to wait when authenticating a token that this replica does not know yet.
const AUTH_TIMEOUT: Duration = Duration::from_secs(5);
/// The gRPC method that an account must be allowed to call in order to view the console.
const VIEW_PERMISSION_METHOD: &str = "/remuda.v1.EventService/WatchEvents";

/// The body of a sign-in request.
#[derive(Deserialize)]
pub(super) struct SignInRequest {
    /// The access token; empty to sign out.
    token: String,
}

/// Handles `POST /api/session`, which signs a user in or out.
pub(super) async fn sign_in_or_out(
    State(console): State<Arc<Console>>,
    ConnectInfo(from): ConnectInfo<Origin>,
    headers: HeaderMap,
    Json(SignInRequest { token }): Json<SignInRequest>,
) -> Response {
    let Some(backend) = &console.backend(from) else {
        return call::rejection_response(StatusCode::SERVICE_UNAVAILABLE, "this replica is starting");
    };

    let secure = origin::is_https_page(&headers);
    if !secure && !origin::is_loopback_host(&headers) {
        return call::rejection_response(
            StatusCode::FORBIDDEN,
            "signing in without encryption would expose the access token: use https",
        );
    }

    let key = key(&headers);
    let Some(scope) = cookie_scope(&backend.replica.node.cluster_id(), key) else {
        return call::rejection_response(StatusCode::BAD_REQUEST, "this page is outdated: reload it");
    };
    if token.is_empty() {
        return set_cookie_response(&scope, secure, "", Duration::ZERO);
    }

    let Some(token) = parse_user_token(&token) else {
        return call::rejection_response(
            StatusCode::BAD_REQUEST,
            "the access token is malformed or belongs to an agent; sign in with a user account's token",
        );
    };
    match identify(backend, authorization_header(&token)).await {
        Ok(_) => set_cookie_response(&scope, secure, &token.masked(key).text(), COOKIE_LIFETIME),
        Err(failure) => call::error_response(&backend.replica.status(failure)),
    }
}

/// Parses an access token. Returns `None` if it is malformed or belongs to an agent.
fn parse_user_token(text: &str) -> Option<AccessToken> {
    AccessToken::parse(text).ok().filter(|token| token.account().agent().is_none())
}

/// Returns the browser's access token, or `None` if there is none or it should be ignored. A token that this cluster
/// does not recognize is ignored if the caller needs no account.
///
/// The token's account may have been removed, which must not lock the user out of an open cluster.
pub(super) async fn usable_token(backend: &Backend, token: Option<HeaderValue>) -> Option<HeaderValue> {
    let token = token?;
    (!backend.replica.access.trusts(backend.origin) || is_valid_viewer_token(backend, token.clone()).await)
        .then_some(token)
}

/// Returns `true` if the token belongs to an account of this cluster that may view the console.
async fn is_valid_viewer_token(backend: &Backend, token: HeaderValue) -> bool {
    let access = &backend.replica.access;
    let deadline = Instant::now() + AUTH_TIMEOUT;
    access
        .identify(&backend.replica.node, (VIEW_PERMISSION_METHOD, Some(token)), backend.origin, deadline)
        .await
        .is_ok()
}

fn authorization_header(token: &AccessToken) -> Option<HeaderValue> {
    let mut header = HeaderValue::try_from(token.header()).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// Returns the key in a request's headers, which is empty if there is none.
pub(super) fn key(headers: &HeaderMap) -> &str {
    headers.get(KEY_HEADER).and_then(|key| key.to_str().ok()).unwrap_or_default()
}

/// Returns the end of the cookie's name for a page of `cluster`, or `None` unless the page's key is a UUID.
fn cookie_scope(cluster: &str, key: &str) -> Option<String> {
    Some(format!("{cluster}-{:08x}", uuid::Uuid::try_parse(key).ok()?.as_fields().0))
}

/// Builds a response that sets the sign-in cookie to `text` for `lifetime`. `secure` selects the HTTPS or the plain
/// HTTP variant of the cookie, and the other variant is cleared.
fn set_cookie_response(scope: &str, secure: bool, text: &str, lifetime: Duration) -> Response {
    let cookie = |prefix: &str, text: &str, lifetime: Duration| {
        let lifetime = lifetime.as_secs();
        let over_tls = if prefix == SECURE_COOKIE_PREFIX { "; Secure" } else { "" };
        let cookie =
            format!("{prefix}-{scope}={text}; Path=/; Max-Age={lifetime}; HttpOnly; SameSite=Strict{over_tls}");
        (header::SET_COOKIE, cookie)
    };
    let (prefix, other) =
        if secure { (SECURE_COOKIE_PREFIX, PLAIN_COOKIE_PREFIX) } else { (PLAIN_COOKIE_PREFIX, SECURE_COOKIE_PREFIX) };
    let cookies = [cookie(prefix, text, lifetime), cookie(other, "", Duration::ZERO)];
    (AppendHeaders(cookies), Json(serde_json::json!({}))).into_response()
}

/// Returns the access token from the request's cookies, as an `authorization` header value.
pub(super) fn token(backend: &Backend, headers: &HeaderMap, key: &str) -> Option<HeaderValue> {
    token_from_cookie(headers, &backend.replica.node.cluster_id(), key)
}

/// Returns the access token from the cookie for `cluster` and `key`.
fn token_from_cookie(headers: &HeaderMap, cluster: &str, key: &str) -> Option<HeaderValue> {
    let scope = cookie_scope(cluster, key)?;
    let find = |prefix: &str| {
        let wanted = format!("{prefix}-{scope}");
        // Decode each cookie separately, since other sites on this host may set cookies that are not UTF-8.
        // The `cookie` crate parses only text.
        let cookies = headers.get_all(header::COOKIE).iter().flat_map(|all| all.as_bytes().split(|byte| *byte == b';'));
        let mut pairs = cookies.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
        pairs.find_map(|(name, text)| parse_user_token(text).filter(|_| name == wanted))
    };
    // Trust the plain cookie only on loopback, because a page on a sibling domain could set it.
    let plain = || find(PLAIN_COOKIE_PREFIX).filter(|_| origin::is_loopback_host(headers));
    authorization_header(&find(SECURE_COOKIE_PREFIX).or_else(plain)?.masked(key))
}

/// Authenticates a console user.
///
/// # Errors
/// Fails with TOKEN_NEEDED or another access error.
pub(super) async fn identify(backend: &Backend, token: Option<HeaderValue>) -> Result<Arc<Caller>, Failure> {
    let access = &backend.replica.access;
    let deadline = Instant::now() + AUTH_TIMEOUT;
    let caller =
        access.identify(&backend.replica.node, (VIEW_PERMISSION_METHOD, token), backend.origin, deadline).await;
    caller.map_err(|Refused { failure, caller }| {
        access.record(caller.as_deref(), VIEW_PERMISSION_METHOD, backend.origin, failure.reason.code);
        failure
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER_ID: &str = "a70a";
    const KEY: &str = "0badcafe-6f1d-4c52-9e37-5a8b20d4c791";

    fn token_sent(host: &'static str, cookies: &[&str]) -> Option<String> {
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, HeaderValue::from_static(host));
        for cookie in cookies {
            headers.append(header::COOKIE, HeaderValue::from_str(cookie).unwrap());
        }
        token_from_cookie(&headers, CLUSTER_ID, KEY).map(|token| token.to_str().unwrap().to_owned())
    }

    #[test]
    fn a_cookie_without_tls_counts_on_loopback_only() {
        let token = |account: &str| AccessToken::new(account.into(), [7; 32]);
        let [alice, bob, agent] = ["alice", "bob", "agents/agent-01"].map(|account| token(account).masked(KEY).text());
        let secure = format!("a=b; __Host-remuda-a70a-0badcafe={alice}");
        let plain = format!("remuda-a70a-0badcafe={bob}; c=d");
        let [alice, bob] = ["alice", "bob"].map(|account| Some(token(account).header()));
        assert_eq!(token_sent("r1.example", &[&secure]), alice);
        assert_eq!(token_sent("r1.example", &[&plain]), None);
        assert_eq!(token_sent("127.0.0.1:7402", &[&plain]), bob);
        assert_eq!(token_sent("127.0.0.1:7402", &[&plain, &secure]), alice);
        assert_eq!(
            token_sent(
                "127.0.0.1:7402",
                &[&format!("remuda-a70a-0badcafe={agent}"), "remuda-a70a-0badcafe=x", "remuda-a70a-0badcafe"]
            ),
            None
        );
    }

    #[test]
    fn ignores_other_clusters_cookies() {
        let token = |account: &str| AccessToken::new(account.into(), [7; 32]);
        let [alice, bob] = ["alice", "bob"].map(|account| token(account).masked(KEY).text());
        let ours = format!("remuda-a70a-0badcafe={alice}");
        let other = format!("remuda-b81b-0badcafe={bob}");
        assert_eq!(token_sent("127.0.0.1:7402", &[&other, &ours]), Some(token("alice").header()));
        assert_eq!(token_sent("127.0.0.1:7402", &[&other]), None);
    }

    #[test]
    fn a_browser_keeps_one_cookie_that_no_page_can_read() {
        for (secure, name, other) in
            [(true, SECURE_COOKIE_PREFIX, PLAIN_COOKIE_PREFIX), (false, PLAIN_COOKIE_PREFIX, SECURE_COOKIE_PREFIX)]
        {
            let response = set_cookie_response(CLUSTER_ID, secure, "text", COOKIE_LIFETIME);
            let cookies: Vec<_> = response.headers().get_all(header::SET_COOKIE).iter().collect();
            let cookies: Vec<_> = cookies.iter().map(|cookie| cookie.to_str().unwrap()).collect();

            let ours = format!("{name}-a70a=text; Path=/; Max-Age=43200; HttpOnly; SameSite=Strict");
            assert!(cookies[0].starts_with(&ours), "{cookies:?}");
            assert_eq!(cookies[0].ends_with("; Secure"), secure);

            assert!(cookies[1].starts_with(&format!("{other}-a70a=; Path=/; Max-Age=0;")), "{cookies:?}");
            assert_eq!(cookies.len(), 2);
        }
    }
}
