//! The subscription of a lock stream to the events of its ticket, with the data that is needed to attach the stream
//! again after a recovery.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{Command, LockRequest, Reattach};
use ticketlock_core::options::{RequestOptions, WithOptions};
use ticketlock_core::output::Event;
use ticketlock_core::types::{DetachCause, EventOptions, LockSpec, OnDisconnect, Stream, TicketId, Token};

use super::event_queue::{EventQueue, LatestEvents, StreamItem, TicketEvent};
use crate::service::context::latest_requests::LatestRequestGuard;
use crate::status::ApiError;

pub(super) struct Subscriber {
    stream: Stream,
    pub(super) spec: Arc<LockSpec>,
    events: EventOptions,
    options: RequestOptions,
    queue: Arc<EventQueue>,
    /// The call of the client that requested the lock. All items in the queue have this number.
    pub(super) call: u64,
    latest: LatestEvents,
    /// The ticket of the stream, or `None` until the rules have assigned one. It stays `None` if the request has ended
    /// already, and the stream then receives one last event.
    pub(super) ticket: Option<TicketId>,
    /// The client's latest message before the first of the `unsent_grants` was decided.
    granted_as_of: u64,
    /// The number of recorded grants whose steps are not released yet.
    unsent_grants: u32,
    /// An event was sent to the client, so the request is committed.
    is_confirmed: bool,
    /// Set if the client was told that it holds the lock.
    hold: Option<SentHold>,
    /// The stream has ended, but the detach is not committed yet. Recovery must repeat it.
    pub(super) detached: Option<DetachCause>,
    /// Set if the client wants deadlocks to be detected.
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
    pub(super) fn new(stream: Stream, request: &WithOptions<LockRequest>, queue: &Arc<EventQueue>, call: u64) -> Self {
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
            is_confirmed: false,
            hold: None,
            detached: None,
            latest_request: None,
        }
    }

    /// Sends an event to the client. Returns true if it is the last one of the stream.
    #[inline]
    pub(super) fn send(&mut self, shard: u32, update: TicketEvent) -> bool {
        self.is_confirmed = true;
        let mut as_of = None;
        match &update.event {
            Event::Granted(granted) => {
                self.hold = Some(SentHold {
                    token: granted.token,
                    ttl: granted.ttl,
                });
                if self.unsent_grants > 0 {
                    self.unsent_grants -= 1;
                    as_of = Some(self.granted_as_of);
                }
                // The end of a detached claim is already fixed, so this promises no lease. No message has the number 0.
                if self.detached.is_some() {
                    as_of = Some(0);
                }
            }
            Event::Queued(_) => self.hold = None,
            _ => {}
        }
        let is_last = is_last(&update.event);
        let item = StreamItem::Lock {
            shard,
            mode: self.spec.mode,
            update,
            as_of: as_of.unwrap_or_else(|| self.queue.as_of()),
        };
        self.queue.push_event(self.call, &mut self.latest, item);
        is_last
    }

    /// Records the client's latest message when a grant is decided. Another server may take over before the grant is
    /// sent, so the client must not count its lease from a later message (T2).
    pub(super) fn record_grant(&mut self) {
        if self.unsent_grants == 0 {
            self.granted_as_of = self.queue.as_of();
        }
        self.unsent_grants += 1;
    }

    pub(super) fn send_turn_notice(&self) {
        self.queue.push_reply(self.call, StreamItem::TurnNotice);
    }

    /// Ends the stream with an error.
    pub(super) fn fail(&self, error: ApiError) {
        self.queue.push_reply(self.call, StreamItem::Ended(error));
    }

    pub(super) fn belongs_to(&self, queue: &Arc<EventQueue>) -> bool {
        Arc::ptr_eq(&self.queue, queue)
    }

    /// Returns true if [`record_grant`](Self::record_grant) was called for a grant that is not sent yet.
    pub(super) fn has_unsent_grant(&self) -> bool {
        self.unsent_grants > 0
    }

    pub(super) fn is_holding(&self) -> bool {
        self.hold.is_some()
    }

    /// Returns the hold and its request if a heartbeat may renew it.
    pub(super) fn renewable(&self) -> Option<(SentHold, &LockSpec)> {
        let hold = self.hold?;
        // With the policy LEASE, only explicit renewals extend the lease.
        if self.spec.on_disconnect == OnDisconnect::Lease {
            return None;
        }
        Some((hold, &self.spec))
    }

    /// Call this if a commit has failed. If the lock request was part of this commit, the client receives an error.
    /// Returns true if the subscriber can be removed:
    ///
    /// - A request with an id can be repeated, and then finds its ticket if the store has it.
    /// - The ticket of a request without an id must be removed. So the subscriber stays, and recovery detaches it.
    pub(super) fn abandon_unconfirmed(&mut self) -> bool {
        self.unsent_grants = 0;
        if self.is_confirmed || self.detached.is_some() {
            return false;
        }
        self.detached = Some(DetachCause::Closed);
        self.spec.request_id.is_some()
    }

    /// The command that attaches the stream to its ticket after a recovery.
    pub(super) fn reattach(&self, ticket: TicketId) -> WithOptions<Command> {
        let mut command = WithOptions::from(Command::Reattach(Reattach {
            ticket,
            request_id: self.spec.request_id,
            stream: self.stream,
            events: self.events,
        }));
        command.options = self.options.clone();
        command
    }

    /// The command that tells the rules that the stream has ended.
    pub(super) fn detach(&self, ticket: TicketId, cause: DetachCause) -> WithOptions<Command> {
        WithOptions::from(Command::Detach {
            key: Arc::clone(&self.spec.key),
            ticket,
            stream: self.stream.id,
            cause,
        })
    }
}

/// Returns true if no further events of the lock follow.
pub(in crate::service) fn is_last(event: &Event) -> bool {
    matches!(
        event,
        Event::Lost { .. } | Event::Refused { .. } | Event::Unlocked | Event::Superseded
    )
}
