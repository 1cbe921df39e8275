//! The stream of a single lock. It is implemented as a session with one lock.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ticketlock_core::command::LockRequest;
use ticketlock_core::options::WithOptions;
use ticketlock_core::output::{EffectDetails, Event};
use ticketlock_core::types::{StreamKind, TicketId};

use super::{DetachProbe, Session, Sessions};
use crate::service::context::error::ServiceError;
use crate::service::shard::{CallReply, SessionItem, is_last};

/// The only call of the session.
const CALL: u64 = 1;

/// An item of a lock stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockItem {
    Event {
        ticket: TicketId,
        event: Event,
    },
    /// The server is shutting down.
    Draining {
        /// The time until this stream ends.
        left: Duration,
    },
}

struct UnreadItem {
    item: Result<LockItem, ServiceError>,
    details: Option<Box<EffectDetails>>,
}

/// The events of one lock. The stream ends after the last event or an error. If it is dropped before, the ticket is
/// detached.
#[must_use = "the ticket is detached if the stream is dropped"]
pub struct LockStream {
    session: Session,
    unread: VecDeque<UnreadItem>,
    /// The details of the item that was returned last.
    details: Option<Box<EffectDetails>>,
    /// Reused to avoid an allocation per event.
    items: Vec<(u64, SessionItem)>,
    has_ended: bool,
}

impl LockStream {
    /// Requests a lock, or attaches to an earlier request with the same id. Waits until this is committed.
    pub(in crate::service) async fn open(
        sessions: &Arc<Sessions>,
        request: WithOptions<LockRequest>,
        probe: DetachProbe,
    ) -> Result<Self, ServiceError> {
        let mut session = Session::open(sessions, probe);
        session.lock_with_kind(StreamKind::Plain, CALL, request);
        let mut stream = Self {
            session,
            unread: VecDeque::new(),
            details: None,
            items: Vec::new(),
            has_ended: false,
        };
        poll_fn(|context| stream.poll_first(context)).await?;
        Ok(stream)
    }

    /// Waits for the first item, which shows if the request was refused.
    fn poll_first(&mut self, context: &Context<'_>) -> Poll<Result<(), ServiceError>> {
        while self.unread.is_empty() {
            let result = ready!(self.session.poll_items(context, &mut self.items));
            if let Some((_, SessionItem::Reply(CallReply::Refused(error)))) = self.items.first() {
                return Poll::Ready(Err(error.clone()));
            }
            self.take_items(result);
        }
        Poll::Ready(Ok(()))
    }

    /// Waits for the next item. Returns `None` after the last one.
    pub async fn next(&mut self) -> Option<Result<LockItem, ServiceError>> {
        poll_fn(|context| self.poll_item(context)).await
    }

    /// Returns the details of the item that was returned last.
    pub(crate) fn take_details(&mut self) -> Option<Box<EffectDetails>> {
        self.details.take()
    }

    fn poll_item(&mut self, context: &Context<'_>) -> Poll<Option<Result<LockItem, ServiceError>>> {
        loop {
            if let Some(UnreadItem { item, details }) = self.unread.pop_front() {
                self.details = details;
                return Poll::Ready(Some(item));
            }
            if self.has_ended {
                return Poll::Ready(None);
            }
            let result = ready!(self.session.poll_items(context, &mut self.items));
            self.take_items(result);
        }
    }

    /// Moves the items that the session has returned to `unread`, followed by the error with which the session has
    /// ended, if any.
    fn take_items(&mut self, result: Result<(), ServiceError>) {
        let mut items = std::mem::take(&mut self.items);
        let count = items.len();
        for (index, (_call, item)) in items.drain(..).enumerate() {
            let item = match item {
                SessionItem::Lock { ticket, event, .. } => Ok(LockItem::Event { ticket, event }),
                SessionItem::Reply(CallReply::Draining(left)) => Ok(LockItem::Draining { left }),
                SessionItem::Reply(CallReply::Refused(error) | CallReply::Ended(error)) => Err(error),
                SessionItem::Reply(_) => continue,
            };
            self.add_unread(index, item);
        }
        self.items = items;
        if let Err(error) = result {
            self.add_unread(count, Err(error));
        }
    }

    /// Adds an item, unless the last one was added already. `index` is its position among the items that the session
    /// has returned.
    fn add_unread(&mut self, index: usize, item: Result<LockItem, ServiceError>) {
        if self.has_ended {
            return;
        }
        self.has_ended = match &item {
            Ok(LockItem::Event { event, .. }) => is_last(event),
            Ok(LockItem::Draining { .. }) => false,
            Err(_) => true,
        };
        let details = self.session.take_details(index).map(Box::new);
        self.unread.push_back(UnreadItem { item, details });
    }
}

impl futures_core::Stream for LockStream {
    type Item = Result<LockItem, ServiceError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_item(context)
    }
}
