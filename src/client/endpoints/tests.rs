//! Tests how endpoints are parsed, discovered, chosen and avoided.

use remuda_wire::token::AccessToken;

use super::*;

fn three_endpoints() -> Endpoints {
    Endpoints::new(["a:1", "http://b:1", "c:1"]).expect("the three endpoints are valid")
}

#[tokio::test]
async fn ignores_a_hint_from_an_older_term() {
    let set = three_endpoints();
    set.hint("http://b:1", 5);
    set.hint("http://c:1", 4);
    assert_eq!(set.leader().as_deref(), Some("http://b:1"));
    set.hint("c:1", 5);
    assert_eq!(set.leader().as_deref(), Some("http://c:1"), "a later hint of the same term must win");
    set.hint("", 9);
    assert_eq!(set.leader().as_deref(), Some("http://c:1"), "a replica that knows no leader gives no hint");
}

#[tokio::test]
async fn a_fixed_set_follows_hints_within_it_and_learns_no_endpoint() {
    let set = three_endpoints().fixed();
    set.hint("d:1", 5);
    assert_eq!((set.urls().len(), set.leader()), (3, None));
    set.hint("b:1", 5);
    assert_eq!(set.leader().as_deref(), Some("http://b:1"));
}

#[tokio::test]
async fn the_leader_is_chosen_until_it_fails() {
    let set = three_endpoints();
    set.hint("b:1", 5);
    assert_eq!(set.choose(&[]).map(|c| c.url).as_deref(), Some("http://b:1"));
    set.failed("http://b:1");
    assert_eq!(set.leader(), None);
    set.hint("b:1", 5);
    let other = set.choose(&[]).map(|c| c.url);
    assert_ne!(other.as_deref(), Some("http://b:1"), "a stale hint must not lead back to the dead leader");
    let later = set.choose_at(Purpose::Lease, &[], Instant::now() + limits::FAILED_ENDPOINT_COOLDOWN * 2);
    assert_eq!(later.map(|(c, _)| c.url).as_deref(), Some("http://b:1"));
    set.hint("d:1", 4);
    assert_eq!(set.urls().len(), 3, "an old hint does not even add its endpoint");
}

#[tokio::test]
async fn a_faulty_leader_is_avoided_for_longer_each_time_despite_hints() {
    let set = three_endpoints();
    let leader = "http://b:1";
    let is_chosen_after = |seconds: f64| {
        set.hint(leader, 5);
        let at = Instant::now() + Duration::from_secs_f64(seconds);
        set.choose_at(Purpose::Other, &[], at).is_some_and(|(chosen, _)| chosen.url == leader)
    };
    for cooldown in [1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0] {
        set.avoid(leader);
        assert!(cooldown < 8.0 || !is_chosen_after(cooldown * 0.55), "{cooldown}");
        assert!(is_chosen_after(cooldown + 0.1), "{cooldown}");
    }
    assert!(set.pending_cluster_check(leader).is_some(), "it must respond before it gets a call");
    set.record_served(leader);
    set.avoid(leader);
    assert!(is_chosen_after(1.1));
}

#[tokio::test]
async fn a_sticky_set_stays_with_one_endpoint_until_that_fails() {
    let set = three_endpoints().sticky();
    let chosen = |after| set.choose_at(Purpose::Other, &[], Instant::now() + after).map(|(c, _)| c.url);
    let mut used = Vec::new();
    for _ in 0..3 {
        let first = chosen(Duration::ZERO).expect("the set has an endpoint");
        set.urls().iter().for_each(|url| set.hint(url, 5));
        assert!((0..5).all(|_| chosen(limits::FAILED_ENDPOINT_COOLDOWN * 2).as_ref() == Some(&first)));
        set.failed(&first);
        used.push(first);
    }
    used.sort();
    assert_eq!(used, ["http://a:1", "http://b:1", "http://c:1"]);
}

#[tokio::test]
async fn sticky_sets_leave_a_failed_endpoint_for_different_ones() {
    let next_after_failure = |_| {
        let set = three_endpoints().sticky();
        let first = set.choose(&[]).unwrap().url;
        set.failed(&first);
        (first, set.choose(&[]).unwrap().url)
    };
    let moves: std::collections::BTreeSet<_> = (0..300).map(next_after_failure).collect();
    assert!(moves.len() == 6 && moves.iter().all(|(from, to)| from != to), "{moves:?}");
}

#[tokio::test]
async fn chooses_each_endpoint_once() {
    let set = three_endpoints();
    let mut tried = Vec::new();
    while let Some(chosen) = set.choose(&tried) {
        set.failed(&chosen.url);
        tried.push(chosen.url);
    }
    tried.sort();
    assert_eq!(tried, ["http://a:1", "http://b:1", "http://c:1"]);
}

#[tokio::test]
async fn never_sends_a_token_unencrypted_to_another_machine() {
    let token = || Credentials::from_token(&AccessToken::new("ci".into(), [1; 32]));
    assert!(three_endpoints().with_token(token()).is_err());
    let set = Endpoints::new(["127.0.0.1:1"])
        .and_then(|set| set.with_token(token()))
        .expect("a token may be sent to a loopback address");
    set.hint("a:1", 5);
    assert_eq!((set.urls().len(), set.leader()), (1, None));
    set.hint("127.0.0.1:2", 5);
    assert_eq!(set.leader().as_deref(), Some("http://127.0.0.1:2"));
}

#[tokio::test]
async fn unix_socket_client_discovers_no_endpoints() {
    let set = Endpoints::new(["unix:/srv/r1/admin.sock"]).unwrap();
    set.hint("127.0.0.1:2", 5);
    assert_eq!(set.urls(), ["unix:/srv/r1/admin.sock"]);
}

#[tokio::test]
async fn limits_the_number_of_discovered_endpoints() {
    let set = three_endpoints();
    for i in 0..100 {
        set.hint(&format!("h{i}:1"), i);
    }
    assert_eq!(set.urls().len(), limits::MAX_ENDPOINTS);
}

#[test]
fn parses_common_endpoint_formats() {
    for (written, expected) in [
        ("a:1", vec!["http://a:1"]),
        ("http://a:1/", vec!["http://a:1"]),
        (" [::1]:7400\n", vec!["http://[::1]:7400"]),
        ("a:1,", vec!["http://a:1"]),
        ("a:1 b:1", vec!["http://a:1", "http://b:1"]),
        ("a:1, http://b:1/, a:1", vec!["http://a:1", "http://b:1"]),
        ("a:1\r\n\tb:1\n", vec!["http://a:1", "http://b:1"]),
        ("\"a:1,b:1\"", vec!["http://a:1", "http://b:1"]),
        ("unix:/srv/my r1/admin.sock", vec!["unix:/srv/my r1/admin.sock"]),
    ] {
        assert_eq!(
            Endpoints::new([written]).map(|set| set.urls()).ok(),
            Some(expected.into_iter().map(str::to_owned).collect()),
            "{written:?}"
        );
    }
    assert_eq!(Endpoints::new("a:1,,b:1,".split(',')).map(|set| set.urls().len()).ok(), Some(2));
}

#[test]
fn detects_text_without_endpoints() {
    for none in ["", ",", " , \n", "\"\"", "'',"] {
        assert!(is_empty_list(none) && Endpoints::new([none]).is_err(), "{none:?}");
    }
    assert!(!is_empty_list("a:1") && !is_empty_list(",a"));
}

#[test]
fn rejects_invalid_endpoints() {
    for bad in
        ["", ",", " ", "ftp://x:1", "https://", "https://x:", "https://x:y", "http://", "a:1 http://", "::1:7400"]
    {
        assert!(Endpoints::new([bad]).is_err(), "{bad:?}");
    }
    assert!(Endpoints::new(Vec::<&str>::new()).is_err());
}
