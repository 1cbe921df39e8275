//! Client streams: single locks, sessions that multiplex many locks, and key watches.
//!
//! A stream submits commands to the shards, which push events onto its queue. Dropping a stream reports a disconnect
//! for each of its tickets.

mod lock;
mod session;
mod watch;

use std::sync::Arc;

use foldhash::fast::FixedState;
use ticketlock_core::types::DetachCause;
use tokio::sync::Semaphore;

use super::shard::{EventQueue, Shards};
use crate::sync::DashMap;

pub use lock::{LockStream, LockUpdate};
pub use session::Session;
pub use watch::WatchStream;

/// Bound: the sessions that repeat a turn notice at one time, each up to 100 times per second. Without a limit, a
/// thousand idle waiters would keep a core busy with notices alone.
const REPEATING_SESSIONS_MAX: usize = 32;

/// A callback that inspects the connection and returns why a stream ended. It is called when the stream is dropped.
pub type DetachProbe = Arc<dyn Fn() -> DetachCause + Send + Sync>;

pub(super) struct Sessions {
    shards: Arc<Shards>,
    /// The event queues of the open sessions, used to notify them when the server shuts down or steps down.
    open: DashMap<u64, Arc<EventQueue>>,
    /// Randomly seeded, because clients choose their call IDs, which are used as hash keys.
    hasher: FixedState,
    repeating_notices: Arc<Semaphore>,
}

impl Sessions {
    pub(super) fn new(shards: Arc<Shards>) -> Self {
        Self {
            hasher: FixedState::with_seed(shards.context.ids.draw()),
            shards,
            open: DashMap::default(),
            repeating_notices: Arc::new(Semaphore::new(REPEATING_SESSIONS_MAX)),
        }
    }

    pub(super) fn for_each(&self, notify: impl Fn(&EventQueue)) {
        for entry in self.open.iter() {
            notify(entry.value());
        }
    }
}
