//! The sans-I/O state machine of a session. It tracks the session's locks and when each message was sent.
//!
//! It uses no clock, tasks or sockets. Its inputs are API calls, server messages ([`events`](super::events)) and the
//! current time ([`deadlines`](super::deadlines)). Its outputs are messages for the server, and the lease that each
//! caller may rely on ([`LockObserver`]).

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use foldhash::fast::FixedState;
use ticketlock_proto::v1;

use super::chain_answers::Chains;
use super::entry::{Delivery, Hold, LockEntry, LockObserver};
use super::outbox::Outbox;
use crate::Error;
use crate::lock::options::{LockOptions, OnSuspended};
use crate::platform::{Random, random_fraction};
use crate::types::refusal::RefusedReason;
use crate::types::{LostReason, OnDisconnect, Outcome};

/// How many messages' send times are remembered. A lease that is measured from an older message is ignored.
const SENT_TIMES_MAX: usize = 65_536;

/// A map from ID to lock or call. The hash seed is fixed, so that tests see a reproducible iteration order.
pub(super) type ById<T> = HashMap<u64, T, FixedState>;

/// Returns the IDs of the matching items, in creation order.
pub(super) fn ids_in_order<T>(items: &ById<T>, matches: impl Fn(&T) -> bool) -> Vec<u64> {
    let matching = items.iter().filter(|(_, item)| matches(item));
    let mut ids: Vec<u64> = matching.map(|(id, _)| *id).collect();
    ids.sort_unstable();
    ids
}

pub(super) struct SessionState<C: LockObserver> {
    /// The requested and held locks, keyed by the ID of their `lock` call.
    pub locks: ById<LockEntry<C>>,
    /// The unlock and renew calls that are awaiting a response, keyed by call ID.
    pub pending_calls: ById<PendingCall<C>>,
    pub outbox: Outbox,
    pub chains: Chains,
    /// The next message must contain a heartbeat.
    pub is_heartbeat_due: bool,
    /// The server has sent a turn notice, so the client should reply with a message, even an empty one.
    pub is_turn_reply_due: bool,
    /// When the client started waiting for a response: the time of the first heartbeat since the server's last message.
    pub unanswered_since: Option<Duration>,
    /// The `Hello` for the first message of a new stream. `None` once it has been sent.
    pub hello: Option<v1::Hello>,
    /// The number of the last message that was sent on this stream.
    pub last_sent: u64,
    /// The number of the last message that was received on this stream.
    pub last_received: u64,
    /// The send times of this stream's messages, on the client's clock. The first entry belongs to message
    /// `first_sent`.
    sent_times: VecDeque<Duration>,
    first_sent: u64,
    /// The callers to wake once the session's mutex is released.
    pub answered_callers: Vec<Waker>,
    /// The number of callers that were woken by a grant or the result of an unlock since the last message was sent.
    pub answers_since_sent: usize,
    /// The unlocks and lock requests to retry, as (due time, call ID).
    pub retries: BTreeSet<(Duration, u64)>,
    /// The scheduled `renew` calls, as (due time, lock ID).
    renewals: BTreeSet<(Duration, u64)>,
    /// The time of the next heartbeat. `None` before the first `tick`.
    pub next_heartbeat: Option<Duration>,
    /// A lower bound on the deadlines of all leases, margins and retries after a failed commit. The client checks all
    /// deadlines at this time, without waiting for the next heartbeat, and then recomputes it.
    pub next_expiry: Option<Duration>,
    /// When this process was last known to be running. Used to detect stalls.
    pub last_awake: Option<Duration>,
    /// The number of the current stream. Earlier streams must stop sending messages.
    pub stream_number: u64,
    /// The server has sent `Welcome` on this stream.
    pub is_welcomed: bool,
    /// The server's store ID. Empty before the first response.
    pub store_id: Vec<u8>,
    /// The lease that a grant after a wait guarantees until the client acknowledges it (`Welcome.ack_timeout`).
    pub ack_timeout: Duration,
    /// The maximum time between two heartbeats.
    pub heartbeat_interval: Duration,
    /// The tracking handles of finished unlocks. `Session::update` drops them after releasing the session's mutex.
    pub finished_unlocks: Vec<C::Unlock>,
    /// New lock requests are rejected.
    pub rejects_locks: bool,
    /// The session ends as soon as it has no locks.
    pub ends_when_idle: bool,
    /// The session uses plain streams: it has a single lock, with its own `Lock` stream. A grant on that stream does
    /// not guarantee a lease, and the lease is renewed by `renew` calls.
    pub is_plain: bool,
    /// The time by which the session task will call `tick`, as far as it has been told.
    pub announced_deadline: Duration,
    /// The session task must close the stream and open a new one.
    pub has_to_reconnect: bool,
    last_id: u64,
    random: Arc<dyn Random>,
}

pub(super) enum PendingCall<C: LockObserver> {
    Unlock(PendingUnlock<C>),
    /// A renewal of the lock with this ID, which also acknowledges its grant.
    Renew(u64),
}

pub(super) struct PendingUnlock<C: LockObserver> {
    pub lock_id: u64,
    pub outcome: Outcome,
    /// Keeps `Client::flush` waiting until it is dropped. `None` if no caller waits for this unlock.
    pub unfinished: Option<C::Unlock>,
    /// The time of the first attempt, on the client's clock.
    pub started: Duration,
    /// The unlock has timed out: the caller has received an error, and the unlock continues in the background.
    pub is_overdue: bool,
}

impl<C: LockObserver> SessionState<C> {
    pub(super) fn new(random: Arc<dyn Random>, is_plain: bool) -> Self {
        Self {
            locks: ById::default(),
            pending_calls: ById::default(),
            outbox: Outbox::default(),
            chains: Chains::default(),
            is_heartbeat_due: false,
            is_turn_reply_due: false,
            unanswered_since: None,
            hello: None,
            last_sent: 0,
            last_received: 0,
            sent_times: VecDeque::new(),
            first_sent: 0,
            answered_callers: Vec::new(),
            answers_since_sent: 0,
            retries: BTreeSet::new(),
            renewals: BTreeSet::new(),
            next_heartbeat: None,
            next_expiry: None,
            last_awake: None,
            stream_number: 0,
            is_welcomed: false,
            store_id: Vec::new(),
            ack_timeout: Duration::ZERO,
            heartbeat_interval: Duration::ZERO,
            finished_unlocks: Vec::new(),
            rejects_locks: false,
            ends_when_idle: is_plain,
            is_plain,
            announced_deadline: Duration::ZERO,
            has_to_reconnect: false,
            last_id: 0,
            random,
        }
    }

    /// Adds a lock request and returns its ID. If the request is rejected, drops `observer` and returns `None`.
    pub(super) fn request(&mut self, options: Arc<LockOptions>, observer: C) -> Option<u64> {
        if self.rejects_locks {
            return None;
        }
        let mut entry = LockEntry::new(options, observer, self.is_plain);
        if self.reenters_given_up_lock(&entry) {
            entry.report_error(Error::Lost(LostReason::Unconfirmed));
            return None;
        }

        let id = self.next_id();
        self.locks.insert(id, entry);
        self.send_lock_request(id);
        Some(id)
    }

    /// Releases a held lock or cancels a waiting request. Returns false if it has already ended or is being unlocked.
    pub(super) fn unlock(&mut self, id: u64, outcome: Outcome, unfinished: C::Unlock, now: Duration) -> bool {
        // From here on, the entry can outlive its caller's handle, so it must not be the last owner of a callback such
        // as `on_queued`. A callback can own a guard, and dropping a guard under the session's mutex would deadlock.
        if let Some(entry) = self.locks.get_mut(&id) {
            entry.options.remove_callbacks();
        }

        let Some(entry) = self.locks.get_mut(&id).filter(|entry| !entry.is_unlocking()) else {
            self.finish_with_cancellation(id, unfinished);
            return false;
        };
        if entry.is_given_up() {
            self.abandon(id, now);
            self.finished_unlocks.push(unfinished);
            return false;
        }
        if entry.delivery.is_backing_off() && !entry.delivery.was_sent() {
            // The overloaded server does not know this request, so do not add to its load with an unlock.
            self.locks.remove(&id);
            self.finished_unlocks.push(unfinished);
            return false;
        }
        entry.begin_unlock();
        self.start_unlock(PendingUnlock {
            lock_id: id,
            outcome,
            unfinished: Some(unfinished),
            started: now,
            is_overdue: false,
        });
        true
    }

    /// Unlocks all locks and rejects new requests. Locks of the callback API are left alone, because they are released
    /// when their callback exits.
    pub(super) fn unlock_all(&mut self, unfinished: impl Fn() -> C::Unlock, now: Duration) {
        self.rejects_locks = true;
        for id in ids_in_order(&self.locks, |entry| {
            // A chained request that is being cancelled is already unlocking, but its caller still needs an answer.
            let has_caller = !entry.is_unlocking() || entry.is_unanswered();
            has_caller && !entry.options.is_released_by_work && !entry.is_given_up()
        }) {
            if let Some(entry) = self.locks.get_mut(&id) {
                entry.mark_lost(LostReason::Closed);
                entry.report_error(Error::Closed);
                if !entry.is_executing {
                    self.unlock(id, Outcome::default(), unfinished(), now);
                }
            }
        }
    }

    /// Stops tracking a held lock without unlocking it, so that the server keeps it until its lease expires. Returns
    /// false if the lock has already ended or is being unlocked.
    pub(super) fn detach(&mut self, id: u64) -> bool {
        let Some(entry) = self.locks.get(&id) else { return false };
        if entry.is_unlocking() || entry.status.lost_reason.is_some() {
            return false;
        }
        self.locks.remove(&id);
        true
    }

    /// Returns a random number from 0 to 1.
    pub(super) fn random_fraction(&self) -> f64 {
        random_fraction(&*self.random)
    }

    /// Schedules the next `renew` call for a lock, replacing any that is already scheduled.
    pub(super) fn schedule_renewal(&mut self, id: u64, at: Duration) {
        self.cancel_renewal(id);
        let Some(hold) = self.hold_mut(id) else { return };
        hold.next_renewal = Some(at);
        self.renewals.insert((at, id));
    }

    pub(super) fn cancel_renewal(&mut self, id: u64) {
        if let Some(at) = self.hold_mut(id).and_then(|hold| hold.next_renewal.take()) {
            self.renewals.remove(&(at, id));
        }
    }

    fn hold_mut(&mut self, id: u64) -> Option<&mut Hold> {
        self.locks.get_mut(&id)?.hold_mut()
    }

    /// Returns the due time and lock ID of the next scheduled `renew` call.
    pub(super) fn next_renewal(&self) -> Option<(Duration, u64)> {
        self.renewals.first().copied()
    }

    /// Removes the next scheduled `renew` call if it is due, and returns the id of its lock.
    pub(super) fn pop_due_renewal(&mut self, now: Duration) -> Option<u64> {
        let (at, id) = self.next_renewal()?;
        if at > now {
            return None;
        }
        self.renewals.remove(&(at, id));
        if let Some(hold) = self.hold_mut(id) {
            hold.next_renewal = None;
        }
        Some(id)
    }

    /// Returns true if the session can shut down: it has no locks or pending calls, and will get no new locks.
    pub(super) fn is_finished(&self) -> bool {
        self.ends_when_idle && self.locks.is_empty() && self.pending_calls.is_empty()
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns true if there is a message to send.
    pub(super) fn has_to_send(&self) -> bool {
        // A closing client does not answer, because a final grant would block the key if the process exits.
        let answers_notice = self.is_turn_reply_due && !self.rejects_locks;
        let has_content = self.is_heartbeat_due || answers_notice || !self.outbox.is_empty();
        self.hello.is_some() || (self.is_welcomed && has_content)
    }

    /// Returns true if only one caller is expected to add a call to the next message, so that delaying the message
    /// would not batch more calls.
    pub(super) fn is_single_caller_running(&self) -> bool {
        self.is_plain || self.answers_since_sent == 1
    }

    /// Sends or resends a lock request. A held lock may only attach to its existing ticket. The same goes for a
    /// `newest` request that has had a ticket, because a new ticket would make it the newest request again.
    pub(super) fn send_lock_request(&mut self, id: u64) {
        if !self.is_welcomed {
            // `on_welcome` will send all requests.
            return;
        }
        let Some(entry) = self.locks.get_mut(&id) else { return };
        if entry.delivery.is_backing_off() || entry.is_given_up() {
            return;
        }
        if entry.delivery == Delivery::Unsent {
            entry.delivery = Delivery::Sent;
        }
        let must_exist = entry.is_held() || (entry.has_had_ticket() && entry.options.depends_on_arrival());
        let mode = if must_exist {
            v1::AttachMode::Only
        } else {
            v1::AttachMode::OrCreate
        };
        self.outbox.lock(id, &entry.options, mode, None);
    }

    /// Sends a `renew` call for a lock, which also acknowledges its grant.
    pub(super) fn send_renewal(&mut self, lock_id: u64) {
        let Some(entry) = self.locks.get(&lock_id).filter(|entry| !entry.is_given_up()) else {
            return;
        };
        let Some(hold) = entry.hold() else { return };
        self.last_id += 1;
        let id = self.last_id;
        self.outbox.renew(id, &entry.options.key, hold.token);
        self.pending_calls.insert(id, PendingCall::Renew(lock_id));
    }

    /// Records that a message is sent at `now`, and returns its number.
    pub(super) fn record_sent_message(&mut self, now: Duration) -> u64 {
        self.last_sent += 1;
        self.is_turn_reply_due = false;
        self.answers_since_sent = 0;
        self.sent_times.push_back(now);
        if self.sent_times.len() > SENT_TIMES_MAX {
            self.sent_times.pop_front();
            self.first_sent += 1;
        }
        self.last_sent
    }

    /// Returns when the message with this number was sent on the current stream.
    pub(super) fn sent_at(&self, number: u64) -> Option<Duration> {
        let index = number.checked_sub(self.first_sent)?;
        self.sent_times.get(usize::try_from(index).ok()?).copied()
    }

    /// Starts a new stream, and returns its number.
    pub(super) fn begin_stream(&mut self, hello: v1::Hello) -> u64 {
        self.stream_number += 1;
        self.is_welcomed = false;
        self.hello = Some(hello);
        self.last_sent = 0;
        self.last_received = 0;
        self.unanswered_since = None;
        self.sent_times.clear();
        self.first_sent = 1;
        self.outbox.clear();
        // Keep only the retries of requests that are backing off. All other calls are resent once the new stream is
        // open.
        self.retries
            .retain(|(_, id)| self.locks.get(id).is_some_and(|entry| entry.delivery.is_backing_off()));
        self.is_heartbeat_due = false;
        self.stream_number
    }

    /// Handles the loss of the stream. Locks with `OnDisconnect::Release` can no longer be assumed to be held. Returns
    /// the `on_suspended` callbacks of the waiting requests.
    #[must_use]
    pub(super) fn on_stream_lost(&mut self, now: Duration) -> Vec<OnSuspended> {
        self.is_welcomed = false;
        self.stream_number += 1;
        self.settle_open_chains(now);

        for (id, pending) in std::mem::take(&mut self.pending_calls) {
            match pending {
                PendingCall::Unlock(_) => {
                    self.pending_calls.insert(id, pending);
                }
                // Reschedule the renewal, so that the lease is still renewed if the server rejects the next stream.
                PendingCall::Renew(lock_id) if self.is_plain => self.schedule_renewal(lock_id, Duration::ZERO),
                PendingCall::Renew(_) => {}
            }
        }

        let mut callbacks = Vec::new();
        for entry in self.locks.values_mut() {
            if let Some(hold) = entry.hold_mut() {
                hold.granted_as_of = None;
            }
            let is_waiting = !entry.is_held();
            if is_waiting
                && !entry.is_unlocking()
                && !entry.status.is_disconnected
                && let Some(callback) = &entry.options.on_suspended
            {
                callbacks.push(Arc::clone(callback));
            }

            let lacks_required_stream = !is_waiting && entry.options.on_disconnect == Some(OnDisconnect::Release);
            entry.update_status(|status| {
                status.is_disconnected = true;
                status.was_disconnected |= is_waiting;
                status.lacks_required_stream |= lacks_required_stream;
            });
        }
        callbacks
    }

    /// Records the server's store ID. Returns true if it replaces a different one.
    pub(super) fn replace_store_id(&mut self, store_id: Vec<u8>) -> bool {
        let before = std::mem::replace(&mut self.store_id, store_id);
        !before.is_empty() && before != self.store_id
    }

    /// Reports the loss of a lock to its caller. Removes the lock, unless an unlock is in progress.
    pub(super) fn report_loss(&mut self, id: u64, reason: LostReason) {
        let Some(entry) = self.locks.get_mut(&id) else { return };
        let refused = match reason {
            // A final grant is never withdrawn. If the client reads it too late, the server reports `Expired` instead.
            LostReason::NotAcked | LostReason::Expired => RefusedReason::NotAcked,
            LostReason::Revoked { .. } => RefusedReason::Revoked,
            _ => RefusedReason::Disconnected,
        };
        entry.mark_lost(reason);
        entry.report_error(Error::NotAcquired {
            reason: refused,
            obstacle: None,
        });
        if !entry.is_unlocking() {
            self.locks.remove(&id);
        }
    }

    /// Reports to the caller that a request has failed. Removes the request, unless an unlock is in progress.
    pub(super) fn report_refusal(&mut self, id: u64, error: Error) {
        let Some(entry) = self.locks.get_mut(&id) else { return };
        entry.report_error(error);
        if !entry.is_unlocking() {
            self.locks.remove(&id);
        }
    }
}
