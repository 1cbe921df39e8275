//! Sends the requests for several keys in one message. The server only executes a *member* of such a *chain* if it has
//! granted the previous one at once, and *leaves out* the others.
//!
//! Invariant: a member never waits for its key while the server holds, or may still grant, a later one.
//!
//! A request that is sent again could break that rule. So the members get no events until the chain is *settled*, which
//! is at the latest when its stream ends. Each member then becomes an ordinary request, or is *given back*: it ends
//! with [`RefusedReason::Cancelled`] as soon as a server has confirmed that it has no ticket.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_proto::v1;

use super::chain_answers::Member;
use super::entry::{Answer, Delivery, LockEntry, LockObserver, Phase};
use super::events::QueuedCallback;
use super::state::SessionState;
use crate::Error;
use crate::lock::options::LockOptions;
use crate::types::OnDisconnect;
use crate::types::refusal::RefusedReason;

impl<C: LockObserver> SessionState<C> {
    pub(super) fn can_send_chain(&self) -> bool {
        self.is_welcomed && self.chains.is_supported && !self.rejects_locks
    }

    /// Takes as many requests as fit into the next message, and sends them as a chain. Returns their ids.
    pub(super) fn request_chain(&mut self, requests: impl Iterator<Item = (Arc<LockOptions>, C)>) -> Vec<u64> {
        if !self.can_send_chain() {
            return Vec::new();
        }

        let mut ids = Vec::new();
        for (options, observer) in requests {
            let id = self.next_id();
            let previous = ids.last().copied();
            self.outbox.lock(id, &options, v1::AttachMode::OrCreate, previous);

            let mut entry = LockEntry::new(options, observer, self.is_plain);
            entry.delivery = Delivery::Sent;
            self.locks.insert(id, entry);
            ids.push(id);
            if self.outbox.needs_new_message() {
                break;
            }
        }
        self.chains.open(&ids);
        ids
    }

    /// Call this if the server has ended the stream because a message was too large. Returns true if a chain can be the
    /// cause. Its call then goes on key by key, and later chains are shorter.
    pub(super) fn shorten_chains(&mut self) -> bool {
        let has_chain = self.chains.has_open();
        if has_chain {
            self.outbox.shrink_messages();
        }
        has_chain
    }

    /// Settles all chains after the loss of their stream.
    pub(super) fn settle_open_chains(&mut self, now: Duration) {
        while let Some(members) = self.chains.pop_open() {
            // There is no position to report, because a member only stays in its queue if all members have an answer.
            self.settle(members, now, &mut Vec::new());
        }
    }

    /// Keeps the usable grants at the start of a chain. The next member goes on alone if all later ones were left out.
    /// Otherwise, it is given back with them.
    pub(super) fn settle(&mut self, members: Vec<Member>, now: Duration, callbacks: &mut Vec<QueuedCallback>) {
        let last_executed = members.iter().rposition(|member| !member.is_left_out());
        let mut is_regular = true;

        for (position, mut member) in members.into_iter().enumerate() {
            if !member.is_left_out() {
                let can_go_alone = Some(position) == last_executed && member.has_regular_answer();
                is_regular = is_regular && (can_go_alone || self.accept_grant(&mut member, now, callbacks));
                if !is_regular {
                    self.give_back(member.id, now);
                    continue;
                }
            }
            for event in member.events {
                self.dispatch(event, now, callbacks);
            }
        }
    }

    /// Passes on the answer of a member if that is a grant. Returns true if its caller has received the lock.
    fn accept_grant(&mut self, member: &mut Member, now: Duration, callbacks: &mut Vec<QueuedCallback>) -> bool {
        let Some(entry) = self.locks.get(&member.id) else {
            return false;
        };
        let has_ended_with_stream = !self.is_welcomed && entry.options.on_disconnect == Some(OnDisconnect::Release);
        if !member.is_granted() || has_ended_with_stream {
            return false;
        }
        self.dispatch(member.events.remove(0), now, callbacks);
        self.locks.get(&member.id).is_some_and(LockEntry::is_in_use)
    }

    /// Cancels a member by its request id, unless its caller has done that.
    fn give_back(&mut self, id: u64, now: Duration) {
        let Some(entry) = self.locks.get_mut(&id) else { return };
        if !entry.is_unlocking() {
            // Forget a grant that came too late, so that no heartbeat passes it to the caller.
            entry.phase = Phase::Requested;
            entry.answer = Answer::Awaited;
            self.abandon(id, now);
        }
        self.chains.given_back.insert(id);
    }

    /// Returns true if this error of an unlock shows that the server would not grant the member `id`, either.
    pub(super) fn confirms_cancellation(&self, id: u64, error: &Error) -> bool {
        self.chains.keeps_back(id) && matches!(error.reason(), "WRONG_PARTITION" | "PERMISSION_DENIED" | "INVALID_KEY")
    }

    /// Ends a member that was given back. If its cancellation has failed, the caller must not go on.
    pub(super) fn finish_giving_back(&mut self, id: u64, failure: Option<Error>) {
        let error = match failure {
            Some(error) if !self.confirms_cancellation(id, &error) => error,
            _ => Error::NotAcquired {
                reason: RefusedReason::Cancelled,
                obstacle: None,
            },
        };
        self.chains.given_back.remove(&id);
        if let Some(mut entry) = self.locks.remove(&id) {
            entry.report_error(error);
        }
    }
}
