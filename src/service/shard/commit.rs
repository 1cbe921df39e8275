//! Commits the changes of steps, and then releases their events and replies in their order.
//!
//! Stores report results at once, or later from any thread. A future for each commit would cost a wake-up, and polling
//! it in a waker could deadlock. A journal keeps the order, so a shard starts its next commit without waiting.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ticketlock_core::command::Reply;
use ticketlock_core::output::{Effect, Step};
use ticketlock_core::record::Change;
use ticketlock_core::types::{StreamId, Time};

use super::event_queue::{CallReply, EventQueue};
use super::state::{CommittedReply, OpenShard, Shard, ShardFailure, ShardPhase, ShardState, panic_message};
use crate::service::context::error::ServiceError;
use crate::store::{CommitCallback, CommitLimits, StoreError, change_bytes};
use crate::sync::{Mutex, MutexGuard};

/// The remaining work after a step was committed and its events were sent. The shard is locked at that time.
pub(in crate::service) enum AfterCommit {
    /// Call this function with the reply, or with an error if the commit failed.
    Reply(Box<dyn FnOnce(CommittedReply<Reply>) + Send>),
    /// Report to this call of a client if its lock request was refused. Otherwise the events of the step contain the result.
    ReportRefusal(Arc<EventQueue>, u64),
    ReportUnlock(Arc<EventQueue>, u64),
    /// Remove the subscriber of a stream that has ended.
    RemoveSubscriber(StreamId),
    Nothing,
}

impl AfterCommit {
    pub(super) fn reply(reply: impl FnOnce(CommittedReply<Reply>) + Send + 'static) -> Self {
        Self::Reply(Box::new(reply))
    }

    pub(super) fn fail(self, error: ServiceError) {
        match self {
            Self::Reply(reply) => reply(Err(error)),
            Self::ReportRefusal(queue, call) => queue.push_reply(call, CallReply::Refused(error)),
            Self::ReportUnlock(queue, call) => queue.push_reply(call, CallReply::Unlock(Err(error))),
            Self::RemoveSubscriber(_) | Self::Nothing => {}
        }
    }
}

pub(super) struct QueuedStep {
    /// `None` for a read, which is not a step of the rules.
    pub(super) reply: Option<Reply>,
    pub(super) changes: usize,
    pub(super) then: AfterCommit,
}

/// The steps that are not released yet, in their order.
#[derive(Default)]
pub(super) struct CommitQueue {
    pub(super) steps: VecDeque<QueuedStep>,
    /// The events of all steps, and the changes that the store does not have yet.
    pub(super) output: Step,
    /// The commits in progress, which contain the first steps, and their total size.
    pub(super) commits: VecDeque<Commit>,
    in_progress: CommitSize,
}

#[derive(Clone, Copy, Default)]
struct CommitSize {
    steps: usize,
    changes: usize,
    bytes: usize,
}

pub(super) struct Commit {
    number: u64,
    size: CommitSize,
    mark: u64,
    /// The time after the call of the store, or `None` if it has reported the result during the call.
    began: Option<Time>,
}

/// The commits of all shards that a store has reported as durable. One task releases them, so that the store can go on writing.
pub(super) type DurableCommits = Mutex<Vec<(Weak<Shard>, u64)>>;

impl CommitQueue {
    /// Starts a commit, and returns its changes. Bound: all commits in progress fit into `limits`, but a step is never split.
    fn begin_commit(&mut self, number: u64, limits: CommitLimits) -> Option<Vec<Change>> {
        let (mut size, mut changes) = (CommitSize::default(), self.output.changes.iter());
        for step in self.steps.range(self.in_progress.steps..) {
            let bytes: usize = changes.by_ref().take(step.changes).map(change_bytes).sum();
            let all = self.in_progress;
            let fits = all.changes + step.changes <= limits.changes_max && all.bytes + bytes <= limits.bytes_max;
            if all.steps > 0 && !fits {
                break;
            }
            size.add_step(step.changes, bytes);
            self.in_progress.add_step(step.changes, bytes);
        }
        let changes: Vec<_> = (size.steps > 0).then(|| self.output.changes.drain(..size.changes).collect())?;
        self.commits.push_back(Commit {
            number,
            size,
            mark: highest_mark(&changes),
            began: None,
        });
        Some(changes)
    }

    /// Removes the oldest commit if it is durable.
    fn end_commit(&mut self, durable: u64) -> Option<Commit> {
        self.commits.front().filter(|it| it.number <= durable)?;
        let commit = self.commits.pop_front()?;
        self.in_progress.steps -= commit.size.steps;
        self.in_progress.changes -= commit.size.changes;
        self.in_progress.bytes -= commit.size.bytes;
        Some(commit)
    }
}

impl CommitSize {
    fn add_step(&mut self, changes: usize, bytes: usize) {
        self.steps += 1;
        self.changes += changes;
        self.bytes += bytes;
    }
}

fn highest_mark(changes: &[Change]) -> u64 {
    let mark = |change: &Change| if let Change::Mark(mark) = change { *mark } else { 0 };
    changes.iter().map(mark).max().unwrap_or(0)
}

impl Shard {
    /// Commits and releases queued steps, until the queue is empty or has to wait for the store.
    pub(super) fn advance<'a>(self: &'a Arc<Self>, mut state: MutexGuard<'a, ShardState>) {
        if std::mem::replace(&mut state.is_advancing, true) {
            return;
        }
        while let Some((epoch, changes)) = self.next_commit(&mut state) {
            let (shard, number) = (Arc::clone(self), state.last_commit);
            // The store may report the result at once or from any thread.
            drop(state);
            let callback = CommitCallback::new(move |result| shard.commit_ended(number, result));
            // If the store panics, the callback is dropped, which reports an unknown result.
            let call = || self.context.store.commit(self.number, epoch, changes, callback);
            if let Err(panic) = catch_unwind(AssertUnwindSafe(call)) {
                self.context.observer.panicked(self.number, &panic_message(&*panic));
            }
            state = self.state.lock();
            if state.durable_commit < number
                && let Some(commit) = state.open().ok().and_then(|open| open.queue.commits.back_mut())
            {
                commit.began = Some(self.context.clock.now());
            }
        }
        state.is_advancing = false;
        self.update_timer(&mut state);
        if self.context.is_draining() {
            self.committed.notify_waiters();
        }
    }

    fn commit_ended(self: Arc<Self>, number: u64, result: Result<(), StoreError>) {
        if result.is_err() || !self.context.store.keeps_commit_order() {
            return self.continue_after(number, result);
        }
        let mut durable = self.durable.lock();
        durable.push((Arc::downgrade(&self), number));
        if durable.len() == 1 {
            drop(durable);
            let durable = Arc::clone(&self.durable);
            self.context.spawn(async move {
                let commits = std::mem::take(&mut *durable.lock());
                for (shard, number) in commits {
                    shard.upgrade().inspect(|shard| shard.continue_after(number, Ok(())));
                }
            });
        }
    }

    fn continue_after(self: &Arc<Self>, number: u64, result: Result<(), StoreError>) {
        let mut state = self.state.lock();
        // Otherwise the commit is released already, or the shard has failed, and its steps have received an error.
        let oldest = state.open().ok().and_then(|open| open.queue.commits.front());
        if oldest.is_some_and(|it| it.number <= number) {
            match result {
                Ok(()) => state.durable_commit = state.durable_commit.max(number),
                Err(error) => self.fail(&mut state, &ShardFailure::Store(error)),
            }
        }
        self.advance(state);
    }

    /// Releases all steps that need not wait any more. Returns the epoch and the changes of the next commit, if one can begin.
    fn next_commit(self: &Arc<Self>, state: &mut ShardState) -> Option<(u64, Vec<Change>)> {
        let store = &*self.context.store;
        while let ShardPhase::Open(open) = &mut state.phase
            && !open.queue.steps.is_empty()
        {
            let (queue, epoch) = (&mut open.queue, open.position.epoch);
            let (steps, changes) = (queue.steps.len() - queue.in_progress.steps, queue.output.changes.len());
            if let Some(Commit { size, mark, began, .. }) = queue.end_commit(state.durable_commit) {
                let took = began.map_or(Duration::ZERO, |began| self.context.clock.now().since(began));
                self.record_commit(state, mark, took, size.changes);
                self.release_steps(state, size.steps);
            } else if changes == 0 && !self.context.is_shared {
                // These steps only wait for earlier ones. But another server may have taken over a shared store (J1).
                if let Some(last) = queue.commits.back_mut() {
                    last.size.steps += steps;
                    queue.in_progress.steps += steps;
                    break;
                }
                self.release_steps(state, steps);
            } else if let Some(store) = store.as_memory() {
                let mark = highest_mark(&queue.output.changes);
                match store.commit_now(self.number, epoch, &mut queue.output.changes) {
                    Ok(()) => self.record_commit(state, mark, Duration::ZERO, changes),
                    Err(error) => self.fail(state, &ShardFailure::Store(error)),
                }
                self.release_steps(state, steps);
            } else if queue.commits.is_empty() || store.keeps_commit_order() {
                state.last_commit += 1;
                return Some((epoch, queue.begin_commit(state.last_commit, store.limits())?));
            } else {
                break;
            }
        }
        None
    }

    fn record_commit(&self, state: &mut ShardState, mark: u64, took: Duration, changes: usize) {
        (state.failures, state.seen.mark) = (0, state.seen.mark.max(mark));
        self.context.observer.committed(self.number, took, changes);
    }

    /// Sends the events and replies of the first steps.
    fn release_steps(self: &Arc<Self>, state: &mut ShardState, count: usize) {
        let ShardPhase::Open(open) = &mut state.phase else {
            return;
        };
        let OpenShard {
            rules, position, queue, ..
        } = &mut **open;
        let (subscribers, watchers) = (&mut state.subscribers, &state.watchers);
        for _ in 0..count {
            let Some(QueuedStep { reply, then, .. }) = queue.steps.pop_front() else {
                break;
            };
            let send = |effect| match effect {
                Effect::Push { stream, ticket, event } => {
                    let subscriber = subscribers.get_mut(&stream);
                    if subscriber.is_some_and(|it| it.send(self.number, ticket, event)) {
                        subscribers.remove(&stream);
                        self.notify_stream_ended();
                    }
                }
                Effect::Publish(ref key_event) => {
                    position.revision += 1;
                    self.context.observer.key_changed(self.number, key_event);
                    if !watchers.is_empty() {
                        let watching = watchers.watching(&key_event.spec.key);
                        watching.for_each(|watcher| watcher.key_changed(self.number, *position, key_event));
                    }
                }
            };
            let release = || rules.release_next(&mut queue.output, || self.context.clock.now(), send);
            if reply.is_some()
                && let Err(panic) = catch_unwind(AssertUnwindSafe(release))
            {
                self.fail(state, &ShardFailure::Panic(panic_message(&*panic)));
                return then.fail(ServiceError::Bug);
            }
            match (then, reply) {
                (AfterCommit::Reply(send_reply), reply) => send_reply(Ok((reply.unwrap_or_default(), *position))),
                (then, Some(Reply::Lock(Err(refusal)) | Reply::Unlock(Err(refusal)))) => {
                    then.fail(ServiceError::Refused(refusal))
                }
                (AfterCommit::ReportUnlock(client, call), Some(Reply::Unlock(Ok(reply)))) => {
                    client.push_reply(call, CallReply::Unlock(Ok(reply)))
                }
                (AfterCommit::RemoveSubscriber(stream), _) => {
                    subscribers.remove(&stream);
                    self.notify_stream_ended();
                }
                _ => {}
            }
        }
        // Frees the memory of a burst.
        if queue.steps.is_empty() && queue.steps.capacity() > 64 {
            *queue = CommitQueue::default();
        }
    }
}
