//! A lock stream's subscription to its ticket's events, with the data needed to reattach the stream after a recovery.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{Command, LockRequest, Reattach};
use ticketlock_core::options::LockOptions;
use ticketlock_core::output::Event;
use ticketlock_core::types::{DetachCause, EventOptions, LockSpec, OnDisconnect, Stream, TicketId, Token};

use super::event_queue::{EventQueue, LatestEvents, StreamItem};
use crate::service::context::latest_requests::LatestRequestGuard;
use crate::status::ApiError;

pub(super) struct Subscriber {
    stream: Stream,
    pub(super) spec: Arc<LockSpec>,
    events: EventOptions,
    options: LockOptions,
    queue: Arc<EventQueue>,
    /// The ID of the client call that requested the lock. Every item that this subscriber pushes is tagged with it.
    call: u64,
    latest: LatestEvents,
    /// The stream's ticket, or `None` until the state machine assigns one. Stays `None` if the request has already
    /// ended, in which case the stream receives one last event.
    pub(super) ticket: Option<TicketId>,
    /// The number of the client's latest message at the time the first of the `unsent_grants` was decided.
    granted_as_of: u64,
    /// The number of grants counted by `record_grant` whose steps have not been released yet.
    unsent_grants: u32,
    /// True once an event has been sent to the client, which implies that the request is committed.
    is_committed: bool,
    /// Set if the client was told that it holds the lock.
    hold: Option<SentHold>,
    /// Set if the stream has ended but the detach is not committed yet. Recovery must retry the detach.
    pub(super) detached: Option<DetachCause>,
    /// Set if the request has `detect_deadlock`. Keeps the request registered for deadlock checks.
    pub(super) latest_request: Option<LatestRequestGuard>,
}

/// The token and the lease that were sent to a client.
#[derive(Clone, Copy)]
pub(super) struct SentHold {
    pub(super) token: Token,
    pub(super) ttl: Duration,
}

impl Subscriber {
    #[inline]
    pub(super) fn new(stream: Stream, request: &LockRequest, queue: &Arc<EventQueue>, call: u64) -> Self {
        Self {
            stream,
            spec: Arc::clone(&request.spec),
            events: request.events,
            options: request.options.clone(),
            queue: Arc::clone(queue),
            call,
            latest: LatestEvents::default(),
            ticket: None,
            granted_as_of: 0,
            unsent_grants: 0,
            is_committed: false,
            hold: None,
            detached: None,
            latest_request: None,
        }
    }

    /// Sends an event to the client. Returns true if it is the last one of the stream.
    #[inline]
    pub(super) fn send(&mut self, shard: u32, ticket: TicketId, event: Event) -> bool {
        self.is_committed = true;
        let mut as_of = None;
        match &event {
            Event::Granted(granted) => {
                self.hold = Some(SentHold {
                    token: granted.token,
                    ttl: granted.ttl,
                });
                if self.unsent_grants > 0 {
                    self.unsent_grants -= 1;
                    as_of = Some(self.granted_as_of);
                }
                // The stream has ended, so the claim's expiry is already fixed and this grant must not promise a lease.
                // An `as_of` of 0 matches no client message.
                if self.detached.is_some() {
                    as_of = Some(0);
                }
            }
            Event::Queued(_) => self.hold = None,
            _ => {}
        }
        let is_last = is_last(&event);
        let item = StreamItem::Lock {
            shard,
            mode: self.spec.mode,
            ticket,
            event,
            as_of: as_of.unwrap_or_else(|| self.queue.as_of()),
        };
        self.queue.push_event(self.call, &mut self.latest, item);
        is_last
    }

    /// Records the number of the client's latest message at the time a grant is decided. A failover may happen before
    /// the grant is sent, so the client must not measure its lease from a later message (T2).
    pub(super) fn record_grant(&mut self) {
        if self.unsent_grants == 0 {
            self.granted_as_of = self.queue.as_of();
        }
        self.unsent_grants += 1;
    }

    pub(super) fn send_turn_notice(&self) {
        self.queue.push_reply(self.call, StreamItem::TurnNotice);
    }

    pub(super) fn fail(&self, error: ApiError) {
        self.queue.push_reply(self.call, StreamItem::Ended(error));
    }

    /// See [`EventQueue::stop_heartbeats`].
    pub(super) fn stop_heartbeats(&self) {
        self.queue.stop_heartbeats();
    }

    pub(super) fn belongs_to(&self, queue: &Arc<EventQueue>) -> bool {
        Arc::ptr_eq(&self.queue, queue)
    }

    /// Returns true if [`record_grant`](Self::record_grant) was called for a grant that has not been sent yet.
    pub(super) fn has_unsent_grant(&self) -> bool {
        self.unsent_grants > 0
    }

    pub(super) fn is_holding(&self) -> bool {
        self.hold.is_some()
    }

    /// Returns the hold and its request if a heartbeat may renew it.
    pub(super) fn renewable(&self) -> Option<(SentHold, &LockSpec)> {
        let hold = self.hold?;
        // With the `LEASE` policy, only explicit renewals extend the lease.
        if self.spec.on_disconnect == OnDisconnect::Lease {
            return None;
        }
        Some((hold, &self.spec))
    }

    /// Called when the shard fails. Abandons the lock request if it is not known to be committed; its client gets an
    /// error from the failed step. Returns true if the subscriber can be removed:
    ///
    /// - A request with a request ID can be retried, and the retry finds the ticket if the store has it. Remove the
    ///   subscriber.
    /// - Without a request ID, the ticket has to be cleaned up. Keep the subscriber, so that recovery detaches it.
    pub(super) fn abandon_uncommitted(&mut self) -> bool {
        self.unsent_grants = 0;
        if self.is_committed || self.detached.is_some() {
            return false;
        }
        self.detached = Some(DetachCause::Closed);
        self.spec.request_id.is_some()
    }

    /// Returns the command that reattaches the stream to its ticket after a recovery.
    pub(super) fn reattach(&self, ticket: TicketId) -> Command {
        Command::Reattach(Reattach {
            ticket,
            request_id: self.spec.request_id,
            stream: self.stream,
            events: self.events,
            options: self.options.clone(),
        })
    }

    /// Returns the command that tells the state machine that the stream has ended.
    pub(super) fn detach(&self, ticket: TicketId, cause: DetachCause) -> Command {
        Command::Detach {
            key: Arc::clone(&self.spec.key),
            ticket,
            stream: self.stream.id,
            cause,
        }
    }
}

/// Returns true if `event` is terminal, meaning that no more events follow for this lock request.
pub(in crate::service) fn is_last(event: &Event) -> bool {
    matches!(
        event,
        Event::Lost { .. } | Event::Refused(_) | Event::Unlocked | Event::Superseded
    )
}
