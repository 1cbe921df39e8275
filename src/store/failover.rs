//! What the service and a shared journal tell each other about failovers, apart from the [`Role`](super::Role).

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::types::Time;

use crate::sync::{AtomicU64, AtomicUsize, Mutex, Ordering, watch};
use crate::system::clock::Clock;

/// A standby must have rejected clients for this long before it replaces a server that serves nobody. A client that
/// follows its redirect reaches the active server much sooner.
const REJECTIONS_MIN: Duration = Duration::from_secs(3);
/// A longer pause ends a series of rejections. A client that cannot reach the active server returns to the standby after
/// a timeout of 2 s, or two of them.
const REJECTION_GAP_MAX: Duration = Duration::from_secs(5);

/// The failover state of a server with a shared store.
pub struct Failover {
    /// The journal writer's clock, for all times in this struct.
    clock: Clock,
    /// True while this standby expects to become active within about a second, or is taking over.
    is_takeover_near: watch::Sender<bool>,
    /// If this has a receiver when the active server closes its store, the writer keeps it up to date.
    pub(super) successor: watch::Sender<Successor>,
    /// The number of [`OpenStream`]s.
    open_streams: AtomicUsize,
    /// The number of [`OpeningShard`]s.
    opening_shards: AtomicUsize,
    /// The [`Time`] at which this server last served a client, or became active.
    served_at: AtomicU64,
    /// The first and last time in the latest series of calls that this server rejected as a standby.
    rejections: Mutex<Option<(Time, Time)>>,
}

/// The server that follows one that has shut down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Successor {
    /// The journal could not be read, or was not watched for long enough.
    Unknown,
    /// No other server is writing to the journal.
    Missing,
    /// The server with this address has taken over the journal, but does not serve requests yet.
    Loading(String),
    /// The server with this address serves requests.
    Active(String),
}

/// Counts as a client of this server until it is dropped, however long it stays silent.
pub(crate) struct OpenStream(Arc<Failover>);

/// Makes the journal writer append heartbeats without being asked, until this is dropped.
pub(crate) struct OpeningShard<'a>(&'a Failover);

impl Failover {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            is_takeover_near: watch::Sender::new(false),
            successor: watch::Sender::new(Successor::Unknown),
            open_streams: AtomicUsize::new(0),
            opening_shards: AtomicUsize::new(0),
            served_at: AtomicU64::new(clock.now().0),
            rejections: Mutex::default(),
        }
    }

    pub(super) fn set_takeover_near(&self, is_near: bool) {
        self.is_takeover_near
            .send_if_modified(|current| std::mem::replace(current, is_near) != is_near);
    }

    pub(crate) fn watch_takeover_near(&self) -> watch::Receiver<bool> {
        self.is_takeover_near.subscribe()
    }

    /// Call this before closing the store. The writer then polls the journal until the receiver is dropped.
    pub(crate) fn watch_successor(&self) -> watch::Receiver<Successor> {
        self.successor.subscribe()
    }

    /// Records that this server served a client `age` ago.
    pub(crate) fn note_served(&self, age: Duration) {
        let age_nanos = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
        let served_at = self.clock.now().0.saturating_sub(age_nanos);
        self.served_at.fetch_max(served_at, Ordering::SeqCst);
    }

    pub(crate) fn open_stream(self: &Arc<Self>) -> OpenStream {
        self.open_streams.fetch_add(1, Ordering::SeqCst);
        OpenStream(Arc::clone(self))
    }

    /// The writer only notices the result with its next request.
    pub(crate) fn open_shard(&self) -> OpeningShard<'_> {
        self.opening_shards.fetch_add(1, Ordering::SeqCst);
        OpeningShard(self)
    }

    pub(super) fn is_opening_shards(&self) -> bool {
        self.opening_shards.load(Ordering::SeqCst) > 0
    }

    /// Returns how long this server has had no client. The time in which it opens shards does not count: it cannot accept
    /// clients then, and a successor would have to open them again.
    pub(super) fn unserved_for(&self) -> Duration {
        if self.open_streams.load(Ordering::SeqCst) > 0 || self.is_opening_shards() {
            return Duration::ZERO;
        }
        self.clock.now().since(Time(self.served_at.load(Ordering::SeqCst)))
    }

    /// Records that an authorized client has asked this standby for the lock service.
    pub(crate) fn note_rejected(&self) {
        let now = self.clock.now();
        let mut rejections = self.rejections.lock();
        let first = match *rejections {
            Some((first, last)) if now.since(last) <= REJECTION_GAP_MAX => first,
            _ => now,
        };
        *rejections = Some((first, now));
    }

    /// Returns true if clients keep coming back to this standby.
    pub(super) fn is_rejecting_clients(&self) -> bool {
        let Some((first, last)) = *self.rejections.lock() else {
            return false;
        };
        last.since(first) >= REJECTIONS_MIN && self.clock.now().since(last) <= REJECTION_GAP_MAX
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.open_streams.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Drop for OpeningShard<'_> {
    fn drop(&mut self) {
        self.0.note_served(Duration::ZERO);
        self.0.opening_shards.fetch_sub(1, Ordering::SeqCst);
    }
}
