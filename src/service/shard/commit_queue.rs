//! A shard's queue of steps that are waiting to be committed, and the in-flight commits that contain them.

use std::collections::VecDeque;
use std::sync::Arc;

use ticketlock_core::command::Reply;
use ticketlock_core::output::Step;
use ticketlock_core::record::Change;
use ticketlock_core::types::{StreamId, Time};

use super::event_queue::{EventQueue, StreamItem};
use super::watcher::HistoryPosition;
use crate::status::ApiError;
use crate::store::{CommitLimits, change_bytes};
use crate::system::clock::Clock;
use crate::system::clock::unix_seconds;

/// A reply that is delivered after its commit, with the shard's history position at that point.
pub(in crate::service) type CommittedReply<T> = Result<(T, HistoryPosition), ApiError>;

pub(super) struct CommitContent {
    pub(super) changes: Vec<Change>,
    /// True if any step in this commit must wait for an fsync, even though the store uses background fsync.
    pub(super) needs_sync: bool,
}

/// What to do once a step is committed and its events are sent. Runs with the shard's mutex held.
pub(in crate::service) enum AfterCommit {
    /// Call this function with the reply, or with an error if the commit failed.
    Reply(Box<dyn FnOnce(CommittedReply<Reply>) + Send>),
    /// If the lock request was rejected, send the error to this client queue and call ID. Otherwise, the step's events
    /// carry the result.
    ReportRejection(Arc<EventQueue>, u64),
    /// Send the result of an unlock to this client queue and call ID.
    ReportUnlock(Arc<EventQueue>, u64),
    /// Remove the subscriber of a stream that has ended.
    RemoveSubscriber(StreamId),
    Nothing,
}

impl AfterCommit {
    pub(super) fn reply(reply: impl FnOnce(CommittedReply<Reply>) + Send + 'static) -> Self {
        Self::Reply(Box::new(reply))
    }

    /// Reports an error to the client waiting for the step, if any.
    pub(super) fn fail(self, error: ApiError) {
        match self {
            Self::Reply(reply) => reply(Err(error)),
            Self::ReportRejection(queue, call) => queue.push_reply(call, StreamItem::Refused(error)),
            Self::ReportUnlock(queue, call) => queue.push_reply(call, StreamItem::Unlock(Err(error))),
            Self::RemoveSubscriber(_) | Self::Nothing => {}
        }
    }
}

pub(super) struct QueuedStep {
    /// When the shard received the command.
    pub(super) arrived: Time,
    /// `None` for a read, which produces no step in the state machine.
    pub(super) reply: Option<Reply>,
    pub(super) changes: usize,
    /// The result of [`Step::needs_sync`].
    pub(super) needs_sync: bool,
    pub(super) then: AfterCommit,
}

/// The steps that have not been released yet, oldest first.
pub(super) struct CommitQueue {
    pub(super) steps: VecDeque<QueuedStep>,
    /// The events of all queued steps, and the changes that have not been submitted to the store yet.
    pub(super) output: Step,
    /// The number of steps that need an fsync and are not part of a commit yet.
    pub(super) waiting_syncs: usize,
    /// The in-flight commits, oldest first. Together they cover a prefix of `steps`.
    commits: VecDeque<InFlightCommit>,
    /// The total size of `commits`.
    in_progress: CommitSize,
}

#[derive(Clone, Copy, Default)]
pub(super) struct CommitSize {
    pub(super) steps: usize,
    pub(super) changes: usize,
    bytes: usize,
}

pub(super) struct InFlightCommit {
    number: u64,
    pub(super) size: CommitSize,
    /// The result of [`highest_mark`] for its changes.
    pub(super) mark: u64,
    pub(super) began: Time,
}

impl CommitQueue {
    pub(super) fn new() -> Self {
        Self {
            steps: VecDeque::new(),
            output: Step::new(unix_seconds),
            waiting_syncs: 0,
            commits: VecDeque::new(),
            in_progress: CommitSize::default(),
        }
    }

    pub(super) fn is_committing(&self) -> bool {
        !self.commits.is_empty()
    }

    /// Returns true if the commit with this number is still in flight.
    pub(super) fn has_commit(&self, number: u64) -> bool {
        self.commits.front().is_some_and(|oldest| oldest.number <= number)
    }

    /// Adds all remaining steps, which must have no changes, to the latest in-flight commit, so that they are released
    /// with it. Returns false if no commit is in flight.
    pub(super) fn join_latest_commit(&mut self) -> bool {
        let Some(latest) = self.commits.back_mut() else {
            return false;
        };
        latest.size.steps += self.steps.len() - self.in_progress.steps;
        self.in_progress.steps = self.steps.len();
        true
    }

    /// Batches the next steps into a new commit, and returns their changes. Returns `None` if no step is waiting or the
    /// next one does not fit.
    ///
    /// Bound: the total size of the in-flight commits stays within `limits`, except that a single step is never split.
    pub(super) fn begin_commit(&mut self, number: u64, limits: CommitLimits, clock: Clock) -> Option<CommitContent> {
        let mut size = CommitSize::default();
        let mut syncs = 0;
        let mut changes = self.output.changes.iter();
        for step in self.steps.range(self.in_progress.steps..) {
            let bytes: usize = changes.by_ref().take(step.changes).map(change_bytes).sum();
            let all = self.in_progress;
            let fits = all.changes + step.changes <= limits.changes_max && all.bytes + bytes <= limits.bytes_max;
            if all.steps > 0 && !fits {
                break;
            }
            syncs += usize::from(step.needs_sync);
            size.add_step(step.changes, bytes);
            self.in_progress.add_step(step.changes, bytes);
        }

        if size.steps == 0 {
            return None;
        }

        let changes = self.output.take_changes(size.changes);
        self.commits.push_back(InFlightCommit {
            number,
            size,
            mark: highest_mark(&changes),
            began: clock.now(),
        });
        self.waiting_syncs -= syncs;
        Some(CommitContent {
            changes,
            needs_sync: syncs > 0,
        })
    }

    /// Removes and returns the oldest commit if it is durable, meaning that its number is at most `durable`.
    pub(super) fn end_commit(&mut self, durable: u64) -> Option<InFlightCommit> {
        let oldest = self.commits.front()?;
        if oldest.number > durable {
            return None;
        }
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

/// Returns the highest value of the ticket and token counter that `changes` persist, or zero if they contain no mark.
pub(super) fn highest_mark(changes: &[Change]) -> u64 {
    let mut highest = 0;
    for change in changes {
        if let Change::Mark(mark) = change {
            highest = highest.max(*mark);
        }
    }
    highest
}
