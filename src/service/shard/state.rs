//! The data of a shard. The methods of [`Shard`] are in the other files of this folder.

use std::any::Any;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

use ticketlock_core::record::ShardExtras;
use ticketlock_core::types::{StreamId, Time};

use super::commit_queue::CommitQueue;
use super::subscriber::Subscriber;
use super::watcher::HistoryPosition;
use super::watcher_index::WatcherIndex;
use crate::service::context::Context;
use crate::status::ApiError;
use crate::store::StoreError;
use crate::sync::{Mutex, Notify};

/// The lock rules of one shard, from `ticketlock-core`. [`Shard`] adds storage, timers and streams.
pub(super) type Rules = ticketlock_core::Shard;

/// The results that the store has reported, and that the shards have not handled yet.
pub(super) type CommitResults = Mutex<Vec<CommitResult>>;

pub(super) struct CommitResult {
    pub(super) shard: Weak<Shard>,
    /// The number of the commit within its shard.
    pub(super) number: u64,
    pub(super) result: Result<(), StoreError>,
}

pub(in crate::service) struct Shard {
    pub(in crate::service) number: u32,
    pub(super) context: Arc<Context>,
    /// Shared by all shards.
    pub(super) commit_results: Arc<CommitResults>,
    pub(super) state: Mutex<ShardState>,
    /// Wakes the timer if there is an earlier deadline, or if the shard was opened or closed.
    pub(super) timer_wakeup: Notify,
    /// Notified when a commit has ended while the server shuts down.
    pub(super) committed: Notify,
}

pub(super) struct ShardState {
    pub(super) phase: ShardPhase,
    /// The lock streams that receive events of this shard. They are boxed because a map keeps its size when it is empty
    /// again.
    pub(super) subscribers: HashMap<StreamId, Box<Subscriber>, foldhash::fast::FixedState>,
    pub(super) watchers: WatcherIndex,
    /// The number of the latest commit that has begun.
    pub(super) last_commit: u64,
    /// The number of consecutive failures. It determines the delay before the next attempt to acquire the shard.
    pub(super) failures: u32,
    /// Used to detect a store that has lost committed changes.
    pub(super) seen: HighestSeen,
    /// True if the server shuts down with a persistent store. Tickets are kept then when their streams end.
    pub(super) keeps_tickets: bool,
    /// The revokes from before a failure of the shard, for a store that does not keep them.
    pub(super) earlier_extras: ShardExtras,
}

/// The highest numbers that this server has committed or received from the store.
#[derive(Clone, Copy, Default)]
pub(super) struct HighestSeen {
    pub(super) epoch: u64,
    pub(super) mark: u64,
}

pub(super) enum ShardPhase {
    Open(Box<OpenShard>),
    /// The server acquires the shard from the store.
    Recovering {
        since: Time,
        /// The reply to all commands until the shard is open.
        error: ApiError,
    },
    /// The service has been shut down.
    Closed,
}

pub(super) struct OpenShard {
    pub(super) rules: Rules,
    pub(super) position: HistoryPosition,
    pub(super) queue: CommitQueue,
    /// The deadline for which the timer waits.
    pub(super) timer_deadline: Time,
}

impl ShardState {
    /// Returns the open shard, or the error for commands while it is not open.
    #[inline]
    pub(super) fn open(&mut self) -> Result<&mut OpenShard, ApiError> {
        match &mut self.phase {
            ShardPhase::Open(open) => Ok(open),
            phase => Err(phase.error()),
        }
    }
}

impl ShardPhase {
    /// Returns the error for commands while the shard is not open.
    #[cold]
    fn error(&self) -> ApiError {
        match self {
            Self::Recovering { error, .. } => error.clone(),
            _ => ApiError::Draining,
        }
    }
}

impl Shard {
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
            earlier_extras: ShardExtras::default(),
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

/// The reason why a shard is recovered or closed.
pub(super) enum ShardFailure {
    /// A commit failed, or its result is unknown.
    Store(StoreError),
    /// Another server is active.
    NotActive(ApiError),
    /// A panic occurred while a step was applied or released.
    Panic(String),
    /// The service is shut down.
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
