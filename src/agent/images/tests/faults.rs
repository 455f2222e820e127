//! Injects each fault into each kind of request, and tests when a remembered image may be used.

use std::time::Duration;

use super::mock::{Delivery, Kind, Request, Response};
use super::{POLICY, Pulled, TestHost};
use crate::images::PullErrorKind::{self, AccessDenied, Failed, Invalid, NotFound, Unavailable};

const KINDS: [Kind; 7] =
    [Kind::Token, Kind::Tag, Kind::Index, Kind::Manifest, Kind::Config, Kind::Blob, Kind::Redirect];
const FAULTS: [Fault; 7] = [
    Fault::Status(503),
    Fault::Status(429),
    Fault::Dropped,
    Fault::Cut,
    Fault::Status(403),
    Fault::Status(404),
    Fault::Status(412),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Status(u16),
    Dropped,
    /// The body ends after its first byte. A response to `HEAD` lacks its digest instead.
    Cut,
}

/// The state of the image cache when the fault begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cache {
    Empty,
    Current,
    /// The previous image of the tag, which shares a layer with the current one.
    Outdated,
}

impl Fault {
    fn is_temporary(self) -> bool {
        !matches!(self, Self::Status(403 | 404 | 412))
    }

    /// Returns an interceptor that injects this fault into the first `count` requests of a kind that would succeed.
    fn injector(self, kind: Kind, mut count: usize) -> impl FnMut(&Request, Response) -> Response + Send {
        move |request, response| {
            if request.kind != kind || response.status == 401 || count == 0 {
                return response;
            }
            count -= 1;
            match self {
                Self::Status(status) => Response::error(status),
                Self::Dropped => response.delivered(Delivery::Dropped),
                Self::Cut if response.body.is_empty() => response.delivered(Delivery::Dropped),
                Self::Cut => response.without("docker-content-digest").delivered(Delivery::CutAfter(1)),
            }
        }
    }

    /// Returns the expected result of a pull while this fault affects all requests of a kind.
    fn expected(self, kind: Kind, cache: Cache) -> Result<Pulled, PullErrorKind> {
        let is_check = matches!(kind, Kind::Token | Kind::Tag);
        match (self, kind) {
            _ if cache == Cache::Current && !is_check => Ok(Pulled::Current(1)),
            _ if self.is_temporary() && cache != Cache::Empty && is_check => Ok(Pulled::Remembered(1)),
            _ if self.is_temporary() => Err(Unavailable),
            (Self::Status(404), Kind::Index) => Ok(cache.current()),
            (Self::Status(404), Kind::Config | Kind::Blob | Kind::Redirect) => Err(Invalid),
            (Self::Status(404), Kind::Token) => Err(Failed),
            (Self::Status(404), _) => Err(NotFound),
            (Self::Status(403), _) if kind != Kind::Redirect => Err(AccessDenied),
            _ => Err(Failed),
        }
    }
}

impl Cache {
    const ALL: [Self; 3] = [Self::Empty, Self::Current, Self::Outdated];

    async fn host(self) -> TestHost {
        let host = if self == Self::Empty { TestHost::new().await } else { TestHost::with_cached_image().await };
        if self == Self::Outdated {
            host.registry.push(2);
        }
        host
    }

    fn current(self) -> Pulled {
        Pulled::Current(if self == Self::Outdated { 2 } else { 1 })
    }
}

fn cases() -> impl Iterator<Item = (Fault, Kind, Cache)> {
    let with_caches = |fault, kind| Cache::ALL.map(|cache| (fault, kind, cache));
    FAULTS.into_iter().flat_map(move |fault| KINDS.into_iter().flat_map(move |kind| with_caches(fault, kind)))
}

fn outage(_: &Request, _: Response) -> Response {
    Response::error(503)
}

#[tokio::test]
async fn brief_fault_in_any_request_goes_unnoticed() {
    for (fault, kind, cache) in cases().filter(|(fault, ..)| fault.is_temporary()) {
        let mut host = cache.host().await;
        host.registry.intercept(fault.injector(kind, 2));
        assert_eq!(host.pull().await, Ok(cache.current()), "{fault:?} {kind:?} {cache:?}");
    }
}

#[tokio::test]
async fn lasting_fault_in_any_request_gives_its_real_cause_and_never_an_outdated_image() {
    for (fault, kind, cache) in cases() {
        let case = format!("{fault:?} {kind:?} {cache:?}");
        let mut host = cache.host().await;
        host.registry.intercept(fault.injector(kind, usize::MAX));
        let pulled = host.pull().await;
        let attempts = host.registry.requests().iter().filter(|request| request.kind == kind).count();
        assert!(attempts <= 2 * (POLICY.retries as usize + 1), "{case}: {attempts} requests");
        let expected = fault.expected(kind, cache);
        assert_eq!(pulled.as_ref().map_err(|error| &error.kind), expected.as_ref(), "{case}: {pulled:?}");
        let Err(error) = pulled else { continue };
        if let Fault::Status(status) = fault {
            let code = if error.kind == Invalid { "" } else { " SOME_CODE" };
            assert!(error.message.contains(&format!("HTTP {status}{code}")), "{case}: {error}");
        }
        assert!(!error.message.contains("secret") && !error.message.contains("://"), "{case}: {error}");

        // Skopeo never requests the index by its digest. It is slow to start, so it gets one fault of each class.
        if cache == Cache::Empty && kind != Kind::Index && matches!(fault, Fault::Status(503 | 403)) {
            assert_ne!(host.skopeo_can_pull().await, Some(true), "{case}");
        }
        host.registry.intercept(outage);
        assert_eq!(host.pull().await.map_err(|error| error.kind), Err(Unavailable), "{case}, then an outage");
        host.registry.intercept(|_, response| response);
        assert_eq!(host.pull().await, Ok(cache.current()), "{case}, after the fault");
    }
}

#[tokio::test]
async fn outage_does_not_use_an_image_that_another_login_has_seen_replaced() {
    let mut host = TestHost::with_cached_image().await;
    let digest = host.registry.push(2);
    let ann = host.login.replace(("<token>".to_owned(), super::mock::IDENTITY_TOKEN.to_owned()));
    host.registry.intercept(Fault::Status(503).injector(Kind::Manifest, usize::MAX));
    assert_eq!(host.pull().await.map_err(|error| error.kind), Err(Unavailable));
    assert_eq!(host.lookups.last_digest(&host.name()), Some(digest));
    host.login = ann;
    host.registry.intercept(outage);
    assert_eq!(host.pull().await.map_err(|error| error.kind), Err(Unavailable));
}

#[tokio::test]
async fn short_timeout_applies_only_to_the_check_of_the_tag() {
    for kind in [Kind::Token, Kind::Tag] {
        let mut host = TestHost::with_cached_image().await;
        host.fallback_policy.timeout = Duration::from_millis(20);
        host.registry.intercept(move |request, response| match request.kind == kind {
            true => response.delivered(Delivery::Silent),
            false => response,
        });
        assert_eq!(host.pull().await, Ok(Pulled::Remembered(1)), "{kind:?}");
    }
    for kind in &KINDS[2..] {
        let mut host = Cache::Outdated.host().await;
        host.policy.timeout = Duration::from_millis(20);
        host.registry.intercept(move |request, response| match request.kind == *kind {
            true => response.delivered(Delivery::Silent),
            false => response,
        });
        assert_eq!(host.pull().await.map_err(|error| error.kind), Err(Unavailable), "{kind:?}");
    }
}

#[tokio::test]
async fn stalled_transfer_fails_once_it_makes_no_progress() {
    let mut host = TestHost::with_cached_image().await;
    host.registry.push(2);
    host.policy.timeout = Duration::from_millis(20);
    host.registry.intercept(|request, response| match request.kind {
        Kind::Redirect => response.delivered(Delivery::StalledAfter(1)),
        _ => response,
    });
    assert_eq!(host.pull().await.map_err(|error| error.kind), Err(Unavailable));
}

#[tokio::test]
async fn long_retry_after_is_not_waited_for() {
    let mut host = TestHost::new().await;
    host.registry.intercept(|_, _| Response::error(429).with("retry-after", 3600));
    let error = host.pull().await.unwrap_err();
    assert_eq!(error.message, "the registry's rate limit is exceeded (HTTP 429)");
    assert_eq!(host.registry.requests().len(), 1);
}

#[tokio::test]
async fn altered_content_is_refused() {
    for kind in [Kind::Manifest, Kind::Config, Kind::Redirect] {
        let mut host = TestHost::new().await;
        host.registry.intercept(move |request, mut response| {
            if request.kind == kind {
                response.body[5] ^= 1;
            }
            response
        });
        assert_eq!(host.pull().await.map_err(|error| error.kind), Err(Invalid), "{kind:?}");
    }
}

#[tokio::test]
async fn previous_image_is_not_accepted_from_a_registry_that_has_reported_a_new_one() {
    let mut host = TestHost::new().await;
    let mut first_response = None;
    // A cache in front of the registry keeps serving its first response to GET.
    host.registry.intercept(move |request, response| match (request.kind, request.method.as_str()) {
        (Kind::Index, _) => Response::error(404),
        (Kind::Tag, "GET") => first_response.get_or_insert(response).clone(),
        _ => response,
    });
    assert_eq!(host.pull().await, Ok(Pulled::Current(1)));
    host.registry.push(2);
    assert_eq!(host.pull().await.map_err(|error| error.kind), Err(NotFound));
}
