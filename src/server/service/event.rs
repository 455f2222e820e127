//! Implements the gRPC `EventService`, which lists past events and streams new ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{self, BoxStream, StreamExt as _};
use remuda_registry::Revision;
use remuda_wire::convert::Violations;
use remuda_wire::{name, reasons, selector, v1};
use tonic::Status;

use super::call::calls;
use super::middleware::Deadline;
use super::own_body::respond_with_chunks;
use super::validate_read_options;
use crate::access::{self, About};
use crate::failure::Failure;
use crate::replica::Replica;
use crate::util::method::method;
use crate::watch::events::{EventStream, WatchOptions};
use crate::watch::past::{self, PastQuery};
use crate::watch::resume::{self, ResumeError};

/// The default and allowed range of the interval at which an idle event watch reports the revision that it has reached.
mod limits {
    use remuda_registry::Millis;

    /// The default interval at which an idle event watch reports the revision that it has reached.
    pub(super) const PROGRESS_INTERVAL_DEFAULT: Millis = Millis::secs(10);
    /// The shortest interval that a client may request between progress messages on an event watch. A shorter one would
    /// only waste traffic.
    pub(super) const MIN_PROGRESS_INTERVAL: Millis = Millis(100);
    /// The longest interval that a client may request between progress messages on an event watch. A longer one would
    /// hide a dead stream.
    pub(super) const MAX_PROGRESS_INTERVAL: Millis = Millis::hours(1);
}

/// The gRPC service for listing and watching events.
pub(crate) struct EventService {
    replica: Arc<Replica>,
}

impl EventService {
    /// Creates the service for `replica`.
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }

    async fn list(&self, request: v1::ListEventsRequest, deadline: Instant) -> Result<v1::ListEventsResponse, Failure> {
        let mut violations = Violations::default();
        let parent = violations.take("parent", name::parent(&request.parent));
        let wanted = violations.page_size("page_size", request.page_size);
        validate_read_options(&mut violations, request.read.as_ref());
        let parent = violations.finish(parent)?;
        let before = if request.before_revision == 0 { u64::MAX } else { request.before_revision };
        let query = PastQuery { parent, before: Revision(before), wanted, routine: request.routine };
        let point = self.replica.prepare_read(About::filtered(&query.parent), request.read.as_ref(), deadline).await?;
        let _turn = self.replica.access.read_turn().await;
        let rows = self.replica.node.rows().await?;
        let past = past::read(&self.replica.node, &rows, &query).await?;
        Ok(v1::ListEventsResponse {
            header: Some(self.replica.read_header(point, rows.revision())?),
            events: past.events.into(),
            from_revision: past.from.0,
            more: past.more,
            left_out: past.left_out,
        })
    }

    async fn open_event_stream(
        &self,
        request: v1::WatchEventsRequest,
        deadline: Instant,
    ) -> Result<EventStream, Failure> {
        let mut violations = Violations::default();
        let parent = violations.take("parent", name::parent(&request.parent));
        let selector = violations.take("selector", selector::parse(&request.selector));
        let progress = violations.duration("progress_interval", request.progress_interval.as_ref());
        let progress = progress.unwrap_or(limits::PROGRESS_INTERVAL_DEFAULT);
        let fits = (limits::MIN_PROGRESS_INTERVAL..=limits::MAX_PROGRESS_INTERVAL).contains(&progress);
        violations.require(fits, "progress_interval", "must be from 100 ms to 1 h");

        let token = !request.resume_token.is_empty();
        let points = [token, request.start_revision > 0, request.send_initial].into_iter().filter(|set| *set).count();
        let one = "only one of start_revision, resume_token and send_initial may be set";
        violations.require(points <= 1, "start_revision", one);
        let resumed = token.then(|| resume::read(&self.replica.node.cluster_id(), &request.resume_token));
        if resumed == Some(Err(ResumeError::Malformed)) {
            violations.add("resume_token", "is not a valid resume token");
        }
        let (parent, selector) = violations.finish(parent.zip(selector))?;

        self.replica.check_contact()?;
        let floor = match resumed {
            Some(Ok(revision)) => revision,
            Some(Err(_)) => {
                return Err(Failure::new(reasons::REVISION_COMPACTED, "the resume token is from another cluster"));
            }
            None => Revision(0),
        };

        // The replica must have applied the revision before the start, or it cannot guarantee that no event is missed.
        let begin = Revision(request.start_revision.saturating_sub(1));
        self.replica.node.wait_applied(Revision(request.min_revision).max(floor).max(begin), deadline).await?;
        let now = if token || request.start_revision > 0 {
            self.replica.node.applied().borrow().revision
        } else {
            // Without a start position, the watch begins after every write that was acknowledged before the call.
            self.replica.node.read_index(deadline).await?
        };
        access::check(&self.replica.node, About::filtered(&parent))?;

        let until = if request.no_follow { Some(self.replica.node.read_index(deadline).await?) } else { None };
        let next = match request.start_revision {
            0 if token => Revision(floor.0 + 1),
            0 => Revision(now.0 + 1),
            start => Revision(start),
        };
        let progress = Duration::from_millis(progress.0);
        let initial = request.send_initial;
        EventStream::open(self.replica.clone(), WatchOptions { parent, selector, next, initial, progress, until }).await
    }
}

/// The stream of events that is sent to a watcher.
type EventResponses = BoxStream<'static, Result<v1::WatchEventsResponse, Status>>;

impl v1::event_service_server::EventService for EventService {
    type WatchEventsStream = EventResponses;

    method!(EventService, watch_events, v1::WatchEventsRequest, EventResponses, |service, request| {
        let deadline = Deadline::of(&request, Duration::ZERO).min(Instant::now() + super::CALL_TIMEOUT);
        let opened = service.open_event_stream(request.into_inner(), deadline).await;
        let open = opened.map_err(|failure| service.replica.status(failure))?;
        let watching = service.replica.metrics.open_watch("events");
        let replica = service.replica.clone();
        let stream = stream::unfold((open, replica, watching), |(mut open, replica, watching)| async move {
            let chunk = open.next_chunk().await?.map_err(|failure| replica.status(failure));
            Some((chunk, (open, replica, watching)))
        });
        Ok(respond_with_chunks(stream.boxed()))
    });
    calls!(EventService, |service, request, deadline| {
        list_events(ListEventsRequest) -> ListEventsResponse = service.list(request, deadline);
    });
}
