//! The streams of clients: single locks, sessions with many locks, and watches of keys.
//!
//! Streams call the shards, which add the events to the queue of the stream. If a stream is dropped, its tickets are
//! detached.

mod lock;
mod session;
mod watch;

use std::sync::Arc;

use foldhash::fast::FixedState;
use ticketlock_core::types::DetachCause;

use super::shard::{EventQueue, Shards};
use crate::sync::DashMap;

pub use lock::LockStream;
pub(crate) use lock::LockUpdate;
pub use session::Session;
pub use watch::WatchStream;

/// Returns the reason why a stream has ended. It is called when the stream is dropped, and checks the state of the
/// connection.
pub type DetachProbe = Arc<dyn Fn() -> DetachCause + Send + Sync>;

/// The open sessions of a server.
pub(super) struct Sessions {
    shards: Arc<Shards>,
    /// The queues of the open sessions, which are notified when the server shuts down.
    open: DashMap<u64, Arc<EventQueue>>,
    /// Has a random seed, because clients choose the numbers of their calls.
    hasher: FixedState,
}

impl Sessions {
    pub(super) fn new(shards: Arc<Shards>) -> Self {
        Self {
            hasher: FixedState::with_seed(shards.context.ids.draw()),
            shards,
            open: DashMap::default(),
        }
    }

    pub(super) fn for_each(&self, notify: impl Fn(&EventQueue)) {
        for entry in self.open.iter() {
            notify(entry.value());
        }
    }
}
