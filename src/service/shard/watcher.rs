//! Buffers a watch's events: for each shard, a snapshot of its keys followed by its changes. A gap in the changes is
//! always reported.
//!
//! Shards push events with their mutex held, so pushing never blocks. If the bounded buffer overflows or a shard is
//! recovered, the watch receives `Resync` and a new snapshot of that shard.
//!
//! Snapshots are paginated, so that the shard's mutex is never held for long. Changes can arrive between two pages.
//! Each page has the full state of its keys at the time it was read, so a client that applies pages and changes in
//! order ends up with the current state.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Waker};

use ticketlock_core::output::{KeyEvent, KeyView};

use crate::status::ApiError;
use crate::sync::Mutex;

/// The number of keys per page of a snapshot.
pub(in crate::service) const SNAPSHOT_PAGE_KEYS: usize = 64;

/// The position of an event or a reply in the history of a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::service) struct HistoryPosition {
    pub(in crate::service) epoch: u64,
    /// The number of key events published so far in this epoch.
    pub(in crate::service) revision: u64,
}

/// A watch event. Events are ordered within a shard, but not across shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    pub shard: u32,
    /// Increases whenever the shard is acquired from the store, for example by a restarted server.
    pub epoch: u64,
    /// Increases with each change to a key in the shard, and resets with each epoch.
    pub revision: u64,
    pub kind: WatchKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchKind {
    /// The state of one key of the snapshot.
    Snapshot(Box<KeyView>),
    /// The snapshot of this shard is complete.
    SnapshotEnd,
    Changed(KeyEvent),
    /// Changes may be missing. Discard all keys of this shard, because a new snapshot follows.
    Resync,
}

/// A watch's unread events, and the progress of its per-shard snapshots.
pub(in crate::service) struct Watcher {
    pub(super) id: u64,
    /// Only keys with this prefix are watched.
    pub(in crate::service) prefix: Arc<str>,
    /// Bound: events in the buffer.
    events_max: usize,
    state: Mutex<WatcherState>,
}

struct WatcherState {
    buffer: VecDeque<WatchEvent>,
    waker: Option<Waker>,
    /// Snapshot progress, indexed by shard number.
    shards: Vec<ShardProgress>,
    /// The shards whose next snapshot page still has to be requested.
    page_requests: BTreeSet<u32>,
    /// The error that ends the watch once `buffer` is drained.
    error: Option<ApiError>,
    /// True once `error` has been returned. No more events follow.
    has_ended: bool,
}

#[derive(Default)]
struct ShardProgress {
    stage: SnapshotStage,
    /// True once a snapshot page of this shard has been added, so any later snapshot must start with `Resync`.
    has_sent_keys: bool,
    /// The number of the current snapshot. Pages of earlier snapshots are ignored.
    snapshot_number: u64,
}

#[derive(Default)]
enum SnapshotStage {
    /// The shard is not available.
    #[default]
    Unavailable,
    /// No page has been received yet. Changes are ignored, because the snapshot will include them.
    Requested,
    /// The pages up to and including this key have been received.
    Reading(Arc<str>),
    /// The snapshot is complete, and only changes follow.
    Complete,
}

pub(in crate::service) enum WatcherPoll {
    /// The next event, or `None` after the last one.
    Item(Option<Result<WatchEvent, ApiError>>),
    /// Request the next page of a snapshot from this shard, and pass it to [`Watcher::add_page`].
    RequestPage {
        shard: u32,
        snapshot_number: u64,
        /// The last key of the previous page.
        after: Option<Arc<str>>,
    },
    /// Wait until the task is woken.
    Pending,
}

impl Watcher {
    pub(in crate::service) fn new(id: u64, prefix: Arc<str>, events_max: usize, shards: usize) -> Arc<Self> {
        let state = WatcherState {
            buffer: VecDeque::new(),
            waker: None,
            shards: std::iter::repeat_with(ShardProgress::default).take(shards).collect(),
            page_requests: BTreeSet::new(),
            error: None,
            has_ended: false,
        };
        Arc::new(Self {
            id,
            prefix,
            events_max,
            state: Mutex::new(state),
        })
    }

    /// Buffers a change to a watched key.
    pub(in crate::service) fn key_changed(&self, shard: u32, position: HistoryPosition, key_event: &KeyEvent) {
        let mut state = self.state.lock();
        let is_full = state.buffer.len() >= self.events_max;
        let Some(progress) = state.progress(shard) else { return };
        match progress.stage {
            SnapshotStage::Unavailable | SnapshotStage::Requested => {}
            // Bound: events in the buffer. On overflow, drop this shard's buffered events and send a new snapshot
            // instead.
            SnapshotStage::Reading(_) | SnapshotStage::Complete if is_full => {
                state.buffer.retain(|buffered| buffered.shard != shard);
                state.start_snapshot(shard);
            }
            SnapshotStage::Reading(_) | SnapshotStage::Complete => {
                state.push(shard, position, WatchKind::Changed(key_event.clone()))
            }
        }
        state.wake();
    }

    /// Starts a new snapshot of a shard that has become available.
    pub(in crate::service) fn shard_opened(&self, shard: u32) {
        let mut state = self.state.lock();
        state.start_snapshot(shard);
        state.wake();
    }

    /// Marks a shard as unavailable. Its buffered events are kept, because they are committed.
    pub(in crate::service) fn shard_closed(&self, shard: u32) {
        let mut state = self.state.lock();
        state.page_requests.remove(&shard);
        if let Some(progress) = state.progress(shard) {
            progress.stage = SnapshotStage::Unavailable;
            progress.snapshot_number += 1;
        }
    }

    /// Ends the watch with an error, for example because the server is shutting down.
    pub(in crate::service) fn end(&self, error: ApiError) {
        let mut state = self.state.lock();
        state.error.get_or_insert(error);
        state.wake();
    }

    /// Buffers a snapshot page, or ignores it if the snapshot has restarted since the page was requested.
    pub(in crate::service) fn add_page(
        &self,
        shard: u32,
        snapshot_number: u64,
        position: HistoryPosition,
        views: &[KeyView],
    ) {
        let mut state = self.state.lock();
        let Some(progress) = state.progress(shard) else { return };
        if progress.snapshot_number != snapshot_number {
            return;
        }

        let is_first = matches!(progress.stage, SnapshotStage::Requested);
        // Only a full page can be followed by another one.
        let last_key = match views.last() {
            Some(last) if views.len() >= SNAPSHOT_PAGE_KEYS => Some(Arc::clone(&last.key)),
            _ => None,
        };
        let resync = is_first && progress.has_sent_keys;
        progress.has_sent_keys = true;
        progress.stage = match &last_key {
            Some(key) => SnapshotStage::Reading(Arc::clone(key)),
            None => SnapshotStage::Complete,
        };

        if resync {
            state.push(shard, position, WatchKind::Resync);
        }
        for view in views {
            state.push(shard, position, WatchKind::Snapshot(Box::new(view.clone())));
        }
        if last_key.is_some() {
            state.page_requests.insert(shard);
        } else {
            state.push(shard, position, WatchKind::SnapshotEnd);
        }
        state.wake();
    }

    /// Returns the next event, or what the caller must do to get one. Requests a snapshot page only if `may_read` is
    /// true.
    pub(in crate::service) fn poll(&self, context: &Context<'_>, may_read: bool) -> WatcherPoll {
        let mut state = self.state.lock();
        if let Some(event) = state.buffer.pop_front() {
            return WatcherPoll::Item(Some(Ok(event)));
        }
        if state.has_ended {
            return WatcherPoll::Item(None);
        }
        if let Some(error) = state.error.clone() {
            state.has_ended = true;
            return WatcherPoll::Item(Some(Err(error)));
        }

        while may_read && let Some(shard) = state.page_requests.pop_first() {
            let Some(progress) = state.progress(shard) else {
                continue;
            };
            let after = match &progress.stage {
                SnapshotStage::Requested => None,
                SnapshotStage::Reading(after) => Some(Arc::clone(after)),
                SnapshotStage::Unavailable | SnapshotStage::Complete => continue,
            };
            return WatcherPoll::RequestPage {
                shard,
                snapshot_number: progress.snapshot_number,
                after,
            };
        }

        state.waker = Some(context.waker().clone());
        WatcherPoll::Pending
    }
}

impl WatcherState {
    fn progress(&mut self, shard: u32) -> Option<&mut ShardProgress> {
        self.shards.get_mut(usize::try_from(shard).unwrap_or(usize::MAX))
    }

    /// Starts or restarts a shard's snapshot from the first key.
    fn start_snapshot(&mut self, shard: u32) {
        if let Some(progress) = self.progress(shard) {
            progress.stage = SnapshotStage::Requested;
            progress.snapshot_number += 1;
            self.page_requests.insert(shard);
        }
    }

    fn push(&mut self, shard: u32, position: HistoryPosition, kind: WatchKind) {
        let event = WatchEvent {
            shard,
            epoch: position.epoch,
            revision: position.revision,
            kind,
        };
        self.buffer.push_back(event);
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use ticketlock_core::output::KeyEventKind;
    use ticketlock_core::types::{LockSpec, TicketId};

    use super::*;

    fn next_page(watcher: &Watcher) -> Option<u64> {
        match watcher.poll(&Context::from_waker(Waker::noop()), true) {
            WatcherPoll::RequestPage { snapshot_number, .. } => Some(snapshot_number),
            WatcherPoll::Item(_) | WatcherPoll::Pending => None,
        }
    }

    /// The overflow may have dropped changes made after the page was read, so that page must not complete the new
    /// snapshot.
    #[test]
    fn a_page_from_before_an_overflow_is_ignored() {
        let watcher = Watcher::new(0, "".into(), 1, 1);
        watcher.shard_opened(0);
        let old = next_page(&watcher).unwrap_or_default();
        watcher.add_page(0, old, HistoryPosition::default(), &[]);
        let key_event = KeyEvent {
            kind: KeyEventKind::Queued,
            spec: Arc::new(LockSpec::exclusive("k", "x")),
            ticket: TicketId(1),
            token: None,
            waiters: 1,
            is_job: false,
            run: None,
        };
        watcher.key_changed(0, HistoryPosition::default(), &key_event);
        watcher.add_page(0, old, HistoryPosition::default(), &[]);
        assert!(next_page(&watcher).is_some_and(|number| number > old));
    }
}
