//! A per-client queue of events and replies that the client has not read yet.
//!
//! Shards push items with their mutex held, so pushing never blocks. The client's stream drains all items at once.

use std::mem::discriminant;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ticketlock_core::command::UnlockReply;
use ticketlock_core::output::{Event, KeyView};
use ticketlock_core::types::{Mode, TicketId};

use crate::status::{ApiError, ErrorReason};
use crate::sync::{AtomicU64, AtomicUsize, Mutex, Ordering};

/// A lock event, or the reply to one of a session's calls.
#[derive(Debug)]
pub enum StreamItem {
    Lock {
        shard: u32,
        mode: Mode,
        ticket: TicketId,
        event: Event,
        /// The number of the client message from which the client measures the lease (T2). This is normally the latest
        /// message that the server had received when it sent the event; see `Subscriber::send` for the exceptions.
        as_of: u64,
    },
    /// The lock request was rejected or failed. No events follow.
    Refused(ApiError),
    /// The server ended the lock's stream with this error.
    Ended(ApiError),
    Unlock(Result<UnlockReply, ApiError>),
    Renew {
        /// The number of the client message from which the client measures the lease.
        as_of: u64,
        /// `None` if the lock is not held.
        lease: Result<Option<Duration>, ApiError>,
    },
    Get(Result<Box<(KeyView, Reservation)>, ApiError>),
    List {
        page_size: usize,
        /// Contains `page_size + 1` keys if there is a next page.
        keys: Result<Vec<KeyView>, ApiError>,
        reservation: Reservation,
    },
    Heartbeat(HeartbeatResult),
    /// Asks the client for a message, because one of its requests is next in its queue (G9).
    TurnNotice,
    /// The server is shutting down, and will end the streams after this duration.
    Draining(Duration),
}

/// The result of a heartbeat for all locks of a session.
#[derive(Debug, Default)]
pub struct HeartbeatResult {
    /// The number of the client message that contained the heartbeat.
    pub as_of: u64,
    /// The call IDs of the locks that could not be renewed.
    pub not_renewed: Vec<u64>,
    /// The call ID and remaining lease of each lock whose lease is shorter than the client assumes.
    pub shorter: Vec<(u64, Duration)>,
}

/// A share of a session's budget for unsent read replies. Dropping the reservation returns it to the budget.
#[derive(Debug)]
pub struct Reservation {
    size: usize,
    read_budget_used: Arc<AtomicUsize>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.read_budget_used.fetch_sub(self.size, Ordering::Relaxed);
    }
}

/// A callback that runs once, when a client's queue overflows with unread events.
pub(in crate::service) type OnFull = Arc<dyn Fn(&Arc<EventQueue>) + Send + Sync>;

pub(in crate::service) struct EventQueue {
    /// The number of the latest message received from the client.
    as_of: AtomicU64,
    /// Bound: unread events. Replies do not count, because the session limits them itself.
    events_max: usize,
    unread: Mutex<UnreadItems>,
    /// The number of keys, holders and waiters in read replies that have not been sent to the client yet.
    read_budget_used: Arc<AtomicUsize>,
    on_full: OnFull,
}

#[derive(Default)]
struct UnreadItems {
    /// Each item is paired with its call ID.
    items: Vec<(u64, StreamItem)>,
    /// Incremented each time the client drains `items`.
    round: u32,
    /// The number of lock events in `items`, as opposed to replies.
    events: usize,
    /// Set when the server shuts down or steps down to standby. The client receives this error after the last item.
    stop_error: Option<ApiError>,
    /// See [`EventQueue::stop_heartbeats`].
    are_heartbeats_stopped: bool,
    /// True once the queue has overflowed. The client's lock requests are detached, and it receives an error after the
    /// last item.
    is_full: bool,
    waker: Option<Waker>,
}

impl UnreadItems {
    /// Returns the item at `position` if `new` may overwrite it: it must still be unread, and be the same kind of event
    /// for the same lock.
    #[inline]
    fn replaceable(&mut self, position: ItemPosition, call: u64, new: (TicketId, &Event)) -> Option<&mut StreamItem> {
        if position.round != self.round {
            return None;
        }
        let (old_call, old_item) = self.items.get_mut(position.index as usize)?;
        let StreamItem::Lock { ticket, event, .. } = &*old_item else {
            return None;
        };
        let (new_ticket, new_event) = new;
        if *old_call != call || *ticket != new_ticket || discriminant(event) != discriminant(new_event) {
            return None;
        }
        Some(old_item)
    }
}

/// The position of an event in [`UnreadItems::items`].
#[derive(Clone, Copy, Debug, Default)]
struct ItemPosition {
    /// The value of `UnreadItems::round` when the event was added. That counter advances each time the client drains
    /// the queue, which invalidates `index`.
    round: u32,
    index: u32,
}

/// The queue positions of a lock's latest events, used for coalescing: a new event overwrites an unread one of the same
/// kind.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LatestEvents {
    contended: ItemPosition,
    expiring: ItemPosition,
    /// All other kinds share one position, so such an event can only overwrite the most recent event in this group.
    others: ItemPosition,
}

impl LatestEvents {
    fn position_of(&mut self, event: &Event) -> &mut ItemPosition {
        match event {
            Event::Contended { .. } => &mut self.contended,
            Event::Expiring { .. } => &mut self.expiring,
            _ => &mut self.others,
        }
    }
}

/// The approximate size of an unread event.
const EVENT_BYTES: usize = 256;

impl EventQueue {
    pub(in crate::service) fn new(bytes_max: usize, on_full: OnFull) -> Arc<Self> {
        Arc::new(Self {
            as_of: AtomicU64::new(0),
            events_max: bytes_max / EVENT_BYTES,
            unread: Mutex::default(),
            read_budget_used: Arc::default(),
            on_full,
        })
    }

    /// Pushes an event for the lock that `call` requested, or overwrites its previous event of the same kind if that is
    /// still unread.
    #[inline]
    pub(super) fn push_event(self: &Arc<Self>, call: u64, latest: &mut LatestEvents, item: StreamItem) {
        let StreamItem::Lock { ticket, event, .. } = &item else {
            return;
        };

        let position = latest.position_of(event);
        let mut unread = self.unread.lock();
        if let Some(stale) = unread.replaceable(*position, call, (*ticket, event)) {
            *stale = item;
        } else {
            *position = ItemPosition {
                round: unread.round,
                index: u32::try_from(unread.items.len()).unwrap_or(u32::MAX),
            };
            unread.items.push((call, item));
            unread.events += 1;
        }

        let has_become_full = unread.events > self.events_max && !unread.is_full;
        if has_become_full {
            unread.is_full = true;
        }

        let waker = unread.waker.take();
        drop(unread);
        if let Some(waker) = waker {
            waker.wake();
        }
        if has_become_full {
            (self.on_full)(self);
        }
    }

    #[inline]
    pub(in crate::service) fn push_reply(&self, call: u64, reply: StreamItem) {
        self.change(|unread| unread.items.push((call, reply)));
    }

    /// Ends the queue with an error. The client can still read the remaining items first.
    pub(in crate::service) fn stop(&self, error: ApiError) {
        self.change(|unread| unread.stop_error = Some(error));
    }

    /// Discards all later heartbeat results, because the server is about to end all of the session's locks and then its
    /// stream. The session forgets a call once it has delivered its error, so it could not list it as not renewed.
    pub(super) fn stop_heartbeats(&self) {
        self.unread.lock().are_heartbeats_stopped = true;
    }

    fn push_heartbeat(&self, result: HeartbeatResult) {
        self.change(|unread| {
            if !unread.are_heartbeats_stopped {
                unread.items.push((0, StreamItem::Heartbeat(result)));
            }
        });
    }

    /// Applies `change` to the unread items, then wakes the stream after releasing the mutex.
    fn change(&self, change: impl FnOnce(&mut UnreadItems)) {
        let waker = {
            let mut unread = self.unread.lock();
            change(&mut unread);
            unread.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Counts `size` keys, holders and waiters against the session's read budget until the reply that contains them is
    /// sent.
    pub(in crate::service) fn reserve(&self, size: usize) -> Reservation {
        self.read_budget_used.fetch_add(size, Ordering::Relaxed);
        Reservation {
            size,
            read_budget_used: Arc::clone(&self.read_budget_used),
        }
    }

    pub(in crate::service) fn read_budget_used(&self) -> usize {
        self.read_budget_used.load(Ordering::Relaxed)
    }

    /// Records the number of a message received from the client.
    pub(in crate::service) fn received(&self, number: u64) {
        self.as_of.store(number, Ordering::Release);
    }

    /// Returns the number of the latest message received from the client.
    pub(in crate::service) fn as_of(&self) -> u64 {
        self.as_of.load(Ordering::Acquire)
    }

    /// Moves all unread items into `items`, which must be empty. An error ends the stream after the items moved by the
    /// same call.
    pub(in crate::service) fn poll(
        &self,
        context: &Context<'_>,
        items: &mut Vec<(u64, StreamItem)>,
    ) -> Poll<Result<(), ApiError>> {
        let mut unread = self.unread.lock();
        if unread.items.is_empty() && unread.stop_error.is_none() && !unread.is_full {
            unread.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        std::mem::swap(&mut unread.items, items);
        unread.round = unread.round.wrapping_add(1);
        unread.events = 0;
        if unread.is_full {
            return Poll::Ready(Err(ApiError::limit(
                ErrorReason::OutboxFull,
                self.events_max * EVENT_BYTES,
            )));
        }
        match &unread.stop_error {
            Some(error) => Poll::Ready(Err(error.clone())),
            None => Poll::Ready(Ok(())),
        }
    }
}

/// Collects a heartbeat's results from several shards. Dropping the last reference sends the combined result to the
/// client.
pub(in crate::service) struct PendingHeartbeat {
    queue: Arc<EventQueue>,
    result: Mutex<HeartbeatResult>,
}

impl PendingHeartbeat {
    /// Starts a heartbeat that answers the client's latest message.
    pub(in crate::service) fn new(queue: &Arc<EventQueue>) -> Arc<Self> {
        let result = HeartbeatResult {
            as_of: queue.as_of(),
            ..HeartbeatResult::default()
        };
        Arc::new(Self {
            queue: Arc::clone(queue),
            result: Mutex::new(result),
        })
    }

    /// Records the result for one lock. `known_ttl` is the lease that the client assumes. `left` is the new lease, or
    /// `None` if the lock could not be renewed.
    pub(super) fn add_result(&self, call: u64, known_ttl: Duration, left: Option<Duration>) {
        match left {
            None => self.result.lock().not_renewed.push(call),
            Some(left) if left < known_ttl => self.result.lock().shorter.push((call, left)),
            Some(_) => {}
        }
    }
}

impl Drop for PendingHeartbeat {
    fn drop(&mut self) {
        let mut result = std::mem::take(&mut *self.result.lock());
        result.not_renewed.sort_unstable();
        result.shorter.sort_unstable();
        self.queue.push_heartbeat(result);
    }
}
