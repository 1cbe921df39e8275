//! Submits the changes of queued steps to the store, and handles commit results.
//!
//! A store can complete a commit synchronously, or later from any thread. The completion callback only queues the
//! result, so it never locks a shard. One function then drains that queue for all shards, either as a task or, if the
//! store chooses so, on the store's thread.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::types::Time;

use super::commit_queue::{CommitContent, highest_mark};
use super::state::{CommitResult, ShardFailure, ShardPhase, ShardRunner, ShardState, panic_message};
use crate::status::ApiError;
use crate::store::{Commit, CommitCallback, StoreError, WakeFn, WakeOn};
use crate::sync::MutexGuard;

impl ShardRunner {
    /// Commits and releases queued steps until the queue is empty or blocked on the store.
    pub(super) fn advance(self: &Arc<Self>, mut state: MutexGuard<'_, ShardState>) {
        while self.advance_once(&mut state) {}
        self.update_timer(&mut state);
        if self.context.is_draining() {
            self.committed.notify_waiters();
        }
    }

    /// Moves the queue forward once. Steps that need no commit are released, or join the latest in-flight commit. The
    /// in-memory store commits and releases steps synchronously; with any other store, this tries to start the next
    /// commit. Returns true if it started one, in which case the caller should try again.
    fn advance_once(self: &Arc<Self>, state: &mut ShardState) -> bool {
        let ShardPhase::Open(open) = &mut state.phase else {
            return false;
        };
        let store = &*self.context.store;
        let epoch = open.position.epoch;
        let queue = &mut open.queue;
        let steps = queue.steps.len();
        let changes = queue.output.changes.len();

        if changes == 0 && queue.waiting_syncs == 0 && !self.context.is_shared {
            // Steps without changes need no commit of their own, and only wait for earlier commits. With a shared store
            // they do need one, because another server may have taken over (J1).
            if !queue.join_latest_commit() {
                self.release_steps(state, steps);
            }
        } else if let Some(store) = store.as_memory() {
            let mark = highest_mark(&queue.output.changes);
            match store.commit_now(self.number, epoch, &mut queue.output.changes) {
                Ok(()) => self.record_commit(state, mark, Duration::ZERO, changes),
                Err(error) => self.fail(state, &ShardFailure::Store(error)),
            }
            self.release_steps(state, steps);
        } else if (!queue.is_committing() || store.info().keeps_commit_order)
            && let Some(content) = queue.begin_commit(state.last_commit + 1, store.info().limits, self.context.clock)
        {
            state.last_commit += 1;
            self.start_commit(state.last_commit, epoch, content);
            return true;
        }
        false
    }

    /// Submits a commit to the store, which reports the result to [`add_result`](Self::add_result).
    fn start_commit(self: &Arc<Self>, number: u64, epoch: u64, content: CommitContent) {
        let CommitContent { changes, needs_sync } = content;
        let shard = Arc::clone(self);
        // If the store panics, dropping the callback reports an unknown outcome.
        let callback = CommitCallback::with_wake(move |result| shard.add_result(number, result));
        let commit = Commit {
            shard: self.number,
            epoch,
            changes,
            needs_sync: needs_sync || self.context.unsynced_lease_max.is_none(),
        };
        let call = || self.context.store.commit(commit, callback);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(call)) {
            self.context.observer.panicked(self.number, &panic_message(&*panic));
        }
    }

    /// Queues a commit result. If the queue was empty, returns a function that drains it.
    fn add_result(self: Arc<Self>, number: u64, result: Result<(), StoreError>) -> Option<WakeFn> {
        let mut results = self.commit_results.lock();
        results.push(CommitResult {
            shard: Arc::downgrade(&self),
            number,
            result,
        });
        if results.len() > 1 {
            return None;
        }
        drop(results);
        let results = Arc::clone(&self.commit_results);
        let clock = self.context.clock;
        let end_commits = move || {
            let results = take_results(&mut results.lock());
            let now = clock.now();
            for CommitResult { shard, number, result } in results {
                if let Some(shard) = shard.upgrade() {
                    shard.end_commit(number, result, now);
                }
            }
        };
        Some(Box::new(move |on| match on {
            WakeOn::Task => self.context.spawn(async move { end_commits() }),
            // The shuttle checker must see every panic.
            WakeOn::ThisThread if cfg!(feature = "shuttle") => end_commits(),
            // As in a task, a panic must not end the thread.
            WakeOn::ThisThread => drop(catch_unwind(AssertUnwindSafe(end_commits))),
        }))
    }

    /// Handles a commit result. On success, releases the steps of this commit and all earlier ones. On error, fails the
    /// shard.
    fn end_commit(self: &Arc<Self>, number: u64, result: Result<(), StoreError>, now: Time) {
        let mut state = self.state.lock();
        if let Err(error) = result {
            match &state.phase {
                ShardPhase::Open(open) if open.queue.has_commit(number) => {
                    self.fail(&mut state, &ShardFailure::Store(error));
                }
                // The store steps down before it fails its commits, which may have suspended the shard already.
                ShardPhase::Recovering {
                    error: ApiError::NotActive { .. },
                    ..
                } => self.context.observer.store_failed(self.number, &error),
                // The commit's steps have either been released already, or received an error when the shard failed.
                _ => {}
            }
        }
        while let Some(commit) = state.open().ok().and_then(|open| open.queue.end_commit(number)) {
            let took = now.since(commit.began);
            self.record_commit(&mut state, commit.mark, took, commit.size.changes);
            self.release_steps(&mut state, commit.size.steps);
        }
        self.advance(state);
    }

    /// Records a successful commit. `mark` is the highest value of the ticket and token counter that the commit
    /// persisted.
    fn record_commit(&self, state: &mut ShardState, mark: u64, took: Duration, changes: usize) {
        state.failures = 0;
        state.seen.mark = state.seen.mark.max(mark);
        self.context.observer.committed(self.number, took, changes);
    }
}

/// Takes all queued results. The new vector is preallocated for the same number, so that the store's thread rarely has
/// to grow it.
fn take_results(results: &mut Vec<CommitResult>) -> Vec<CommitResult> {
    std::mem::replace(results, Vec::with_capacity(results.len()))
}
