//! The `remuda events` command, which prints the cluster's events, starting at a revision (Raft log index) or a resume
//! token.
//!
//! Without `--since` it prints all retained events, or only new ones with `--follow`. When it exits, it prints a resume
//! token on stderr. The client library handles reconnecting.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use remuda_client::{Client, Error, WatchItem, WatchOptions, WatchStream};
use remuda_wire::reasons;
use remuda_wire::v1::{ListEventsRequest, ListEventsResponse, WatchEventsResponse};

use crate::args::{Context, EventsArgs};
use crate::error::Failure;
use crate::names;
use crate::output::{self, Format};
use crate::output::{streams, tables};

/// The metadata keys under which a `REVISION_COMPACTED` error may report the oldest retained revision.
const OLDEST_REVISION_KEYS: [&str; 3] = ["oldest_revision", "compact_revision", "oldest"];

/// How long to retry an unreachable cluster without `--follow`. This matches the timeout of other commands.
const CLUSTER_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn run_events_command(context: &Context, args: EventsArgs) -> Result<(), Failure> {
    let client = context.client()?;
    let parent = match (&args.pool, &args.worker) {
        (Some(pool), _) => names::full_pool_name(pool),
        (None, Some(worker)) => names::resolve_worker(&client, worker).await?.to_string(),
        (None, None) => String::new(),
    };

    if let Some(last) = args.last {
        let latest =
            fetch_latest_events(parent, last, async |request: ListEventsRequest| client.request(request).await).await?;
        return output::print(context.output, &latest);
    }

    let from = match &args.since {
        Some(since) => match since.parse() {
            Ok(revision) => remuda_client::WatchStart::Revision(revision),
            Err(_) if since.bytes().all(|digit| digit.is_ascii_digit()) => {
                return Err(Failure::usage(format!(
                    "--since {since}: the revision number must be at most {}",
                    u64::MAX
                )));
            }
            Err(_) => remuda_client::WatchStart::Token(since.clone()),
        },
        None if args.follow => remuda_client::WatchStart::Now,
        None => remuda_client::WatchStart::Revision(1),
    };
    let options = WatchOptions {
        parent,
        selector: args.selector,
        from,
        no_follow: !args.follow,
        give_up: (!args.follow).then_some(CLUSTER_UNREACHABLE_TIMEOUT),
    };

    match print_events(&client, context.output, &options).await {
        // Without `--since`, the user did not ask for compacted events, so restart at the oldest retained one.
        Err(Failure::Call(error)) if args.since.is_none() && error.is(reasons::REVISION_COMPACTED.name) => {
            let oldest = oldest_retained_revision(&error).ok_or(Failure::Call(error))?;
            print_events(
                &client,
                context.output,
                &WatchOptions { from: remuda_client::WatchStart::Revision(oldest), ..options },
            )
            .await
        }
        done => done,
    }
}

/// Fetches the latest events, at least `wanted` of them if available. This may take several requests, because a page
/// can be short when events are large or filtered out.
async fn fetch_latest_events(
    parent: String,
    wanted: u16,
    ask: impl AsyncFn(ListEventsRequest) -> Result<ListEventsResponse, Error>,
) -> Result<ListEventsResponse, Error> {
    let mut request =
        ListEventsRequest { parent, page_size: wanted.into(), routine: true, ..ListEventsRequest::default() };
    let mut found = ask(request.clone()).await?;
    while found.more && found.events.len() < usize::from(wanted) {
        request.before_revision = found.from_revision;
        let missing = usize::from(wanted) - found.events.len();
        request.page_size = i32::try_from(missing).unwrap_or(i32::MAX);
        let mut earlier = ask(request.clone()).await?;
        earlier.events.append(&mut found.events);
        found = ListEventsResponse { header: found.header, ..earlier };
    }
    Ok(found)
}

pub(super) fn oldest_retained_revision(error: &Error) -> Option<u64> {
    OLDEST_REVISION_KEYS.iter().find_map(|key| error.fact(key)?.parse().ok())
}

async fn print_events(client: &Client, format: Format, options: &WatchOptions) -> Result<(), Failure> {
    let mut watch = ResumableWatch(client.watch(options.clone()));
    // A JSON or YAML document needs an end, so an endless stream is printed one line per event.
    let as_one_document = options.no_follow && matches!(format, Format::Json | Format::Yaml);
    let mut all = WatchEventsResponse::default();

    // Stop following when the reader closes the pipe, so that a script that waited for one event can continue.
    let mut stdout_closed =
        pin!(async { if options.no_follow { pending().await } else { streams::wait_for_stdout_close().await } });

    loop {
        let part = tokio::select! {
            part = watch.0.next() => part,
            () = &mut stdout_closed => return Err(Failure::StdoutClosed),
        };
        let Some(part) = part else { break };
        let WatchItem::Events { events, token } = part? else { continue };

        if as_one_document {
            all.events.extend(events);
            all.resume_token = token;
            continue;
        }
        for event in &events {
            output::print_line(&if format == Format::Table {
                tables::format_event(event)
            } else {
                output::to_compact_json(&output::to_json(event))
            })?;
        }
    }

    if as_one_document {
        output::print(format, &all)?;
    }
    Ok(())
}

/// An event stream that prints its resume token when it is dropped, so that the user can continue with `--since`, even
/// after an interrupt or an error.
struct ResumableWatch(WatchStream);

impl Drop for ResumableWatch {
    fn drop(&mut self) {
        if let Some(token) = self.0.token() {
            streams::print_note(format_args!("token: {token}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use remuda_wire::v1::Event;

    use super::*;

    #[tokio::test]
    async fn requests_only_the_missing_number_of_events() {
        // In this fake, each revision has one event and each response holds at most six.
        let ask = async |request: ListEventsRequest| {
            let until = if request.before_revision == 0 { 101 } else { request.before_revision };
            let from = until - u64::try_from(request.page_size).unwrap().min(6);
            let events = (from..until).map(|revision| Event { revision, ..Event::default() }).collect();
            Ok::<_, Error>(ListEventsResponse { events, from_revision: from, more: from > 1, ..Default::default() })
        };
        let found = fetch_latest_events(String::new(), 10, ask).await.unwrap();
        assert!(found.events.iter().map(|event| event.revision).eq(91..101), "{:?}", found.events);
    }
}
