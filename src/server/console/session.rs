//! Signing in: the browser keeps an access token in a cookie that pages cannot read, and sends it with each request.
//!
//! There is no table of sessions. So the cookie holds at every replica of the same name, and ends with the account. Browsers
//! send it to all ports and paths of that name: the cluster is part of the cookie's name, so that people can be signed in to
//! several.
//!
//! Never here: what an account may do, see `access`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use remuda_wire::token::AccessToken;
use serde::Deserialize;

use super::{Console, Open, call, origin};
use crate::access::{Caller, Origin, Refused};
use crate::failure::Failure;

/// What the cookie's name begins with. Browsers take one that begins so only over TLS, and send it to no other name.
const SECURE: &str = "__Host-remuda";
/// The same without TLS, which is for loopback only.
const PLAIN: &str = "remuda";
/// A person signs in once for a day's work.
const KEPT: Duration = Duration::from_secs(12 * 3_600);
/// To find out who it is, where this replica does not know it yet.
const PATIENCE: Duration = Duration::from_secs(5);
/// Whoever may make this call may look at the console.
const LOOKS: &str = "/remuda.v1.EventService/WatchEvents";

/// What a person signs in with.
#[derive(Deserialize)]
pub(super) struct Given {
    /// The access token; empty to sign out.
    token: String,
}

/// Signs a person in or out.
pub(super) async fn sign(
    State(console): State<Arc<Console>>,
    headers: HeaderMap,
    Json(Given { token }): Json<Given>,
) -> Response {
    let Some(open) = console.open.get() else {
        return call::refusal(StatusCode::SERVICE_UNAVAILABLE, "this replica is starting");
    };
    let secure = origin::is_secure(&headers);
    if !secure && !origin::is_loopback(&headers) {
        return call::refusal(StatusCode::FORBIDDEN, "others on the way could read the access token: use https");
    }
    let cluster = open.replica.node.cluster_id();
    // One without a cluster in its name may be another's.
    let earlier = match named(&headers, "") {
        Some(token) => is_known(open, token).await,
        None => false,
    };
    if token.is_empty() {
        return kept((&cluster, secure), ("", Duration::ZERO), earlier);
    }
    let Some(token) = personal(&token) else {
        return call::refusal(StatusCode::BAD_REQUEST, "this is not the access token of a person or a program");
    };
    match identify(open, header_of(&token)).await {
        Ok(_) => kept((&cluster, secure), (&token.text(), KEPT), earlier),
        Err(failure) => call::told(&open.replica.status(failure)),
    }
}

/// The access token in a text, unless it is an agent's.
fn personal(text: &str) -> Option<AccessToken> {
    AccessToken::parse(text).ok().filter(|token| token.account().agent().is_none())
}

/// The token, where it is of use here. Browsers send the cookie of loopback to each of its ports: it may be another cluster's,
/// and must keep nobody out where no accounts are required.
pub(super) async fn of_here(open: &Open, token: Option<HeaderValue>) -> Option<HeaderValue> {
    let token = token?;
    (open.replica.access.is_required() || is_known(open, token.clone()).await).then_some(token)
}

/// Whether the token is of an account of this cluster.
async fn is_known(open: &Open, token: HeaderValue) -> bool {
    let (access, deadline) = (&open.replica.access, Instant::now() + PATIENCE);
    access.identify(&open.replica.node, (LOOKS, Some(token)), Origin::Pages, deadline).await.is_ok()
}

fn header_of(token: &AccessToken) -> Option<HeaderValue> {
    let mut header = HeaderValue::try_from(token.header()).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// The name of a cluster's cookie. Earlier releases use that of no cluster.
fn cookie_name(begin: &str, cluster: &str) -> String {
    if cluster.is_empty() { begin.to_owned() } else { format!("{begin}-{cluster}") }
}

/// Has the browser keep this text for so long under the one name, and nothing under the other; `earlier`: nor under those of
/// earlier releases.
fn kept((cluster, secure): (&str, bool), (text, time): (&str, Duration), earlier: bool) -> Response {
    let cookie = |begin: &str, cluster: &str, text: &str, time: Duration| {
        let (name, time) = (cookie_name(begin, cluster), time.as_secs());
        let over_tls = if begin == SECURE { "; Secure" } else { "" };
        let cookie = format!("{name}={text}; Path=/; Max-Age={time}; HttpOnly; SameSite=Strict{over_tls}");
        (header::SET_COOKIE, cookie)
    };
    let (begin, other) = if secure { (SECURE, PLAIN) } else { (PLAIN, SECURE) };
    let mut cookies = vec![cookie(begin, cluster, text, time), cookie(other, cluster, "", Duration::ZERO)];
    if earlier {
        cookies.extend([SECURE, PLAIN].map(|begin| cookie(begin, "", "", Duration::ZERO)));
    }
    (AppendHeaders(cookies), Json(serde_json::json!({}))).into_response()
}

/// The access token that came with a request to a cluster, as calls carry it.
pub(super) fn token(open: &Open, headers: &HeaderMap) -> Option<HeaderValue> {
    of_cluster(&open.replica.node.cluster_id(), headers)
}

fn of_cluster(cluster: &str, headers: &HeaderMap) -> Option<HeaderValue> {
    named(headers, cluster).or_else(|| named(headers, ""))
}

/// The access token in the cookies of this name.
fn named(headers: &HeaderMap, cluster: &str) -> Option<HeaderValue> {
    let find = |begin: &str| {
        let wanted = cookie_name(begin, cluster);
        // One by one: those of other pages on the same host may have any bytes.
        let cookies = headers.get_all(header::COOKIE).iter().flat_map(|all| all.as_bytes().split(|byte| *byte == b';'));
        let mut pairs = cookies.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
        pairs.find_map(|(name, text)| personal(text).filter(|_| name == wanted))
    };
    // Any page on a neighbouring name could set one without TLS.
    let plain = || find(PLAIN).filter(|_| origin::is_loopback(headers));
    header_of(&find(SECURE).or_else(plain)?)
}

/// Who looks at the console.
///
/// # Errors
/// TOKEN_NEEDED and what else an account can be refused for.
pub(super) async fn identify(open: &Open, token: Option<HeaderValue>) -> Result<Arc<Caller>, Failure> {
    let (access, deadline) = (&open.replica.access, Instant::now() + PATIENCE);
    let caller = access.identify(&open.replica.node, (LOOKS, token), Origin::Pages, deadline).await;
    caller.map_err(|Refused { failure, caller }| {
        access.record(caller.as_deref(), LOOKS, Origin::Pages, failure.reason.code);
        failure
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: &str = "a70a";

    fn with(host: &'static str, cookies: &[&str]) -> Option<String> {
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, HeaderValue::from_static(host));
        for cookie in cookies {
            headers.append(header::COOKIE, HeaderValue::from_str(cookie).unwrap());
        }
        of_cluster(HERE, &headers).map(|token| token.to_str().unwrap().to_owned())
    }

    #[test]
    fn a_cookie_without_tls_counts_on_loopback_only() {
        let token = |account: &str| AccessToken::new(account.into(), [7; 32]);
        let [alice, bob, agent] = ["alice", "bob", "agents/agent-01"].map(|account| token(account).text());
        let (secure, plain) = (format!("a=b; __Host-remuda-a70a={alice}"), format!("remuda-a70a={bob}; c=d"));
        let [alice, bob] = ["alice", "bob"].map(|account| Some(token(account).header()));
        assert_eq!(with("r1.example", &[&secure]), alice);
        assert_eq!(with("r1.example", &[&plain]), None);
        assert_eq!(with("127.0.0.1:7402", &[&plain]), bob);
        assert_eq!(with("127.0.0.1:7402", &[&plain, &secure]), alice);
        assert_eq!(with("127.0.0.1:7402", &[&format!("remuda-a70a={agent}"), "remuda-a70a=x", "remuda-a70a"]), None);
    }

    #[test]
    fn cookies_of_other_clusters_are_theirs_and_those_of_earlier_releases_still_count() {
        let token = |account: &str| AccessToken::new(account.into(), [7; 32]);
        let [alice, bob, carol] = ["alice", "bob", "carol"].map(|account| token(account).text());
        let (ours, other) = (format!("remuda-a70a={alice}"), format!("remuda-b81b={bob}"));
        let earlier = format!("remuda={carol}");
        assert_eq!(with("127.0.0.1:7402", &[&other, &earlier, &ours]), Some(token("alice").header()));
        assert_eq!(with("127.0.0.1:7402", &[&other, &earlier]), Some(token("carol").header()));
        assert_eq!(with("127.0.0.1:7402", &[&other]), None);
    }

    #[test]
    fn a_browser_keeps_one_cookie_that_no_page_can_read() {
        for (secure, name, other) in [(true, SECURE, PLAIN), (false, PLAIN, SECURE)] {
            let answer = kept((HERE, secure), ("text", KEPT), true);
            let cookies: Vec<_> = answer.headers().get_all(header::SET_COOKIE).iter().collect();
            let cookies: Vec<_> = cookies.iter().map(|cookie| cookie.to_str().unwrap()).collect();
            let ours = format!("{name}-a70a=text; Path=/; Max-Age=43200; HttpOnly; SameSite=Strict");
            assert!(cookies[0].starts_with(&ours), "{cookies:?}");
            assert_eq!(cookies[0].ends_with("; Secure"), secure);
            let ended = [format!("{other}-a70a"), SECURE.to_owned(), PLAIN.to_owned()];
            for (cookie, name) in cookies[1..].iter().zip(&ended) {
                assert!(cookie.starts_with(&format!("{name}=; Path=/; Max-Age=0;")), "{cookies:?}");
            }
            assert_eq!(cookies.len(), 4);
            assert_eq!(
                kept((HERE, secure), ("text", KEPT), false).headers().get_all(header::SET_COOKIE).iter().count(),
                2
            );
        }
    }
}
