//! Invalid-input cases for `EventService`.
//!
//! Requests for compacted events are tested in `compaction.rs`.

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use remuda_wire::v1;
use serde_json::{Value, json};

use super::shared::{invalid_selectors, long_string};
use super::table::{Method, Target, method};
use super::world::Fixture;

/// Returns the test cases for each `EventService` method.
pub(super) async fn methods(world: &Fixture) -> Result<Vec<Method>> {
    let token = token(world).await?;
    let two = |field, value: Value| [("start_revision", 1.into()), (field, value)];
    let conflicting_field = "start_revision";
    Ok(vec![
        method("remuda.v1.EventService/WatchEvents", json!({"no_follow": true}))
            .bad("parent", ["default", "pools/", "pools/A", "pools/default/workers/W", "*"].map(Value::from))
            .bad("selector", invalid_selectors())
            .bad("resume_token", ["*".into(), "AAAA".into(), "é".into(), token[1..].into(), long_string(300)])
            .refused("REVISION_COMPACTED", &[("resume_token", with_other_cluster_id(&token)?.into())])
            .refused_naming("INVALID_FIELD", &[conflicting_field], &two("resume_token", token.into()))
            .refused_naming("INVALID_FIELD", &[conflicting_field], &two("send_initial", true.into()))
            .invalid_duration("progress_interval")
            .bad("progress_interval", ["0s".into(), "0.099s".into(), "3601s".into()])
            .refused("LOG_BEHIND", &[("min_revision", u64::MAX.into())])
            .refused("LOG_BEHIND", &[("start_revision", u64::MAX.into())])
            .any("no_follow", "a flag"),
        method("remuda.v1.EventService/ListEvents", json!({}))
            .bad("parent", ["default", "pools/", "pools/A", "pools/default/workers/W", "*"].map(Value::from))
            .any("before_revision", "one that is not reached yet is the present")
            .bad("page_size", [(-1).into(), i32::MIN.into()])
            .any("routine", "a flag")
            .read(),
    ])
}

/// Returns a valid resume token issued by this cluster.
async fn token(world: &Fixture) -> Result<String> {
    let mut events = v1::event_service_client::EventServiceClient::new(world.channel(Target::Follower).clone());
    let request = v1::WatchEventsRequest { no_follow: true, ..Default::default() };
    let part = events.watch_events(request).await?.into_inner().message().await?.context("a bookmark")?;
    Ok(part.resume_token)
}

/// Returns a copy of `token` that appears to come from another cluster, by changing the first character of its cluster
/// ID.
fn with_other_cluster_id(token: &str) -> Result<String> {
    let mut bytes = URL_SAFE_NO_PAD.decode(token)?;
    // The token starts with a format byte and the length of the cluster ID, followed by the ID.
    let first = bytes.get_mut(2).context("a cluster id")?;
    *first = if *first == b'0' { b'1' } else { b'0' };
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}
