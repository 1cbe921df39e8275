//! `Guard`, the application's handle to a held lock. Its state is derived only from the clock and the [`LockStatus`]
//! that the session writes.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::Error;
use crate::lock::observed::{HoldSlot, ObservedHold, ObservedWait};
use crate::lock::options::LockOptions;
use crate::lock::status::{Grant, LockStatus, StatusReader};
use crate::session::handle::LockHandle;
use crate::types::{LockState, LostReason, Outcome, OutcomeStatus, ReleaseRequest, RenewResult, Unlocked};

/// A held lock. The client renews its lease in the background, and releases it in the background when the guard is
/// dropped.
///
/// Bind the guard to a named variable such as `_guard`. Both `let _ = client.try_lock(key).await?` and
/// `if client.try_lock(key).await.is_ok()` drop it immediately, without a compiler warning, so the code that follows
/// runs without the lock.
///
/// Like any lease-based lock, it can be lost while the guard exists. Check [`is_held`](Self::is_held) or await
/// [`lost`](Self::lost), and pass the [`fencing_token`](Self::fencing_token) to the protected resource.
#[must_use = "dropping the guard releases the lock"]
pub struct Guard {
    handle: LockHandle,
    grant: Grant,
    is_marked_finished: AtomicBool,
    // Order: dropped after `handle`, so that a slow observer does not delay the unlock.
    observed: Option<Box<HoldSlot>>,
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard")
            .field("key", &self.key())
            .field("fencing_token", &self.fencing_token())
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

impl Guard {
    pub(crate) fn new(handle: LockHandle, grant: Grant) -> Self {
        Self {
            handle,
            grant,
            is_marked_finished: AtomicBool::new(false),
            observed: None,
        }
    }

    /// Ends `wait` with the grants of `guards`, which has one guard per key, and starts to observe their holds.
    pub(crate) fn report_grants(guards: &mut [Self], wait: ObservedWait) {
        let holds = wait.grant(guards.iter().map(|guard| (guard.fencing_token(), guard.status())));
        for (guard, hold) in guards.iter_mut().zip(holds) {
            guard.observed = Some(Box::new(hold));
        }
    }

    /// Call this before an unlock. Dropping the result reports the end of the hold.
    pub(crate) fn end_observation(&self, outcome: OutcomeStatus) -> Option<Box<ObservedHold>> {
        self.observed.as_ref()?.end(outcome)
    }

    /// Ends the observation without an event, because the lock outlives its caller.
    pub(crate) fn forget_observation(&self) {
        if let Some(hold) = &self.observed {
            hold.forget();
        }
    }

    pub(crate) fn options(&self) -> &Arc<LockOptions> {
        &self.handle.options
    }

    pub(crate) fn status(&self) -> &StatusReader {
        &self.handle.status
    }

    /// The key of the lock.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.handle.options.key
    }

    /// The owner name that holds the lock.
    #[must_use]
    pub fn owner(&self) -> &str {
        &self.handle.inner.owner
    }

    /// The fencing token: a number greater than that of every earlier lock on this key.
    ///
    /// Send it with each write to the protected resource, such as a database. By rejecting tokens lower than the
    /// highest it has seen, the resource blocks late writes from a client that has lost its exclusive lock. For shared
    /// locks and semaphores, see [`lowest_valid`](Self::lowest_valid).
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.grant.fencing_token
    }

    /// The lowest fencing token among the key's holders when this lock was granted. The protected resource should
    /// reject lower tokens as stale.
    ///
    /// Use this for shared locks and semaphores, where several tokens are valid at once. For an exclusive lock, it
    /// equals [`fencing_token`](Self::fencing_token).
    #[must_use]
    pub fn lowest_valid(&self) -> u64 {
        self.grant.lowest_valid
    }

    /// The ticket number that the server assigned to this lock request.
    #[must_use]
    pub fn ticket(&self) -> u64 {
        self.grant.ticket
    }

    /// The [request ID](crate::LockBuilder::request_id). Keep it secret: anyone who knows it can act as the holder.
    #[must_use]
    pub fn request_id(&self) -> [u8; 16] {
        self.handle.options.request_id
    }

    /// The lease TTL.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.grant.ttl
    }

    /// The reentrant hold count, which is 1 unless the owner has reentered the lock.
    #[must_use]
    pub fn hold_count(&self) -> u32 {
        self.grant.hold_count
    }

    /// The time that the request spent in the queue.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.grant.waited
    }

    /// This holder's index in the semaphore, from 0 to capacity - 1, or `None` if the lock is not a semaphore. No other
    /// current holder has the same index, so you can use it to pick a port or GPU.
    #[must_use]
    pub fn slot(&self) -> Option<u32> {
        self.grant.slot
    }

    /// The name of the resource assigned to this lock from the key's [pool](crate::Pool), a semaphore with named
    /// permits. `None` if none was assigned.
    ///
    /// If you acquired several permits, this is the first of [`members`](Self::members).
    #[must_use]
    pub fn member(&self) -> Option<&str> {
        self.members().first().map(String::as_str)
    }

    /// The names of the resources assigned exclusively to this lock from the key's [pool](crate::Pool), a semaphore
    /// with named permits.
    ///
    /// There is one name per acquired permit.
    #[must_use]
    pub fn members(&self) -> &[String] {
        &self.grant.members
    }

    /// Returns true if an operator has defined a [pool](crate::Pool) (a semaphore with named permits) for the key,
    /// whether or not this lock took any of its permits.
    #[must_use]
    pub fn has_pool(&self) -> bool {
        self.grant.has_pool
    }

    /// Whether the previous holder succeeded, failed or lost the lock, so that you can decide whether to clean up after
    /// it.
    ///
    /// The status is `Unspecified` unless this request was already waiting when that lock was released or lost.
    #[must_use]
    pub fn previous_outcome(&self) -> &Outcome {
        &self.grant.previous_outcome
    }

    /// Returns true if the lock is guaranteed to be held right now. This is a local check that does not contact the
    /// server.
    ///
    /// The client counts the lease from when it sent the last acknowledged renewal, and subtracts 2% for clock drift.
    /// With [`OnDisconnect::Release`](crate::OnDisconnect::Release), the client must also be connected.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.valid_for().is_zero()
    }

    /// How much longer the lock is guaranteed to be held if the server stops responding. Zero if it is not guaranteed
    /// to be held now.
    #[must_use]
    pub fn valid_for(&self) -> Duration {
        let status = self.handle.status.read();
        if status.lacks_required_stream || status.is_unlocked {
            return Duration::ZERO;
        }
        self.lease_left(&status)
    }

    /// The time left on the last acknowledged lease. It can be nonzero even if a disconnect has already released the
    /// lock. Use [`valid_for`](Self::valid_for) to learn how long the lock is guaranteed to be held.
    #[must_use]
    pub fn promised_for(&self) -> Duration {
        self.lease_left(&self.handle.status.read())
    }

    /// Tells you which reason to report if you abort your work because the lease is about to expire.
    ///
    /// - If the lock is already lost, returns the reason for that loss.
    /// - Otherwise, returns the reason that the loss will have if the lease ([`promised_for`](Self::promised_for)) runs
    ///   out.
    #[must_use]
    pub fn reason_at_lease_end(&self) -> LostReason {
        self.handle.reason_at_lease_end()
    }

    fn lease_left(&self, status: &LockStatus) -> Duration {
        match status.promised_until {
            Some(until) if status.lost_reason.is_none() => until.saturating_sub(self.handle.inner.clock.now()),
            _ => Duration::ZERO,
        }
    }

    /// Tells you whether the lease expired because this process was not running, for example during a system suspend.
    /// Returns the approximate length of that stall, or `None` if no stall caused a lock loss.
    #[must_use]
    pub fn stalled_for(&self) -> Option<Duration> {
        // After a stall, the caller may wake up before the session's task has detected it.
        self.handle.session.notice_stall();
        self.handle.status.read().stalled_for
    }

    /// The state of the lock, as known by the client.
    #[must_use]
    pub fn state(&self) -> LockState {
        let status = self.handle.status.read();
        match &status.lost_reason {
            Some(LostReason::Closed) => LockState::Closed,
            Some(LostReason::Unconfirmed) => LockState::Unknown,
            Some(_) => LockState::Unlocked,
            None if status.is_unlocked => LockState::Unlocked,
            None if !status.lacks_required_stream && !self.lease_left(&status).is_zero() => LockState::Locked,
            None => LockState::Unknown,
        }
    }

    /// Waits until the lock is guaranteed to be held.
    ///
    /// You do not need to call this before your critical section, because you get a guard only once the server has
    /// confirmed its lease. It returns immediately unless that lease has expired since, for example in a process stall.
    ///
    /// # Errors
    /// The reason for the loss, if the lock was lost first.
    pub async fn confirmed(&self) -> Result<(), LostReason> {
        // Also check the time left: after a stall, a confirmed lease may have expired by the time the response is read.
        let has_lease = |status: &LockStatus| status.is_confirmed && !self.lease_left(status).is_zero();
        let is_decided = |status: &LockStatus| status.lost_reason.is_some() || has_lease(status);
        let Ok(status) = self.handle.status.wait_for(is_decided).await else {
            return Err(LostReason::Closed);
        };
        match status.lost_reason {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    /// Waits until the lock is lost, and returns the reason. The future does not borrow the guard. It never completes
    /// if the lock is unlocked normally.
    pub fn lost(&self) -> impl Future<Output = LostReason> + Send + 'static {
        self.wait_for_reason(|status| status.lost_reason.as_ref())
    }

    /// Like [`lost`](Self::lost), but also completes when the lock of a callback is about to end.
    pub(crate) fn ending(&self) -> impl Future<Output = LostReason> + Send + 'static {
        self.wait_for_reason(LockStatus::end_reason)
    }

    fn wait_for_reason(
        &self,
        reason_of: fn(&LockStatus) -> Option<&LostReason>,
    ) -> impl Future<Output = LostReason> + Send + 'static {
        let status = self.handle.status.clone();
        async move {
            let has_ended = |status: &LockStatus| reason_of(status).is_some() || status.is_unlocked;
            match status.wait_for(has_ended).await {
                Ok(status) => match reason_of(&status) {
                    Some(reason) => reason.clone(),
                    None => std::future::pending().await,
                },
                // The session stopped without reporting a reason, because its runtime was shut down.
                Err(_) => LostReason::Closed,
            }
        }
    }

    /// Completes on the next change to the lock's status after this call, including each confirmed renewal. Only for
    /// the `ticketlock` CLI, which forwards the lease deadline to its supervisor process.
    #[doc(hidden)]
    pub fn next_change(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut status = self.handle.status.up_to_date();
        async move {
            if status.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Subscribes to this lock's events, such as disconnects and lock loss. The subscription does not borrow the guard.
    /// A slow reader sees only the latest state.
    #[must_use]
    pub fn events(&self) -> GuardEvents {
        GuardEvents {
            status: self.handle.status.clone(),
            suspended: false,
            waiters: 0,
            release_request: None,
            ended: false,
        }
    }

    /// Releases the lock and passes `outcome` to the next holder. If the result is [`Unlocked::AlreadyLost`], your
    /// critical section may have overlapped with another holder's.
    ///
    /// # Errors
    /// - Fails if the server does not respond in time. The client keeps retrying in the background for as long as the
    ///   client exists. At worst, the lock expires with its lease.
    /// - Fails if you report success for a `once` or `sequence` job, but a lost response leaves the client unable to
    ///   tell whether the server recorded it.
    pub async fn unlock(self, outcome: Outcome) -> Result<Unlocked, Error> {
        self.unlock_shared(outcome).await
    }

    /// Like [`unlock`](Self::unlock), but borrows the guard, which other code may still be reading.
    pub(crate) async fn unlock_shared(&self, outcome: Outcome) -> Result<Unlocked, Error> {
        let _reports_end = self.end_observation(outcome.status);
        if self.start_unlock(outcome)
            && let Some(answer) = self.handle.status.unlock_result().await
        {
            return answer;
        }
        // The lock had already ended, and the session has recorded the reason in the status.
        self.lost_reason().map(Unlocked::AlreadyLost).ok_or(Error::Closed)
    }

    /// Starts the unlock without waiting for the result. Returns false if the lock has already been released or lost,
    /// or an unlock is in progress.
    pub(crate) fn start_unlock(&self, outcome: Outcome) -> bool {
        self.handle.unlock(outcome)
    }

    /// Releases the lock and reports that your work ran out of time. Call this if you aborted because the
    /// [`max_hold`](crate::LockBuilder::max_hold) limit was about to expire.
    ///
    /// The server records [`LostReason::MaxHold`]. The next holder does not have to wait for the
    /// [`lock_delay`](crate::LockBuilder::lock_delay).
    ///
    /// # Errors
    /// The same errors as [`unlock`](Self::unlock).
    pub async fn unlock_at_max_hold(self) -> Result<Unlocked, Error> {
        self.handle.set_max_hold_reached();
        self.unlock(Outcome::failure(LostReason::MaxHold.to_string())).await
    }

    /// Releases the lock and reports that your job was stopped on purpose, for example by SIGTERM, so that it counts as
    /// neither a success nor a failure.
    ///
    /// The history still shows `outcome` for the [recorded run](crate::LockBuilder::record_run).
    ///
    /// This acts as a normal [`unlock`](Self::unlock) if the request set `once` or `sequence`.
    ///
    /// # Errors
    /// The same errors as `unlock`.
    pub async fn unlock_stopped(self, outcome: Outcome) -> Result<Unlocked, Error> {
        self.handle.set_stopped();
        self.unlock(outcome).await
    }

    /// Controls whether the history shows your job as [cut short by an operator](crate::LockEvent::revoked). It has
    /// an effect only if an operator has asked you to release the lock.
    ///
    /// Call this before unlocking. Pass true if you stopped because of that request, or false if the job ended for its
    /// own reasons.
    ///
    /// Without this call, the job is shown as cut short if you unlock without reporting success, or use
    /// [`unlock_stopped`](Self::unlock_stopped).
    pub fn set_stopped_by_revoke(&self, is_stopped: bool) {
        self.handle.set_stopped_by_revoke(is_stopped);
    }

    /// Declares that your callback has done all its work, so that its `Ok` counts as a success even if its
    /// [`Stop`](crate::Stop) signal has fired. Call it after the last step of a job that does not abort when cancelled.
    ///
    /// The lock stays held until the callback exits, and the call still fails if the lock is lost before that. In
    /// [`run_many`](crate::Client::run_many), call this on any one of the locks. It has no effect outside a callback.
    pub fn mark_finished(&self) {
        self.is_marked_finished.store(true, Ordering::Relaxed);
    }

    pub(crate) fn set_executing(&self, is_executing: bool) {
        self.handle.set_executing(is_executing);
    }

    pub(crate) fn is_marked_finished(&self) -> bool {
        self.is_marked_finished.load(Ordering::Relaxed)
    }

    /// Makes the unlock tell the server that the callback was stopped for this coming end.
    pub(crate) fn set_stopped_for(&self, end: &LostReason) {
        let is_max_hold = *end == LostReason::MaxHold;
        if is_max_hold {
            self.handle.set_max_hold_reached();
        }
        self.handle.set_stopped_by_revoke(!is_max_hold);
    }

    pub(crate) fn lost_reason(&self) -> Option<LostReason> {
        self.handle.status.read().lost_reason.clone()
    }

    /// Stops renewing the lock without releasing it, so that you can hand it to another process. Returns the fencing
    /// token once the server has persisted the change.
    ///
    /// The client renews the lease one last time, and the lock stays held until that lease expires. Anyone who knows
    /// the key and the token can still renew or release it.
    ///
    /// # Errors
    /// [`Error::Argument`] unless the disconnect policy is [`OnDisconnect::Lease`](crate::OnDisconnect::Lease),
    /// [`Error::Closed`] if the lock is no longer held, or another error if no server responds for 10 s. After an
    /// error, the client releases the lock.
    pub async fn detach(mut self) -> Result<u64, Error> {
        if self.handle.options.on_disconnect != Some(crate::OnDisconnect::Lease) {
            return Err(Error::Argument(
                "detach: requires a lock acquired with `OnDisconnect::Lease`".to_owned(),
            ));
        }
        // Order: wait until the lease is confirmed before detaching. Nothing would acknowledge the grant afterwards,
        // and the server withdraws unacknowledged grants.
        if self.confirmed().await.is_err() {
            return Err(Error::Closed);
        }

        let inner = &self.handle.inner;
        let call = Arc::clone(inner).send_detach(self.key().to_owned(), self.fencing_token());
        let is_stored = matches!(inner.background.run(call).await?, RenewResult::Renewed { .. });
        if !is_stored || !self.handle.session.detach(self.handle.id) {
            return Err(Error::Closed);
        }
        // Disarm the handle only now, so that dropping it on any of the error paths above releases the lock.
        *self.handle.is_ended.get_mut() = true;
        self.forget_observation();
        Ok(self.grant.fencing_token)
    }
}

/// An event that affects a held lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GuardEvent {
    /// The connection to the server was lost. The lock remains held for [`Guard::valid_for`], and the client reconnects
    /// automatically.
    Suspended,
    /// The client has reconnected, and still holds the lock.
    Resumed,
    /// Other requests are waiting for the lock. Reported only with
    /// [`LockBuilder::report_contention`](crate::LockBuilder::report_contention).
    Contended {
        /// The number of queued requests.
        waiters: u64,
    },
    /// An operator has asked you to release the lock. Finish or abort your work, then unlock.
    ReleaseRequested(ReleaseRequest),
    /// The lock is lost. This is the last event.
    Lost(LostReason),
}

/// The events of a guard, returned by [`Guard::events`].
#[derive(Debug)]
pub struct GuardEvents {
    status: StatusReader,
    suspended: bool,
    waiters: u64,
    release_request: Option<ReleaseRequest>,
    ended: bool,
}

impl GuardEvents {
    /// Returns the next event, or `None` after the lock was unlocked or lost. Cancel-safe.
    pub async fn next(&mut self) -> Option<GuardEvent> {
        loop {
            if self.ended {
                return None;
            }
            if let Some(event) = self.next_change() {
                return Some(event);
            }
            let closed = self.status.changed().await.is_err();
            if closed && self.status.read().lost_reason.is_none() {
                self.ended = true;
            }
        }
    }

    /// Compares the status with the last reported state, and returns an event for the first difference.
    fn next_change(&mut self) -> Option<GuardEvent> {
        let status = self.status.read();
        if let Some(reason) = &status.lost_reason {
            self.ended = true;
            return Some(GuardEvent::Lost(reason.clone()));
        }
        self.ended = status.is_unlocked;

        if status.is_disconnected != self.suspended {
            self.suspended = status.is_disconnected;
            return Some(if self.suspended {
                GuardEvent::Suspended
            } else {
                GuardEvent::Resumed
            });
        }

        if status.release_request != self.release_request {
            self.release_request.clone_from(&status.release_request);
            return self.release_request.clone().map(GuardEvent::ReleaseRequested);
        }

        if status.waiters != self.waiters {
            self.waiters = status.waiters;
            let waiters = self.waiters;
            return Some(GuardEvent::Contended { waiters });
        }

        None
    }
}
