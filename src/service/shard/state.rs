//! A shard's data structures. The methods of [`ShardRunner`] are in the other files of this directory.

use std::any::Any;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

use ticketlock_core::Shard;
use ticketlock_core::types::{StreamId, Time};

use super::commit_queue::CommitQueue;
use super::subscriber::Subscriber;
use super::watcher::HistoryPosition;
use super::watcher_index::WatcherIndex;
use crate::service::context::Context;
use crate::status::ApiError;
use crate::store::StoreError;
use crate::sync::{Mutex, Notify};

/// Commit results that the store has reported but the shards have not handled yet.
pub(super) type CommitResults = Mutex<Vec<CommitResult>>;

pub(super) struct CommitResult {
    pub(super) shard: Weak<ShardRunner>,
    /// The commit's sequence number within its shard.
    pub(super) number: u64,
    pub(super) result: Result<(), StoreError>,
}

/// Runs one [`Shard`] of `ticketlock-core`, and adds storage, timers and streams to it.
pub(in crate::service) struct ShardRunner {
    pub(in crate::service) number: u32,
    pub(super) context: Arc<Context>,
    /// Shared by all shards.
    pub(super) commit_results: Arc<CommitResults>,
    pub(super) state: Mutex<ShardState>,
    /// Wakes the timer task when there is an earlier deadline, or when the shard is opened or closed.
    pub(super) timer_wakeup: Notify,
    /// Notified when a commit completes during shutdown.
    pub(super) committed: Notify,
}

pub(super) struct ShardState {
    pub(super) phase: ShardPhase,
    /// The lock streams that receive this shard's events. The values are boxed because a map keeps its capacity after
    /// its entries are removed.
    pub(super) subscribers: HashMap<StreamId, Box<Subscriber>, foldhash::fast::FixedState>,
    pub(super) watchers: WatcherIndex,
    /// The sequence number of the most recently started commit.
    pub(super) last_commit: u64,
    /// The number of consecutive failures, which determines the backoff before the next attempt to acquire the shard.
    pub(super) failures: u32,
    /// Used to detect a store that has lost committed changes.
    pub(super) seen: HighestSeen,
    /// True during a shutdown with a persistent store. Tickets are then kept when their streams end.
    pub(super) keeps_tickets: bool,
}

/// The highest epoch that this server has received from the store, and the highest mark that it has committed.
#[derive(Clone, Copy, Default)]
pub(super) struct HighestSeen {
    pub(super) epoch: u64,
    pub(super) mark: u64,
}

pub(super) enum ShardPhase {
    Open(Box<OpenShard>),
    /// The server is acquiring the shard from the store.
    Recovering {
        since: Time,
        /// The error returned for every command until the shard is open.
        error: ApiError,
    },
    /// The service has been shut down.
    Closed,
}

pub(super) struct OpenShard {
    pub(super) rules: Shard,
    pub(super) position: HistoryPosition,
    pub(super) queue: CommitQueue,
    /// The deadline that the timer task is sleeping until.
    pub(super) timer_deadline: Time,
}

impl ShardState {
    /// Returns the open shard or, if it is not open, the error to reply with.
    #[inline]
    pub(super) fn open(&mut self) -> Result<&mut OpenShard, ApiError> {
        match &mut self.phase {
            ShardPhase::Open(open) => Ok(open),
            phase => Err(phase.error()),
        }
    }
}

impl ShardPhase {
    /// Returns the error to reply with while the shard is not open.
    #[cold]
    fn error(&self) -> ApiError {
        match self {
            Self::Recovering { error, .. } => error.clone(),
            _ => ApiError::Draining,
        }
    }
}

impl ShardRunner {
    pub(super) fn new(number: u32, context: Arc<Context>, commit_results: Arc<CommitResults>) -> Self {
        let state = ShardState {
            phase: ShardPhase::Recovering {
                since: context.clock.now(),
                error: ApiError::StoreUnavailable,
            },
            subscribers: HashMap::default(),
            watchers: WatcherIndex::default(),
            last_commit: 0,
            failures: 0,
            seen: HighestSeen::default(),
            keeps_tickets: false,
        };
        Self {
            number,
            context,
            commit_results,
            state: Mutex::new(state),
            timer_wakeup: Notify::new(),
            committed: Notify::new(),
        }
    }
}

/// Why a shard has to be recovered or closed.
pub(super) enum ShardFailure {
    /// A commit failed, or its outcome is unknown.
    Store(StoreError),
    /// This server is a standby.
    NotActive(ApiError),
    /// Applying or releasing a step panicked.
    Panic(String),
    /// The service is shutting down.
    Closing,
}

pub(super) fn panic_message(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else {
        "no message".to_owned()
    }
}
