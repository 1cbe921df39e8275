//! Tracks a session: the lock requests that one client multiplexes over a single stream.
//!
//! When the stream closes, the session reports the disconnect to the shards. Each request's `on_disconnect` policy then
//! determines how long it survives.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::{Context, Poll};

use ticketlock_core::Shard as Rules;
use ticketlock_core::command::{Command, LockRequest, Renew, Reply, Unlock};
use ticketlock_core::options::WithOptions;
use ticketlock_core::output::Event;
use ticketlock_core::types::{Stream, StreamId, StreamKind};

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
    /// The locks by the numbers of their calls.
    locks: HashMap<u64, SessionLock, foldhash::fast::FixedState>,
    /// See [`holding`](Self::holding).
    holding: usize,
    /// The number of calls without a reply or event yet, except for reads.
    unanswered: usize,
    /// The client has requested a heartbeat that has not begun yet. A single one answers several requests.
    is_heartbeat_due: bool,
    heartbeat: Option<HeartbeatInProgress>,
    probe: DetachProbe,
}

/// Bound: keys, holders and waiters in the replies that are prepared for a session.
const PREPARED_MAX: usize = 1_000;
/// Bound: calls of a session that wait for their commit. With more of them, the commits of other clients would take
/// longer.
const UNANSWERED_MAX: usize = 256;
/// The same while the session catches up with its client.
const CATCHING_UP_MAX: usize = 8_192;

struct HeartbeatInProgress {
    /// The locks that are not renewed yet, sorted by their shards.
    remaining: Vec<LockAddress>,
    result: Arc<PendingHeartbeat>,
}

struct SessionLock {
    address: LockAddress,
    is_holding: bool,
    /// An event was sent to the client.
    is_answered: bool,
    /// The number of the call's message, if the call has created a ticket that was granted in the same step.
    granted_in: Option<NonZeroU64>,
}

impl Session {
    pub(in crate::service) fn open(sessions: &Arc<Sessions>, probe: DetachProbe) -> Self {
        let context = &sessions.shards.context;
        let shards = Arc::clone(&sessions.shards);
        // Detaches all locks if the client does not read its events. This needs a task, because a shard is locked
        // during the call.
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
            unanswered: 0,
            is_heartbeat_due: false,
            heartbeat: None,
            probe,
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Records the number of a message that was received. The following calls belong to this message.
    pub fn received(&self, number: u64) {
        self.queue.received(number);
    }

    /// The number of locks that are held, according to the events that the client has read. A grant on which another
    /// call has relied counts at once.
    #[must_use]
    pub fn holding(&self) -> usize {
        self.holding
    }

    /// The number of locks that are requested but not held.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.locks.len() - self.holding
    }

    /// True if so many calls wait for their commit that no further one should be executed. The limit is higher if the
    /// session holds locks and `is_behind` with the messages of its client. Otherwise its heartbeats would wait behind
    /// all requests for new locks that it has not read yet.
    pub(crate) fn is_full_of_calls(&self, is_behind: bool) -> bool {
        let limit = if is_behind && self.holding > 0 {
            CATCHING_UP_MAX
        } else {
            UNANSWERED_MAX
        };
        self.unanswered >= limit
    }

    /// True if the replies to earlier reads leave no room for another one.
    pub(crate) fn is_full_of_reads(&self) -> bool {
        self.queue.prepared() >= PREPARED_MAX
    }

    /// True if this call has requested a lock that has not ended yet.
    #[must_use]
    pub fn has_lock(&self, call: u64) -> bool {
        self.locks.contains_key(&call)
    }

    /// Requests a lock, or attaches to an earlier request with the same id. All events of the lock contain the number
    /// of this call.
    pub(crate) fn lock_with_kind(&mut self, kind: StreamKind, call: u64, mut request: WithOptions<LockRequest>) {
        let shards = &self.sessions.shards;
        let stream = StreamId(shards.context.next_id());
        request.stream = Some(Stream { id: stream, kind });
        let shard = shards.for_key(&request.spec.key);
        // Order (Q3): add the lock first. So if the session is dropped, the lock is always detached.
        let lock = SessionLock {
            address: LockAddress {
                shard: shard.number,
                stream,
            },
            is_holding: false,
            is_answered: false,
            granted_in: None,
        };
        self.unanswered += 1;
        let lock = self.locks.entry(call).insert_entry(lock).into_mut();
        if shard.request_lock(&request, &self.queue, call) {
            lock.granted_in = NonZeroU64::new(self.queue.as_of());
        }
        if request.detect_deadlock {
            shards.refuse_deadlock(&request.spec.owner);
        }
    }

    /// Returns true if a call of the present message has created a ticket that was granted at once. That lock then
    /// counts as held before its commit, so that a chain of calls meets the same limits as calls that come one by one.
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
    pub(crate) fn unlock_with_options(&mut self, call: u64, unlock: WithOptions<Unlock>) {
        self.unanswered += 1;
        let queue = Arc::clone(&self.queue);
        let shard = self.sessions.shards.for_key(&unlock.key);
        shard.execute(unlock.map(Command::Unlock), AfterCommit::ReportUnlock(queue, call));
    }

    /// Renews a lease, which also acknowledges the grant.
    pub(crate) fn renew_with_options(&mut self, call: u64, renew: WithOptions<Renew>) {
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

    /// Requests the renewal of all locks that are held, except those with the policy LEASE (T3).
    pub fn heartbeat(&mut self) {
        self.is_heartbeat_due = true;
    }

    /// Renews the next locks, at most `limit`, if a heartbeat was requested. Returns their number.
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
        for of_shard in next.chunk_by(|one, other| one.shard == other.shard) {
            let Some(first) = of_shard.first() else { continue };
            let shard = self.sessions.shards.get(first.shard);
            shard.heartbeat(of_shard.iter().map(|lock| lock.stream), result);
        }
        if remaining.is_empty() {
            self.heartbeat = None;
        }
        next.len()
    }

    fn locks_by_shard(&self) -> Vec<LockAddress> {
        let mut locks: Vec<_> = self.locks.values().map(|lock| lock.address).collect();
        locks.sort_unstable();
        locks
    }

    /// True if [`renew_next`](Self::renew_next) has more work to do.
    #[must_use]
    pub fn has_heartbeat(&self) -> bool {
        self.is_heartbeat_due || self.heartbeat.is_some()
    }

    /// Reads the state of a key for an owner.
    pub fn get(&self, call: u64, key: &str, waiters_limit: usize, owner: &str) {
        let queue = Arc::clone(&self.queue);
        let context = &self.sessions.shards.context;
        let read = |rules: &Rules, now| {
            let state = context.read_key(rules, key, waiters_limit, Some(owner), now);
            let tickets = state.view.holders.len() + state.view.waiters.len();
            Box::new((state, self.queue.reserve(1 + tickets)))
        };
        let reply = move |result| queue.push_reply(call, StreamItem::Get(result));
        self.sessions
            .shards
            .for_key(key)
            .read_for_client(Priority::Normal, read, reply);
    }

    /// Reads a page of at most `limit` keys. The reply contains one more key if there is a next page. The session is
    /// busy until it was taken, so it prepares one page at a time.
    pub fn list(&self, call: u64, prefix: Arc<str>, after: Option<Arc<str>>, limit: usize, waiters_limit: usize) {
        let reservation = self.queue.reserve(PREPARED_MAX);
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
    pub(crate) fn poll_unread(
        &mut self,
        context: &Context<'_>,
        items: &mut Vec<(u64, StreamItem)>,
    ) -> Poll<Result<(), ApiError>> {
        let result = self.queue.poll(context, items);
        for (call, item) in items {
            match item {
                StreamItem::Lock { update, .. } => self.on_event(*call, &update.event),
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
        let mut locks = self.locks_by_shard().into_iter();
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
