//! A single-lock stream, implemented as a session with one lock.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use ticketlock_core::command::LockRequest;
use ticketlock_core::output::Event;
use ticketlock_core::types::{StreamKind, TicketId};

use super::{DetachProbe, Session, Sessions};
use crate::service::shard::{StreamItem, is_last};
use crate::status::ApiError;
use crate::store::{Failover, OpenStream};

/// The ID of the session's only call.
const CALL: u64 = 1;

/// An item of a [`LockStream`].
#[derive(Debug, PartialEq, Eq)]
pub enum LockUpdate {
    Event {
        ticket: TicketId,
        event: Event,
    },
    /// The server is shutting down, and will end the stream after this duration.
    Draining(Duration),
}

/// The event stream of one lock request. It ends after a terminal event or an error. Dropping it earlier detaches the
/// ticket.
#[must_use = "dropping a `LockStream` disconnects the client from its lock request"]
pub struct LockStream {
    session: Session,
    unread: VecDeque<Result<LockUpdate, ApiError>>,
    /// Reused to avoid an allocation per event.
    items: Vec<(u64, StreamItem)>,
    has_ended: bool,
    /// The holder may send nothing, and would keep working if a failover ended this stream unnoticed.
    _open: Option<OpenStream>,
}

impl LockStream {
    /// Requests a lock, or attaches to an earlier request with the same request ID. Waits until the request is
    /// committed.
    pub(in crate::service) async fn open(
        sessions: &Arc<Sessions>,
        request: LockRequest,
        probe: DetachProbe,
    ) -> Result<Self, ApiError> {
        let open = sessions.shards.context.failover.as_ref().map(Failover::open_stream);
        let mut session = Session::open(sessions, probe);
        session.lock(StreamKind::Plain, CALL, request);
        let mut stream = Self {
            session,
            unread: VecDeque::new(),
            items: Vec::new(),
            has_ended: false,
            _open: open,
        };
        poll_fn(|context| stream.poll_first(context)).await?;
        Ok(stream)
    }

    /// Waits for the first item, and returns the error if the request was rejected.
    fn poll_first(&mut self, context: &Context<'_>) -> Poll<Result<(), ApiError>> {
        while self.unread.is_empty() {
            let result = ready!(self.session.poll_unread(context, &mut self.items));
            if let Some((_, StreamItem::Refused(error))) = self.items.first() {
                return Poll::Ready(Err(error.clone()));
            }
            self.take_items(result);
        }
        Poll::Ready(Ok(()))
    }

    /// Moves the session's items from `items` to `unread`. If `result` is an error, which ends the session, appends it
    /// after them.
    fn take_items(&mut self, result: Result<(), ApiError>) {
        let mut items = std::mem::take(&mut self.items);
        for (_call, item) in items.drain(..) {
            match item {
                StreamItem::Lock { ticket, event, .. } => self.add_unread(Ok(LockUpdate::Event { ticket, event })),
                StreamItem::Draining(left) => self.add_unread(Ok(LockUpdate::Draining(left))),
                StreamItem::Refused(error) | StreamItem::Ended(error) => self.add_unread(Err(error)),
                _ => {}
            }
        }
        self.items = items;
        if let Err(error) = result {
            self.add_unread(Err(error));
        }
    }

    /// Queues an item, unless a terminal event or an error has already been queued.
    fn add_unread(&mut self, item: Result<LockUpdate, ApiError>) {
        if self.has_ended {
            return;
        }
        self.has_ended = match &item {
            Ok(LockUpdate::Event { event, .. }) => is_last(event),
            Ok(LockUpdate::Draining(_)) => false,
            Err(_) => true,
        };
        self.unread.push_back(item);
    }
}

impl Stream for LockStream {
    type Item = Result<LockUpdate, ApiError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(item) = this.unread.pop_front() {
                return Poll::Ready(Some(item));
            }
            if this.has_ended {
                return Poll::Ready(None);
            }
            let result = ready!(this.session.poll_unread(context, &mut this.items));
            this.take_items(result);
        }
    }
}
