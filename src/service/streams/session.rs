//! Tracks a session: the lock requests that one client multiplexes over a single stream.
//!
//! When the stream closes, the session reports the disconnect to the shards. Each request's `on_disconnect` policy then
//! determines how long it survives.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::{Context, Poll};

use ticketlock_core::Shard;
use ticketlock_core::command::{Command, LockRequest, Renew, Reply, Unlock};
use ticketlock_core::output::Event;
use ticketlock_core::types::{Stream, StreamId, StreamKind};
use tokio::sync::OwnedSemaphorePermit;

use super::{DetachProbe, Sessions};
use crate::service::shard::{
    AfterCommit, DETACHES_AT_ONCE, EventQueue, ListQuery, LockAddress, PendingHeartbeat, Priority, StreamItem, is_last,
    list,
};
use crate::status::ApiError;
use crate::store::shrink_if_sparse;

/// The locks that a client holds or waits for over one stream.
pub struct Session {
    sessions: Arc<Sessions>,
    id: u64,
    queue: Arc<EventQueue>,
    /// The session's lock requests, by call ID.
    locks: HashMap<u64, SessionLock, foldhash::fast::FixedState>,
    /// The key and call ID of each lock, including some that have ended. Built on demand, and discarded by a new lock.
    calls_by_key: Option<BTreeSet<(Arc<str>, u64)>>,
    /// See [`holding`](Self::holding).
    holding: usize,
    /// The number of lock, unlock and renew calls that have not received a reply or event yet.
    unanswered: usize,
    /// True if the client has requested a heartbeat that has not started yet. Multiple requests are coalesced into one
    /// heartbeat.
    is_heartbeat_due: bool,
    heartbeat: Option<HeartbeatInProgress>,
    probe: DetachProbe,
}

/// Bound: keys, holders and waiters in a session's unsent read replies.
const READ_BUDGET: usize = 1_000;
/// Bound: a session's calls that are waiting to be committed. Allowing more would slow down other clients' commits.
const UNANSWERED_MAX: usize = 256;
/// Replaces `UNANSWERED_MAX` while a session that holds locks is catching up on a backlog of client messages.
const CATCHING_UP_MAX: usize = 8_192;

struct HeartbeatInProgress {
    /// The locks that still have to be renewed, with their call IDs, sorted by shard.
    remaining: Vec<(LockAddress, u64)>,
    result: Arc<PendingHeartbeat>,
}

struct SessionLock {
    key: Arc<str>,
    address: LockAddress,
    is_holding: bool,
    /// True once the client has read an event for this lock.
    is_answered: bool,
    /// The number of the client message that contained the call, if the call created a ticket that was granted
    /// immediately.
    granted_in: Option<NonZeroU64>,
}

impl Session {
    pub(in crate::service) fn open(sessions: &Arc<Sessions>, probe: DetachProbe) -> Self {
        let context = &sessions.shards.context;
        let shards = Arc::clone(&sessions.shards);
        // Detaches all of the client's locks if its event queue overflows. The callback runs with a shard's mutex held,
        // so it has to spawn a task.
        let on_full = move |queue: &Arc<EventQueue>| {
            let all = Arc::clone(&shards);
            let queue = Arc::clone(queue);
            shards.context.spawn(async move {
                for shard in all.iter() {
                    shard.detach_client(&queue).await;
                }
            });
        };
        let queue = EventQueue::new(context.limits.load().outbox_bytes_max, Arc::new(on_full));

        let id = context.next_id();
        sessions.open.insert(id, Arc::clone(&queue));
        Self {
            sessions: Arc::clone(sessions),
            id,
            queue,
            locks: HashMap::with_hasher(sessions.hasher.clone()),
            holding: 0,
            calls_by_key: None,
            unanswered: 0,
            is_heartbeat_due: false,
            heartbeat: None,
            probe,
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Records the number of a received client message. Subsequent calls belong to that message.
    pub fn received(&self, number: u64) {
        self.sessions.shards.context.note_client();
        self.queue.received(number);
    }

    /// The number of locks held, according to the events that the client has read. A grant that a chained request
    /// depends on counts immediately.
    #[must_use]
    pub fn holding(&self) -> usize {
        self.holding
    }

    /// The number of locks that are requested but not held.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.locks.len() - self.holding
    }

    /// Returns true if too many calls are waiting to be committed to execute another one. The limit is higher if the
    /// session holds locks and has a backlog of unread client messages (`is_behind`). Otherwise, its heartbeats would
    /// be stuck behind all the lock requests in that backlog.
    pub(crate) fn is_full_of_calls(&self, is_behind: bool) -> bool {
        let limit = if is_behind && self.holding > 0 {
            CATCHING_UP_MAX
        } else {
            UNANSWERED_MAX
        };
        self.unanswered >= limit
    }

    /// Returns true if the unsent replies to earlier reads leave no room for another read.
    pub fn is_full_of_reads(&self) -> bool {
        self.queue.read_budget_used() >= READ_BUDGET
    }

    /// True if `call` is the ID of a lock request that has not ended yet.
    #[must_use]
    pub fn has_lock(&self, call: u64) -> bool {
        self.locks.contains_key(&call)
    }

    /// True if a lock request for `key` has not ended yet. The first call after a new request indexes all locks.
    pub(crate) fn has_lock_on(&mut self, key: &Arc<str>) -> bool {
        let calls = self.calls_by_key.get_or_insert_with(|| {
            let locks = self.locks.iter();
            locks.map(|(call, lock)| (Arc::clone(&lock.key), *call)).collect()
        });
        let mut of_key = calls.range((Arc::clone(key), 0)..=(Arc::clone(key), u64::MAX));
        of_key.any(|(_, call)| self.locks.contains_key(call))
    }

    /// True if `call` is the ID of a lock request that has neither been granted nor ended.
    pub(crate) fn is_waiting(&self, call: u64) -> bool {
        self.locks.get(&call).is_some_and(|lock| !lock.is_holding)
    }

    /// Returns a permit to repeat turn notices, unless other sessions hold them all.
    pub(crate) fn permit_to_repeat_notices(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.sessions.repeating_notices).try_acquire_owned().ok()
    }

    /// Requests a lock, or attaches to an earlier request with the same request ID. All of the lock's events are tagged
    /// with `call`.
    pub fn lock(&mut self, kind: StreamKind, call: u64, mut request: LockRequest) {
        let shards = &self.sessions.shards;
        let stream = StreamId(shards.context.next_id());
        request.stream = Some(Stream { id: stream, kind });
        let shard = shards.for_key(&request.spec.key);
        // Order (Q3): register the lock before calling the shard, so that dropping the session always detaches it.
        let lock = SessionLock {
            key: Arc::clone(&request.spec.key),
            address: LockAddress {
                shard: shard.number,
                stream,
            },
            is_holding: false,
            is_answered: false,
            granted_in: None,
        };
        self.unanswered += 1;
        self.calls_by_key = None;
        let lock = self.locks.entry(call).insert_entry(lock).into_mut();
        let checked_owner = request.detect_deadlock.then(|| Arc::clone(&request.spec.owner));
        if shard.request_lock(request, &self.queue, call) {
            lock.granted_in = NonZeroU64::new(self.queue.as_of());
        }
        if let Some(owner) = checked_owner {
            shards.reject_deadlock(&owner);
        }
    }

    /// Checks the precondition of a chained request: returns true if `call` is part of the current message and created
    /// a ticket that was granted immediately. That lock then counts as held even before its commit, so that a chain is
    /// subject to the same limits as calls sent one at a time.
    pub(crate) fn rely_on_grant(&mut self, call: u64) -> bool {
        let Some(lock) = self.locks.get_mut(&call) else {
            return false;
        };
        if lock.granted_in.map(NonZeroU64::get) != Some(self.queue.as_of()) {
            return false;
        }
        if !lock.is_holding {
            lock.is_holding = true;
            self.holding += 1;
        }
        true
    }

    /// Unlocks a key or cancels a waiting request.
    pub fn unlock(&mut self, call: u64, unlock: Unlock) {
        self.unanswered += 1;
        let queue = Arc::clone(&self.queue);
        let shard = self.sessions.shards.for_key(&unlock.key);
        shard.execute(Command::Unlock(unlock), AfterCommit::ReportUnlock(queue, call));
    }

    /// Renews a lease, which also acknowledges the grant.
    pub fn renew(&mut self, call: u64, renew: Renew) {
        self.unanswered += 1;
        let queue = Arc::clone(&self.queue);
        let as_of = self.queue.as_of();
        let shard = self.sessions.shards.for_key(&renew.key);
        shard.renew(renew, move |reply| {
            let lease = reply.and_then(|reply| match reply {
                Reply::Renew(left) => Ok(left),
                _ => Err(ApiError::Bug),
            });
            queue.push_reply(call, StreamItem::Renew { as_of, lease });
        });
    }

    /// Schedules a renewal of all held locks, except those with the `LEASE` policy (T3).
    pub fn heartbeat(&mut self) {
        self.is_heartbeat_due = true;
    }

    /// Continues a requested heartbeat by renewing the next batch of up to `limit` locks. Returns the size of the
    /// batch.
    pub fn renew_next(&mut self, limit: usize) -> usize {
        if self.heartbeat.is_none() && self.is_heartbeat_due {
            self.is_heartbeat_due = false;
            self.heartbeat = Some(HeartbeatInProgress {
                remaining: self.locks_by_shard(),
                result: PendingHeartbeat::new(&self.queue),
            });
        }
        let Some(HeartbeatInProgress { remaining, result }) = &mut self.heartbeat else {
            return 0;
        };
        let next = remaining.split_off(remaining.len().saturating_sub(limit));
        for of_shard in next.chunk_by(|(one, _), (other, _)| one.shard == other.shard) {
            let Some((first, _)) = of_shard.first() else { continue };
            let shard = self.sessions.shards.get(first.shard);
            shard.heartbeat(of_shard.iter().map(|&(lock, call)| (lock.stream, call)), result);
        }
        if remaining.is_empty() {
            self.heartbeat = None;
        }
        next.len()
    }

    /// Returns the address and the call ID of each lock, sorted by shard.
    fn locks_by_shard(&self) -> Vec<(LockAddress, u64)> {
        let mut locks: Vec<_> = self.locks.iter().map(|(call, lock)| (lock.address, *call)).collect();
        locks.sort_unstable();
        locks
    }

    /// True if [`renew_next`](Self::renew_next) has more work to do.
    #[must_use]
    pub fn has_heartbeat(&self) -> bool {
        self.is_heartbeat_due || self.heartbeat.is_some()
    }

    /// Reads the state of a key on behalf of `owner`.
    pub fn get(&self, call: u64, key: &str, waiters_limit: usize, owner: &str) {
        let queue = Arc::clone(&self.queue);
        let context = &self.sessions.shards.context;
        let read = |rules: &Shard, now| {
            let view = context.read_key(rules, key, waiters_limit, Some(owner), now);
            let tickets = view.holders.len() + view.waiters.len();
            Box::new((view, self.queue.reserve(1 + tickets)))
        };
        let reply = move |result| queue.push_reply(call, StreamItem::Get(result));
        self.sessions
            .shards
            .for_key(key)
            .read_for_client(Priority::Normal, read, reply);
    }

    /// Reads a page of up to `limit` keys. The reply contains one extra key if there is a next page. The session counts
    /// as busy until the reply is taken, so it builds only one page at a time.
    pub fn list(&self, call: u64, prefix: Arc<str>, after: Option<Arc<str>>, limit: usize, waiters_limit: usize) {
        let reservation = self.queue.reserve(READ_BUDGET);
        let shards = Arc::clone(&self.sessions.shards);
        let queue = Arc::clone(&self.queue);
        self.sessions.shards.context.spawn(async move {
            let query = ListQuery {
                prefix: &prefix,
                after: after.as_deref(),
                limit: limit + 1,
                waiters_limit,
            };
            let reply = StreamItem::List {
                page_size: limit,
                keys: list(&shards, &query).await,
                reservation,
            };
            queue.push_reply(call, reply);
        });
    }

    /// Moves all unread items into `items`, which must be empty, and waits if there are none. An error ends the
    /// session.
    pub fn poll_unread(
        &mut self,
        context: &Context<'_>,
        items: &mut Vec<(u64, StreamItem)>,
    ) -> Poll<Result<(), ApiError>> {
        let result = self.queue.poll(context, items);
        for (call, item) in items {
            match item {
                StreamItem::Lock { event, .. } => self.on_event(*call, event),
                StreamItem::Refused(_) | StreamItem::Ended(_) => self.forget(*call),
                StreamItem::Unlock(_) | StreamItem::Renew { .. } => self.unanswered -= 1,
                StreamItem::Get(_)
                | StreamItem::List { .. }
                | StreamItem::Heartbeat(_)
                | StreamItem::TurnNotice
                | StreamItem::Draining(_) => {}
            }
        }
        shrink_if_sparse(&mut self.locks);
        result
    }

    /// Updates the counts of held locks and unanswered calls for an event that the client reads.
    fn on_event(&mut self, call: u64, event: &Event) {
        if is_last(event) {
            return self.forget(call);
        }
        let Some(lock) = self.locks.get_mut(&call) else { return };
        if !lock.is_answered {
            lock.is_answered = true;
            self.unanswered -= 1;
        }
        match event {
            Event::Granted(_) if !lock.is_holding => {
                lock.is_holding = true;
                self.holding += 1;
            }
            Event::Queued(_) if lock.is_holding => {
                lock.is_holding = false;
                self.holding -= 1;
            }
            _ => {}
        }
    }

    /// Removes a lock that has ended.
    fn forget(&mut self, call: u64) {
        let Some(lock) = self.locks.remove(&call) else { return };
        if lock.is_holding {
            self.holding -= 1;
        }
        if !lock.is_answered {
            self.unanswered -= 1;
        }
    }

    /// True if the server is shutting down and this session has no more locks.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.locks.is_empty() && self.sessions.shards.context.is_draining()
    }
}

impl Drop for Session {
    /// Detaches the first few locks at once, and the others in a task, so that a large session does not block its
    /// thread.
    fn drop(&mut self) {
        self.sessions.open.remove(&self.id);
        if self.locks.is_empty() {
            return;
        }
        let cause = (self.probe)();
        let mut locks = self.locks_by_shard().into_iter().map(|(lock, _)| lock);
        let shards = Arc::clone(&self.sessions.shards);
        let detach = move |lock: LockAddress| shards.get(lock.shard).detach(lock.stream, cause);
        for lock in locks.by_ref().take(DETACHES_AT_ONCE) {
            detach(lock);
        }
        if locks.len() > 0 {
            self.sessions.shards.context.spawn(async move {
                for (lock, nth) in locks.zip(1_usize..) {
                    detach(lock);
                    if nth.is_multiple_of(DETACHES_AT_ONCE) {
                        tokio::task::yield_now().await;
                    }
                }
            });
        }
    }
}
