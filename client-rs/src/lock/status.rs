//! The shared status of one lock, plus the results of its lock request and its unlock. The session writes them, and the
//! caller reads them.
//!
//! They share one allocation. A result wakes only the task that is waiting for it, and a status change sends no
//! notification unless a reader has waited for changes.

use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use ticketlock_proto::v1;
use tokio::sync::Notify;

use crate::log::Log;
use crate::types::job_record::JobSummary;
use crate::types::refusal::Obstacle;
use crate::types::{LostReason, Outcome, ReleaseRequest, Unlocked};
use crate::work::signal::Signal;
use crate::{Error, convert};

/// The details of a grant, as sent by the server.
#[derive(Clone, Debug)]
pub(crate) struct Grant {
    pub ticket: u64,
    pub fencing_token: u64,
    pub lowest_valid: u64,
    pub ttl: Duration,
    pub hold_count: u32,
    pub waited: Duration,
    pub previous_outcome: Outcome,
    pub slot: Option<u32>,
    pub members: Vec<String>,
    pub has_pool: bool,
}

impl Grant {
    pub(crate) fn new(wire: v1::Granted, ttl: Duration) -> Self {
        Self {
            ticket: wire.ticket,
            fencing_token: wire.fencing_token,
            lowest_valid: wire.lowest_valid,
            ttl,
            hold_count: wire.hold_count,
            waited: wire.waited.map(convert::duration).unwrap_or_default(),
            previous_outcome: wire.previous_outcome.map(convert::outcome).unwrap_or_default(),
            slot: wire.slot,
            has_pool: wire.has_pool,
            members: wire.members,
        }
    }
}

/// The client's current knowledge about one lock.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockStatus {
    /// The time until which the server guarantees the lock, on the client's clock. `None` if it has not guaranteed any
    /// time yet.
    pub promised_until: Option<Duration>,
    /// The server guarantees the full lease, because the grant was acknowledged or needed no ack. For a lock with a
    /// margin, enough of that lease must also have been left when the confirmation arrived.
    pub is_confirmed: bool,
    /// The lock requires a live stream ([`OnDisconnect::Release`](crate::OnDisconnect::Release)), and there is none.
    pub lacks_required_stream: bool,
    /// There is currently no stream to the server.
    pub is_disconnected: bool,
    /// The connection was lost while the request was waiting. The server's wait timeout does not count downtime (T4),
    /// so the client's own timer can fire first. If the client has reconnected by then, it reports `WAIT_TIMEOUT`
    /// instead of blaming the server.
    pub was_disconnected: bool,
    /// The number of waiters, as last reported by the server.
    pub waiters: u64,
    /// The latest request from an operator to release the lock.
    pub release_request: Option<ReleaseRequest>,
    /// The reason with which the lock will end within one margin, at `max_hold` or a revoke's deadline. Only set for
    /// the lock of a callback, and boxed because it rarely is.
    pub coming_end: Option<Box<LostReason>>,
    /// The client has unlocked the lock.
    pub is_unlocked: bool,
    /// Why the lock was lost. A lost lock is never regained.
    pub lost_reason: Option<LostReason>,
    /// The server's response to the unlock included the reason for the loss. This tells a real disconnect from a lock
    /// that the server has forgotten, which the client also reports as [`LostReason::Disconnected`].
    pub is_end_known_to_server: bool,
    /// The duration of the process stall during which the lease expired, if there was one.
    pub stalled_for: Option<Duration>,
    /// The other request or run that caused the server to skip this job.
    pub winner: Option<Arc<JobSummary>>,
}

impl LockStatus {
    /// Returns why the lock was lost, or else why it is about to be.
    pub(crate) fn end_reason(&self) -> Option<&LostReason> {
        self.lost_reason.as_ref().or(self.coming_end.as_deref())
    }

    /// Returns the reason for the loss if it is one that can end a lock before its lease expires.
    pub(crate) fn loss_within_lease(&self) -> Option<LostReason> {
        match self.lost_reason.as_ref()? {
            LostReason::Expired | LostReason::MaxHold | LostReason::Unconfirmed | LostReason::Closed => None,
            reason => Some(reason.clone()),
        }
    }
}

#[derive(Debug, Default)]
struct SharedStatus {
    slots: Mutex<StatusSlots>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct StatusSlots {
    status: LockStatus,
    /// Increases with each change.
    version: u64,
    /// The writer was dropped, so the status is final.
    is_closed: bool,
    /// A reader has waited for a status change, so the writer has to notify `changed`.
    is_watched: bool,
    grant: Option<Result<Grant, Error>>,
    unlock_result: Option<Result<Unlocked, Error>>,
    /// Wakes the task that is waiting for `grant` or `unlock_result`.
    caller: Option<Waker>,
    /// The last holder that a `Queued` event has named. It is only converted if the wait times out.
    blocker: Option<Box<v1::Holder>>,
    on_loss: Option<OnLoss>,
    /// Raised as soon as the status has an [`end_reason`](LockStatus::end_reason).
    stop: Option<Arc<Signal>>,
}

struct OnLoss(Box<dyn FnOnce() + Send>);

impl fmt::Debug for OnLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnLoss")
    }
}

impl SharedStatus {
    fn slots(&self) -> MutexGuard<'_, StatusSlots> {
        // No code panics while holding this mutex, so its value is consistent even if it is poisoned.
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A mutex guard that gives read access to the status.
struct LockedStatus<'a>(MutexGuard<'a, StatusSlots>);

impl Deref for LockedStatus<'_> {
    type Target = LockStatus;

    fn deref(&self) -> &LockStatus {
        &self.0.status
    }
}

/// The only writer of a lock's status.
#[derive(Debug)]
pub(crate) struct StatusWriter {
    shared: Arc<SharedStatus>,
    /// The log that records the loss of the lock.
    pub log: Log,
}

/// A reader of a lock's status.
#[derive(Clone, Debug)]
pub(crate) struct StatusReader {
    shared: Arc<SharedStatus>,
    /// The latest version that [`changed`](Self::changed) has reported.
    seen_version: u64,
}

/// The writer was dropped before the expected change.
#[derive(Debug)]
pub(crate) struct WriterDropped;

/// Creates the writer and the first reader of a new status.
pub(crate) fn channel(log: Log) -> (StatusWriter, StatusReader) {
    let shared = Arc::new(SharedStatus::default());
    let reader = StatusReader {
        shared: Arc::clone(&shared),
        seen_version: 0,
    };
    (StatusWriter { shared, log }, reader)
}

impl StatusWriter {
    pub(crate) fn set_status(&self, status: &LockStatus) {
        let mut slots = self.shared.slots();
        slots.status.clone_from(status);
        slots.version += 1;
        let is_watched = slots.is_watched;
        let on_loss = slots.on_loss.take_if(|_| status.lost_reason.is_some());
        let stop = slots.stop.take_if(|_| status.end_reason().is_some());
        drop(slots);
        if let Some(stop) = stop {
            stop.raise();
        }
        if let Some(OnLoss(callback)) = on_loss {
            callback();
        }
        if is_watched {
            self.shared.changed.notify_waiters();
        }
    }

    pub(crate) fn set_blocker(&self, holder: Box<v1::Holder>) {
        self.shared.slots().blocker = Some(holder);
    }

    /// Stores the result of the lock request. Returns the caller's waker if the caller is waiting.
    pub(crate) fn answer_request(&self, answer: Result<Grant, Error>) -> Option<Waker> {
        let mut slots = self.shared.slots();
        slots.grant = Some(answer);
        slots.caller.take()
    }

    /// Stores the result of the unlock. Returns the caller's waker if the caller is waiting.
    pub(crate) fn answer_unlock(&self, answer: Result<Unlocked, Error>) -> Option<Waker> {
        let mut slots = self.shared.slots();
        slots.unlock_result = Some(answer);
        slots.caller.take()
    }
}

impl Drop for StatusWriter {
    fn drop(&mut self) {
        let mut slots = self.shared.slots();
        slots.is_closed = true;
        let caller = slots.caller.take();
        let is_watched = slots.is_watched;
        drop(slots);
        if let Some(caller) = caller {
            caller.wake();
        }
        if is_watched {
            self.shared.changed.notify_waiters();
        }
    }
}

impl StatusReader {
    pub(crate) fn read(&self) -> impl Deref<Target = LockStatus> {
        LockedStatus(self.shared.slots())
    }

    /// Returns the last holder of `key` that the request has waited for.
    pub(crate) fn last_blocker(&self, key: &str) -> Option<Obstacle> {
        let wire = self.shared.slots().blocker.clone()?;
        Some(Obstacle::Holder(Box::new(convert::keys::last_blocker(*wire, key))))
    }

    /// Registers `callback` to run as soon as the lock is lost, replacing any earlier callback. It may run with the
    /// session's mutex held, so it must neither use nor own a client.
    pub(crate) fn on_loss(&self, callback: impl FnOnce() + Send + 'static) {
        let mut slots = self.shared.slots();
        if slots.status.lost_reason.is_none() {
            slots.on_loss = Some(OnLoss(Box::new(callback)));
            return;
        }
        drop(slots);
        callback();
    }

    /// Raises `stop` as soon as the lock is lost, or is about to end.
    pub(crate) fn raise_at_end(&self, stop: Arc<Signal>) {
        let mut slots = self.shared.slots();
        if slots.status.end_reason().is_none() {
            slots.stop = Some(stop);
            return;
        }
        drop(slots);
        stop.raise();
    }

    /// Waits for the result of the lock request: a grant or an error.
    pub(crate) fn grant(&self) -> impl Future<Output = Result<Grant, Error>> {
        self.next_answer(|slots| slots.grant.take(), || Err(Error::Closed))
    }

    /// Waits for the result of the unlock. Returns `None` if the lock has ended without one.
    pub(crate) fn unlock_result(&self) -> impl Future<Output = Option<Result<Unlocked, Error>>> {
        self.next_answer(|slots| slots.unlock_result.take().map(Some), || None)
    }

    /// Waits until `take` returns a result. If the writer is dropped first, returns the value of `if_closed`.
    fn next_answer<T>(
        &self,
        take: impl Fn(&mut StatusSlots) -> Option<T>,
        if_closed: impl Fn() -> T,
    ) -> impl Future<Output = T> {
        poll_fn(move |context| {
            let mut slots = self.shared.slots();
            match take(&mut slots) {
                Some(answer) => Poll::Ready(answer),
                None if slots.is_closed => Poll::Ready(if_closed()),
                None => {
                    slots.caller = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
    }

    /// Waits until the status satisfies `condition`, and returns it. Cancel-safe.
    pub(crate) async fn wait_for(&self, condition: impl Fn(&LockStatus) -> bool) -> Result<LockStatus, WriterDropped> {
        self.watch(|slots| condition(&slots.status).then(|| slots.status.clone()))
            .await
    }

    /// Waits until the status has changed since the last call. Cancel-safe.
    pub(crate) async fn changed(&mut self) -> Result<(), WriterDropped> {
        let seen = self.seen_version;
        let new_version = |slots: &StatusSlots| {
            if slots.version == seen {
                None
            } else {
                Some(slots.version)
            }
        };
        self.seen_version = self.watch(new_version).await?;
        Ok(())
    }

    /// Returns a reader whose [`changed`](Self::changed) reports only future changes.
    pub(crate) fn up_to_date(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            seen_version: self.shared.slots().version,
        }
    }

    /// Calls `find` immediately and after each status change, until it returns a value.
    async fn watch<T>(&self, find: impl Fn(&StatusSlots) -> Option<T>) -> Result<T, WriterDropped> {
        loop {
            // Order: register for notifications first. Otherwise, a change after the check would be missed.
            let changed = self.shared.changed.notified();
            {
                let mut slots = self.shared.slots();
                match find(&slots) {
                    Some(found) => return Ok(found),
                    None if slots.is_closed => return Err(WriterDropped),
                    None => slots.is_watched = true,
                }
            }
            changed.await;
        }
    }
}
