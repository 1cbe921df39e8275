//! The guard of a lock that is held. It uses only the [`LockStatus`] that the session writes, and the clock.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use crate::Error;
use crate::lock::options::LockOptions;
use crate::lock::status::{Grant, LockStatus, StatusReader};
use crate::session::handle::LockHandle;
use crate::types::{LockState, LostReason, Outcome, ReleaseRequest, RenewResult, Unlocked};

/// A lock that is held. The client renews its lease in the background. Dropping the guard unlocks in the background.
///
/// Like every lock with a lease, it can be lost while the guard exists. Check [`is_held`](Self::is_held) or await
/// [`lost`](Self::lost), and pass the [`fencing_token`](Self::fencing_token) to the resource that the lock protects.
#[must_use = "dropping the guard gives the lock back"]
pub struct Guard {
    handle: LockHandle,
    grant: Grant,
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
        Self { handle, grant }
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

    /// The fencing token, which is greater than every earlier token of the key. If the protected resource refuses
    /// smaller tokens, it is safe even if the loss of the lock is not noticed.
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.grant.fencing_token
    }

    /// The smallest valid token of the key at the time of the grant. For an exclusive lock, this is its own token.
    #[must_use]
    pub fn lowest_valid(&self) -> u64 {
        self.grant.lowest_valid
    }

    /// The number of the ticket that acquired the lock.
    #[must_use]
    pub fn ticket(&self) -> u64 {
        self.grant.ticket
    }

    /// The [id of the request](crate::LockBuilder::request_id). Keep it secret: whoever knows it can act as the holder.
    #[must_use]
    pub fn request_id(&self) -> [u8; 16] {
        self.handle.options.request_id
    }

    /// The duration of the lease.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.grant.ttl
    }

    /// The number of claims of the hold, which is 1 unless the owner has re-entered the lock.
    #[must_use]
    pub fn hold_count(&self) -> u32 {
        self.grant.hold_count
    }

    /// The time that the request spent in the queue.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.grant.waited
    }

    /// For locks with permits: a number from 0 to capacity - 1 that no other holder of the key has.
    #[must_use]
    pub fn slot(&self) -> Option<u32> {
        self.grant.slot
    }

    /// For a key with a pool: the first of the [`members`](Self::members).
    #[must_use]
    pub fn member(&self) -> Option<&str> {
        self.members().first().map(String::as_str)
    }

    /// For a key with a pool: the names of the members that no other holder has, one for each permit. An older server
    /// only names one.
    #[must_use]
    pub fn members(&self) -> &[String] {
        &self.grant.members
    }

    /// Returns true if the key has a pool, also if this lock has no permits, and therefore no member. An older server
    /// does not tell.
    #[must_use]
    pub fn has_pool(&self) -> bool {
        self.grant.has_pool
    }

    /// The outcome that the previous holder reported.
    #[must_use]
    pub fn previous_outcome(&self) -> &Outcome {
        &self.grant.previous_outcome
    }

    /// Returns true if the lock is certainly held at this moment. This does not call the server, but checks that the
    /// lease of the last answered renewal has not ended. The client counts this lease from the time when it sent the
    /// renewal, and subtracts 2 % for clock differences. If the policy requires a connection, it must also exist. Right
    /// after a grant, the result may be false until the first renewal is answered.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.valid_for().is_zero()
    }

    /// The time for which the lock is certainly held if the server does not respond any more. Zero if it is not
    /// certainly held.
    #[must_use]
    pub fn valid_for(&self) -> Duration {
        let status = self.handle.status.read();
        if status.lacks_required_stream || status.is_unlocked {
            return Duration::ZERO;
        }
        self.lease_left(&status)
    }

    /// The remaining time of the last lease that the server confirmed, even if the connection is lost and the lock may
    /// have ended. Use this for planning only.
    #[must_use]
    pub fn promised_for(&self) -> Duration {
        self.lease_left(&self.handle.status.read())
    }

    /// Why the lock was lost, or else why it will be if [`promised_for`](Self::promised_for) runs out. This is for
    /// programs that end their work before the lease does.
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

    /// If the lease has ended while this program stood still, for example on a suspended machine: about how long that
    /// has lasted. The server is then not the cause of the loss.
    #[must_use]
    pub fn stalled_for(&self) -> Option<Duration> {
        // The caller may have woken before the task of the session.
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

    /// Waits until the server has answered the first renewal. Only then is the full lease guaranteed, so
    /// [`is_held`](Self::is_held) may be false before. This matters for a grant that had to wait.
    ///
    /// # Errors
    /// The reason that the lock was lost before that.
    pub async fn confirmed(&self) -> Result<(), LostReason> {
        // After a pause, the lease in an answer can be over when the answer is read.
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
        let status = self.handle.status.clone();
        async move {
            let has_ended = |status: &LockStatus| status.lost_reason.is_some() || status.is_unlocked;
            match status.wait_for(has_ended).await {
                Ok(LockStatus {
                    lost_reason: Some(reason),
                    ..
                }) => reason,
                Ok(_) => std::future::pending().await,
                // The session has ended without a reason, because its runtime has ended.
                Err(_) => LostReason::Closed,
            }
        }
    }

    /// Completes at the first change of the lock's status after this call, which includes each confirmed renewal. This
    /// is only for the `ticketlock` command, which passes the lease on to another process.
    #[doc(hidden)]
    pub fn next_change(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut status = self.handle.status.up_to_date();
        async move {
            if status.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Returns the events of the lock while it is held. They do not borrow the guard. If events occur faster than they
    /// are read, only the latest state is reported.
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

    /// Unlocks, and passes `outcome` to the next holder. If the result is [`Unlocked::AlreadyLost`], the work under
    /// this lock may have overlapped with the work of another holder.
    ///
    /// # Errors
    /// An error if the server did not respond in time. The client then keeps trying in the background until it is
    /// dropped. At the latest, the lock ends with its lease. For the success of a job with `once` or `sequence`, also
    /// an error if the lock has ended, but the response that would confirm the success was lost.
    pub async fn unlock(self, outcome: Outcome) -> Result<Unlocked, Error> {
        self.unlock_shared(outcome).await
    }

    /// As [`unlock`](Self::unlock), for a guard that others may still read.
    pub(crate) async fn unlock_shared(&self, outcome: Outcome) -> Result<Unlocked, Error> {
        if self.start_unlock(outcome)
            && let Some(answer) = self.handle.status.unlock_result().await
        {
            return answer;
        }
        // The session ended the lock first, and has written the reason to the status.
        self.lost_reason().map(Unlocked::AlreadyLost).ok_or(Error::Closed)
    }

    /// Returns false if the lock has ended already, or is being unlocked.
    pub(crate) fn start_unlock(&self, outcome: Outcome) -> bool {
        self.handle.unlock(outcome)
    }

    /// Unlocks after the caller has ended its work because [`max_hold`](crate::LockBuilder::max_hold) is almost over.
    /// The server counts this as the loss [`LostReason::MaxHold`], but adds no lock delay. An older server counts it as
    /// a failure.
    ///
    /// # Errors
    /// The same errors as [`unlock`](Self::unlock).
    pub async fn unlock_at_max_hold(self) -> Result<Unlocked, Error> {
        self.handle.set_max_hold_reached();
        self.unlock(Outcome::failure(LostReason::MaxHold.to_string())).await
    }

    /// Unlocks after the work was stopped on purpose, for example by SIGTERM. Its [recorded
    /// run](crate::LockBuilder::record_run) keeps `outcome`, but counts neither as a success nor as a failure. For a
    /// job with `once` or `sequence`, and on an older server, this is the same as [`unlock`](Self::unlock).
    ///
    /// # Errors
    /// The same errors as `unlock`.
    pub async fn unlock_stopped(self, outcome: Outcome) -> Result<Unlocked, Error> {
        self.handle.set_stopped();
        self.unlock(outcome).await
    }

    /// Lets the unlock state whether the work has stopped because an operator has asked for the lock. If so, its
    /// recorded run is [revoked](crate::EventDetails::revoked). Without this call, the server assumes that of any work
    /// that ends without a success after such a request.
    pub fn set_stopped_by_revoke(&self, is_stopped: bool) {
        self.handle.set_stopped_by_revoke(is_stopped);
    }

    /// Returns true if an operator has asked for the lock.
    pub(crate) fn is_release_requested(&self) -> bool {
        self.handle.status.read().release_request.is_some()
    }

    pub(crate) fn lost_reason(&self) -> Option<LostReason> {
        self.handle.status.read().lost_reason.clone()
    }

    /// Renews the lease for the last time, and keeps the lock until it ends. Everybody who knows the key and the token
    /// can still renew or unlock it. Returns the fencing token when the server has stored that the lock is detached.
    ///
    /// # Errors
    /// [`Error::Argument`] unless the policy is [`OnDisconnect::Lease`](crate::OnDisconnect::Lease), [`Error::Closed`]
    /// if the hold has already ended, and another error if no server responds for 10 s. After an error, the client
    /// releases the lock.
    pub async fn detach(mut self) -> Result<u64, Error> {
        if self.handle.options.on_disconnect != Some(crate::OnDisconnect::Lease) {
            return Err(Error::Argument(
                "only a lock with the policy `OnDisconnect::Lease` can be detached".to_owned(),
            ));
        }
        // Order: nobody acknowledges a detached lock, and the server withdraws a grant that is not acknowledged.
        if self.confirmed().await.is_err() {
            return Err(Error::Closed);
        }

        let inner = &self.handle.inner;
        let call = Arc::clone(inner).send_detach(self.key().to_owned(), self.fencing_token());
        let is_stored = matches!(inner.background.run(call).await?, RenewResult::Renewed { .. });
        if !is_stored || !self.handle.session.detach(self.handle.id) {
            return Err(Error::Closed);
        }
        // Until this is set, dropping the handle unlocks.
        *self.handle.is_ended.get_mut() = true;
        Ok(self.grant.fencing_token)
    }
}

/// An event of a lock that is held.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GuardEvent {
    /// The connection to the server is lost. The lock remains held for [`Guard::valid_for`], and the client reconnects
    /// by itself.
    Suspended,
    /// The client has reconnected, and still holds the lock.
    Resumed,
    /// Other tickets wait for the lock. Only reported if
    /// [`LockBuilder::report_contention`](crate::LockBuilder::report_contention) is set.
    Contended {
        /// The number of waiting tickets.
        waiters: u64,
    },
    /// An operator asks for the lock. Finish or interrupt the work, and unlock.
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

    /// Compares the status with what was reported so far, and returns the event for the first difference.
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
