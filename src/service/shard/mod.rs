//! Drives one shard: applies commands to the core state machine, commits the changes, then sends events and replies.
//!
//! Every command takes the same path. It is applied under the shard's mutex, which queues a *step*: the resulting
//! changes, events and reply. [`ShardRunner::advance`] submits the queued changes to the store. Once they are committed, it
//! *releases* the steps, which means sending their events and replies.
//!
//! Order: a step is released only after its changes and those of all earlier steps are committed. A read is a step
//! without changes, so it never returns uncommitted state. Only a renewal that depends on no pending step can be
//! answered earlier (see `renewals`).
//!
//! Start reading at [`ShardRunner::call`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `state` | the shard's data |
//! | `admission` | admission control |
//! | `commit_queue`, `commit`, `release_step` | queueing, committing and releasing steps |
//! | `recover` | loading the shard from the store, and handling failures |
//! | `timer` | deadlines |
//! | `subscriber`, `watcher`, `event_queue` | receiving events and buffering them until the client reads them |
//! | `watcher_index` | finding the watches on a key |
//! | `deadlock`, `wait_graph` | rejecting requests that would deadlock, and building the wait-for graph |
//! | `reads`, `list`, `explain` | reading a shard, and merging the results of several |

mod admission;
mod commit;
mod commit_queue;
mod deadlock;
mod event_queue;
mod explain;
mod list;
mod reads;
mod recover;
mod release_step;
mod renewals;
mod state;
mod subscriber;
mod timer;
mod wait_graph;
mod watcher;
mod watcher_index;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::command::{Command, LockRequest, Reply};
use ticketlock_core::output::{PendingRevoke, Step};
use ticketlock_core::shard::{JobHistory, Totals};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{DetachCause, StreamId, Time};

use crate::service::context::Context;
use crate::status::ApiError;
use crate::sync::oneshot;
use commit_queue::{CommittedReply, QueuedStep};
use state::{OpenShard, ShardFailure, ShardPhase, ShardState, panic_message};
use subscriber::Subscriber;

pub(super) use admission::Priority;
pub(super) use commit_queue::AfterCommit;
pub(super) use event_queue::{EventQueue, PendingHeartbeat};
pub use event_queue::{HeartbeatResult, StreamItem};
pub(crate) use explain::WaitChain;
pub(in crate::service) use explain::{deadlocks, explain, oldest_deadlock};
pub(super) use list::{ListQuery, ScanStep, count_of, list, most_contended, scan};
pub(super) use state::ShardRunner;
pub(super) use subscriber::is_last;
pub(crate) use wait_graph::Cycle;
pub(super) use watcher::{SNAPSHOT_PAGE_KEYS, Watcher, WatcherPoll};
pub use watcher::{WatchEvent, WatchKind};

/// Bound: how many streams a task detaches before it yields to other tasks.
pub(super) const DETACHES_AT_ONCE: usize = 64;

/// Locates one of a session's lock requests in the server. Each request has its own stream ID, even though the session
/// multiplexes them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LockAddress {
    pub(super) shard: u32,
    pub(super) stream: StreamId,
}

pub(super) struct Shards {
    pub(super) context: Arc<Context>,
    all: Vec<Arc<ShardRunner>>,
}

impl Shards {
    pub(super) fn new(context: Arc<Context>) -> Self {
        let results = Arc::default();
        let shard = |number| Arc::new(ShardRunner::new(number, Arc::clone(&context), Arc::clone(&results)));
        let all = (0..context.config.shards.get()).map(shard).collect();
        Self { context, all }
    }

    pub(super) fn count(&self) -> ShardCount {
        self.context.config.shards
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<ShardRunner>> {
        self.all.iter()
    }

    pub(super) fn get(&self, number: u32) -> &Arc<ShardRunner> {
        let index = usize::try_from(number).unwrap_or(usize::MAX);
        match self.all.get(index) {
            Some(shard) => shard,
            None => unreachable!("internal error: there is no shard {number}"),
        }
    }

    pub(super) fn for_key(&self, key: &str) -> &Arc<ShardRunner> {
        self.get(self.count().shard_of(key))
    }
}

impl ShardRunner {
    /// Executes a client command and calls `reply` exactly once, after the commit or with an error. `reply` runs with
    /// the shard's mutex held, so it must not call back into the shard.
    pub(super) fn call(
        self: &Arc<Self>,
        command: Command,
        reply: impl FnOnce(Result<Reply, ApiError>) + Send + 'static,
    ) {
        let then = AfterCommit::reply(|result| reply(result.map(|(value, _position)| value)));
        self.execute(command, then);
    }

    /// Executes a client command, unless admission control rejects it. `then` receives the reply or the error.
    pub(super) fn execute(self: &Arc<Self>, command: Command, then: AfterCommit) {
        let mut state = self.state.lock();
        let admitted = match &command {
            Command::Lock(request) | Command::TryLock(request) => self.admit_lock(&mut state, request),
            _ => self.admit(&mut state, Priority::High),
        };
        if let Err(error) = admitted {
            return then.fail(error);
        }
        self.apply(&mut state, command, then);
        self.advance(state);
    }

    /// Like [`call`](Self::call), but awaits the reply. Dropping the future does not cancel the command.
    pub(super) async fn call_and_wait(self: &Arc<Self>, command: Command) -> Result<Reply, ApiError> {
        let (sender, reply) = oneshot::channel();
        self.call(command, |result| drop(sender.send(result)));
        reply.await.unwrap_or(Err(ApiError::StoreUnavailable))
    }

    /// Runs `change`, which must append one step, at high admission priority. Returns its result once the step is
    /// committed.
    pub(super) async fn change_and_wait<T>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Shard, Time, &mut Step) -> T,
    ) -> Result<T, ApiError> {
        self.start_change(change)?.await
    }

    /// Like [`change_and_wait`](Self::change_and_wait), but runs `change` before it returns.
    pub(super) fn start_change<T, F: FnOnce(&mut Shard, Time, &mut Step) -> T>(
        self: &Arc<Self>,
        change: F,
    ) -> Result<impl Future<Output = Result<T, ApiError>> + use<T, F>, ApiError> {
        let (sender, committed) = oneshot::channel();
        let mut value = None;
        let run = |rules: &mut Shard, now, steps: &mut Step| {
            value = Some(change(rules, now, steps));
            Reply::Done
        };
        {
            let mut state = self.state.lock();
            self.admit(&mut state, Priority::High)?;
            self.add_step(&mut state, run, AfterCommit::reply(|result| drop(sender.send(result))));
            self.advance(state);
        }
        Ok(async {
            committed.await.unwrap_or(Err(ApiError::StoreUnavailable))?;
            value.ok_or(ApiError::Bug)
        })
    }

    /// Requests a lock, or attaches to an earlier request with the same request ID. The lock's events are pushed to
    /// `queue`, tagged with the call ID `call`. The stream stays subscribed until its last event, or until
    /// [`detach`](Self::detach).
    ///
    /// Returns true if this step created a ticket and granted it immediately. The commit can still fail.
    pub(super) fn request_lock(self: &Arc<Self>, request: LockRequest, queue: &Arc<EventQueue>, call: u64) -> bool {
        let Some(stream) = request.stream else { return false };
        let mut subscriber = Box::new(Subscriber::new(stream, &request, queue, call));
        let mut state = self.state.lock();
        let then = AfterCommit::ReportRejection(Arc::clone(queue), call);
        if let Err(error) = self.admit_lock(&mut state, &request) {
            then.fail(error);
            return false;
        }

        let detects_deadlock = request.detect_deadlock;
        let mut is_new_grant = false;
        let lock = |rules: &mut Shard, now, steps: &mut Step| {
            let last_number = rules.last_number();
            let reply = rules.apply(Command::Lock(request), now, steps);
            let is_new = matches!(&reply, Reply::Lock(Ok(Some(ticket))) if ticket.0 > last_number);
            is_new_grant = is_new && steps.granted_streams().any(|granted| granted == stream.id);
            reply
        };
        if let Some(&Reply::Lock(Ok(ticket))) = self.add_step(&mut state, lock, then) {
            subscriber.ticket = ticket;
            if detects_deadlock && let Some(ticket) = ticket {
                subscriber.latest_request = Some(self.context.latest_requests.add(&subscriber.spec, ticket));
            }
            state.subscribers.insert(stream.id, subscriber);
            self.record_grants(&mut state, |granted| *granted == stream.id);
        }
        self.advance(state);
        is_new_grant
    }

    /// Handles the disconnect of a lock stream. Does nothing if the stream's last event has already been sent.
    pub(super) fn detach(self: &Arc<Self>, stream: StreamId, cause: DetachCause) {
        let mut state = self.state.lock();
        let keeps_tickets = state.keeps_tickets;
        let Some(subscriber) = state.subscribers.get_mut(&stream) else {
            return;
        };
        let ticket = match subscriber.ticket {
            Some(ticket) if !keeps_tickets => ticket,
            // The request has already ended, or this server is shutting down and keeps the ticket for the next one.
            _ => {
                state.subscribers.remove(&stream);
                return self.notify_stream_ended();
            }
        };
        let was_detached = subscriber.detached.is_some();
        subscriber.detached = Some(cause);
        if was_detached {
            return;
        }
        let command = subscriber.detach(ticket, cause);
        // If applying or committing the detach fails, recovery retries it, because `subscriber.detached` is set.
        self.apply(&mut state, command, AfterCommit::RemoveSubscriber(stream));
        self.advance(state);
    }

    /// Detaches all of a client's streams on this shard. Called when the client's event queue overflows.
    pub(super) async fn detach_client(self: &Arc<Self>, queue: &Arc<EventQueue>) {
        let mut streams: Vec<StreamId> = {
            let state = self.state.lock();
            let found = state
                .subscribers
                .iter()
                .filter(|(_, subscriber)| subscriber.belongs_to(queue));
            found.map(|(stream, _)| *stream).collect()
        };
        streams.sort_unstable();
        for chunk in streams.chunks(DETACHES_AT_ONCE) {
            for stream in chunk {
                self.detach(*stream, DetachCause::Unreachable);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Like [`read`](Self::read), but with admission control: rejects the read if too many steps are waiting to be
    /// committed.
    pub(super) fn read_for_client<T: Send + 'static>(
        self: &Arc<Self>,
        priority: Priority,
        read: impl FnOnce(&Shard, Time) -> T,
        reply: impl FnOnce(Result<T, ApiError>) + Send + 'static,
    ) {
        let accepted = self.admit(&mut self.state.lock(), priority);
        match accepted {
            Ok(()) => self.read(read, |result| reply(result.map(|(value, _)| value))),
            Err(error) => reply(Err(error)),
        }
    }

    /// Like [`read_for_client`](Self::read_for_client), but awaits the result.
    pub(super) async fn read_and_wait<T: Send + 'static>(
        self: &Arc<Self>,
        priority: Priority,
        read: impl FnOnce(&Shard, Time) -> T,
    ) -> Result<T, ApiError> {
        let (sender, value) = oneshot::channel();
        self.read_for_client(priority, read, |result| drop(sender.send(result)));
        value.await.unwrap_or(Err(ApiError::StoreUnavailable))
    }

    /// Runs `read` on the current state immediately, and passes the result to `reply` once that state is committed.
    /// `reply` has the same restrictions as in [`call`](Self::call).
    pub(super) fn read<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Shard, Time) -> T,
        reply: impl FnOnce(CommittedReply<T>) + Send + 'static,
    ) {
        let mut state = self.state.lock();
        let open = match state.open() {
            Ok(open) => open,
            Err(error) => return reply(Err(error)),
        };
        let now = self.context.clock.now();
        let value = read(&open.rules, now);
        let then = AfterCommit::reply(move |result| reply(result.map(|(_, position)| (value, position))));
        open.queue.steps.push_back(QueuedStep {
            arrived: now,
            reply: None,

            changes: 0,
            needs_sync: false,
            then,
        });
        self.advance(state);
    }

    /// Applies a command to the state machine and queues the step. Returns the uncommitted reply, which must not be
    /// sent yet, or `None` if `then` was given an error. If the state machine panics, which is a bug, the shard is
    /// recovered from the store.
    fn apply<'a>(
        self: &Arc<Self>,
        state: &'a mut ShardState,
        command: Command,
        then: AfterCommit,
    ) -> Option<&'a Reply> {
        self.add_step(state, |rules, now, steps| rules.apply(command, now, steps), then)
    }

    /// Like [`apply`](Self::apply), but takes a closure that calls the state machine instead of a command.
    fn add_step<'a>(
        self: &Arc<Self>,
        state: &'a mut ShardState,
        run: impl FnOnce(&mut Shard, Time, &mut Step) -> Reply,
        then: AfterCommit,
    ) -> Option<&'a Reply> {
        let OpenShard { rules, queue, .. } = match state.open() {
            Ok(open) => open,
            Err(error) => {
                then.fail(error);
                return None;
            }
        };

        // Order: read the clock with the shard's mutex held, so that time never goes backward from one step to the
        // next.
        let now = self.context.clock.now();
        let changes_before = queue.output.changes.len();

        match catch_unwind(AssertUnwindSafe(|| Some(run(rules, now, &mut queue.output)))) {
            Ok(reply) => {
                let changes = queue.output.changes.len() - changes_before;
                let needs_sync = queue.output.needs_sync();
                queue.waiting_syncs += usize::from(needs_sync);
                queue.steps.push_back(QueuedStep {
                    arrived: now,
                    reply,

                    changes,
                    needs_sync,
                    then,
                });
            }
            Err(panic) => {
                self.fail(state, &ShardFailure::Panic(panic_message(&*panic)));
                then.fail(ApiError::Bug);
            }
        }

        self.record_grants(state, |_| true);
        // After a panic, the shard is no longer open, so this returns `None`.
        let open = state.open().ok()?;
        let step = open.queue.steps.back()?;
        step.reply.as_ref()
    }

    /// Calls [`Subscriber::record_grant`] for each stream that gets a grant in the latest step and matches
    /// `is_selected`. Only needed with a shared store, where a failover is possible.
    #[inline]
    fn record_grants(&self, state: &mut ShardState, is_selected: impl Fn(&StreamId) -> bool) {
        if self.context.is_shared
            && let ShardPhase::Open(open) = &state.phase
        {
            for stream in open.queue.output.granted_streams().filter(is_selected) {
                if let Some(subscriber) = state.subscribers.get_mut(&stream) {
                    subscriber.record_grant();
                }
            }
        }
    }

    pub(super) fn add_watcher(&self, watcher: &Arc<Watcher>) {
        let mut state = self.state.lock();
        match state.phase {
            ShardPhase::Open(_) => watcher.shard_opened(self.number),
            ShardPhase::Recovering { .. } => {}
            ShardPhase::Closed => watcher.end(ApiError::Draining),
        }
        state.watchers.insert(watcher);
    }

    pub(super) fn remove_watcher(&self, watcher: &Arc<Watcher>) {
        self.state.lock().watchers.remove(watcher);
    }

    /// Ends every watch whose prefix matches the `ends` predicate with `error`.
    pub(super) fn end_watches(&self, ends: impl Fn(&str) -> bool, error: &ApiError) {
        let state = self.state.lock();
        for watcher in state.watchers.iter() {
            if ends(&watcher.prefix) {
                watcher.end(error.clone());
            }
        }
    }

    /// During shutdown, wakes the task that waits for all streams to end.
    fn notify_stream_ended(&self) {
        if self.context.is_draining() {
            self.context.stream_ended.notify_waiters();
        }
    }

    /// Returns why the shard is unavailable, if it is recovering.
    pub(super) fn problem(&self) -> Option<ApiError> {
        match &self.state.lock().phase {
            ShardPhase::Recovering { error, .. } => Some(error.clone()),
            ShardPhase::Open(_) | ShardPhase::Closed => None,
        }
    }

    /// Runs `read` on the current state without waiting for a commit. The result may be uncommitted, so it must not be
    /// sent to a client.
    pub(in crate::service) fn peek<T>(&self, read: impl FnOnce(&Shard) -> T) -> Result<T, ApiError> {
        Ok(read(&self.state.lock().open()?.rules))
    }

    /// Like [`peek`](Self::peek), but for the census of the job history, which changes no record.
    pub(super) fn with_jobs<T>(&self, count: impl FnOnce(&mut JobHistory) -> T) -> Result<T, ApiError> {
        Ok(count(self.state.lock().open()?.rules.jobs_mut()))
    }

    /// Returns the number of keys, holders and waiters, including uncommitted changes.
    pub(super) fn totals(&self) -> Totals {
        self.peek(Shard::totals).unwrap_or_default()
    }

    /// Appends the revokes whose deadline has passed to `due`, including uncommitted ones. Returns the earliest
    /// deadline of the remaining revokes.
    pub(super) fn find_due_revokes(&self, due: &mut Vec<PendingRevoke>) -> Time {
        let mut state = self.state.lock();
        let now = self.context.clock.now();
        let Ok(open) = state.open() else { return Time::NEVER };
        let mut next = Time::NEVER;
        for pending in open.rules.pending_revokes() {
            if pending.deadline <= now {
                due.push(pending.clone());
            } else {
                next = next.min(pending.deadline);
            }
        }
        next
    }

    pub(super) fn live_streams(&self) -> usize {
        self.state.lock().subscribers.len()
    }
}
