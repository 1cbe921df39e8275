//! Acquires a group of locks in a fixed order. The acquisition fails if any request fails or an earlier lock is lost.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use std::vec;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::Error;
use crate::client::state::ClientState;
use crate::lock::LockBuilder;
use crate::lock::chain::{self, ChainedResult};
use crate::lock::enclosing::Enclosing;
use crate::lock::guard::Guard;
use crate::lock::observed::{ObservedWait, is_observed};
use crate::types::LostReason;
use crate::types::refusal::RefusedReason;

/// The remaining requests' timeouts are recomputed once they are older than this, even if no key was contended, because
/// an outage also consumes the caller's deadline.
const LIMITS_AGE_MAX: Duration = Duration::from_millis(100);

/// When each request's timeout starts counting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitStart {
    Call,
    PreviousGrant,
}

/// The locks of one call, and the requests still to be granted. Dropping the group releases its locks.
pub(crate) struct LockGroup<'a> {
    client: &'a ClientState,
    pub guards: Vec<Guard>,
    /// Detects the loss of an acquired lock while the group waits for the next. Created lazily, because a group with a
    /// single lock does not need it.
    losses: Option<FuturesUnordered<BoxFuture<'static, LostReason>>>,
    /// The task's enclosing locks, followed by the locks that this group has acquired.
    pub enclosing: Enclosing,
    /// The requests that have not been granted yet, in acquisition order.
    remaining: vec::IntoIter<LockBuilder>,
    wait_start: WaitStart,
    /// The time from which the next request's timeout is measured, on the client's clock.
    wait_began: Duration,
    /// When the timeouts of the remaining requests were last computed, on the client's clock.
    limits_computed_at: Duration,
    /// False once a chained request was cancelled or reached the wrong partition. The remaining keys are then requested
    /// one at a time.
    uses_chains: bool,
    // Order: dropped after `guards`, so that a slow observer does not delay their unlocks.
    observed: Option<Box<ObservedWait>>,
}

impl<'a> LockGroup<'a> {
    pub(crate) fn new(client: &'a ClientState, mut requests: Vec<LockBuilder>, wait_start: WaitStart) -> Self {
        let now = client.clock.now();
        let observed = observe(&mut requests, now);
        Self {
            client,
            guards: Vec::with_capacity(requests.len()),
            losses: None,
            enclosing: Enclosing::current(),
            remaining: requests.into_iter(),
            wait_start,
            wait_began: now,
            limits_computed_at: now,
            uses_chains: true,
            observed,
        }
    }

    /// Sets the error that the observer gets when the group is dropped, unless all locks were granted.
    pub(crate) fn set_error(&mut self, error: &Error) {
        if let Some(wait) = &mut self.observed {
            wait.set_error(error);
        }
    }

    /// Acquires all locks and waits until their leases are confirmed. Fails as soon as one is lost, or is too close
    /// to its end to start a callback.
    ///
    /// With [`WaitStart::PreviousGrant`], `after_wait` is called on each remaining request after a slow or contended
    /// grant, so that it can update the request's timeout.
    pub(crate) async fn acquire(&mut self, mut after_wait: impl FnMut(&mut LockBuilder)) -> Result<(), Error> {
        let is_multi_key = self.remaining.len() > 1;
        loop {
            // Box this future, so that it does not increase the size of every single-lock future.
            if self.uses_chains && self.remaining.len() > 1 && Box::pin(self.add_chain(&mut after_wait)).await? {
                continue;
            }

            let Some(mut request) = self.remaining.next() else {
                break;
            };
            let client = Arc::clone(&request.inner);
            if request.options.wait_limit().is_some() {
                let now = self.client.clock.now();
                request.options().count_wait_from(self.wait_began, now);
            }
            self.enclosing.add_to_request(&mut request.options, &client);
            let guard = if is_multi_key {
                let key = request.options.key.clone();
                let result = self.unless_lost(request.send_unobserved()).await;
                result.inspect_err(|error| log_timeout(&key, error))?
            } else {
                request.send_unobserved().await?
            };
            self.push(client, guard, &mut after_wait);
        }

        self.confirm().await?;
        if let Some(wait) = self.observed.take() {
            Guard::report_grants(&mut self.guards, *wait);
            // A lock may have been lost while the observer was running.
            self.confirm().await?;
        }
        Ok(())
    }

    /// Waits until the leases of all locks are confirmed.
    async fn confirm(&mut self) -> Result<(), Error> {
        // Order: check the last lock first. Confirming it may take a round trip, during which an earlier lock can be
        // lost.
        for guard in self.guards.iter().rev() {
            guard.confirmed().await.map_err(error_of)?;
            if let Some(reason) = guard.status().read().end_reason() {
                return Err(error_of(reason.clone()));
            }
        }
        Ok(())
    }

    /// Sends the next requests as a chain, and adds the granted locks to the group. Returns false if the requests
    /// cannot be chained.
    async fn add_chain(&mut self, after_wait: &mut impl FnMut(&mut LockBuilder)) -> Result<bool, Error> {
        let sent_at = self.client.clock.now();
        let chained_requests = chain::send(self.remaining.as_slice(), &self.enclosing, self.wait_began);
        if chained_requests.is_empty() {
            return Ok(false);
        }

        // Order: wait for the results of all chained requests before requesting any key again. Until then, a later key
        // may still be held, which would violate the lock order.
        for chained in chained_requests {
            let options = Arc::clone(&chained.options);
            let result = self.unless_lost(chain::wait_for_result(chained, sent_at)).await;
            match result.inspect_err(|error| log_timeout(&options.key, error))? {
                ChainedResult::Granted(guard) => {
                    if let Some(request) = self.remaining.next() {
                        self.push(request.inner, *guard, after_wait);
                    }
                }
                ChainedResult::LostPlace => {
                    if let Some(request) = self.remaining.as_mut_slice().first_mut() {
                        request.options().has_queued_again = true;
                    }
                }
                ChainedResult::LeftOut => {}
                ChainedResult::Fallback => self.uses_chains = false,
            }
        }
        Ok(true)
    }

    /// Adds a granted lock that was requested through `client`. With `WaitStart::PreviousGrant`, also restarts the
    /// timeout for the next request.
    fn push(&mut self, client: Arc<ClientState>, guard: Guard, after_wait: &mut impl FnMut(&mut LockBuilder)) {
        let was_contended = !guard.waited().is_zero();
        self.enclosing.push(client, &guard);
        self.guards.push(guard);
        if let Some(wait) = &mut self.observed {
            wait.current = self.guards.len();
        }
        if self.wait_start == WaitStart::Call {
            return;
        }

        let now = self.client.clock.now();
        self.wait_began = now;
        if was_contended || now.saturating_sub(self.limits_computed_at) > LIMITS_AGE_MAX {
            for request in self.remaining.as_mut_slice() {
                after_wait(request);
            }
            self.limits_computed_at = self.client.clock.now();
        }
    }

    /// Awaits `answer`, but fails early if one of the group's locks is lost.
    async fn unless_lost<T>(&mut self, answer: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        tokio::select! {
            biased;
            answer = answer => answer,
            reason = self.first_loss() => Err(error_of(reason)),
        }
    }

    async fn first_loss(&mut self) -> LostReason {
        let losses = self.losses.get_or_insert_default();
        for guard in self.guards.iter().skip(losses.len()) {
            losses.push(Box::pin(guard.ending()));
        }
        match losses.next().await {
            Some(reason) => reason,
            None => pending().await,
        }
    }
}

/// Reports that `requests` are waiting since `began`, if anything observes them.
fn observe(requests: &mut [LockBuilder], began: Duration) -> Option<Box<ObservedWait>> {
    let client = &requests.first()?.inner;
    if !is_observed(client) {
        return None;
    }
    let mut wait = Box::new(ObservedWait::new(Arc::clone(client), began));
    for request in requests {
        wait.add(&request.inner, Arc::make_mut(&mut request.options));
    }
    Some(wait)
}

/// Logs the key that timed out, because the error only names it if another client blocked it. `WouldWait` also counts,
/// since it is the result when the computed timeout is zero.
fn log_timeout(key: &str, error: &Error) {
    if let Error::NotAcquired { reason, .. } = error
        && matches!(reason, RefusedReason::WaitTimeout | RefusedReason::WouldWait)
    {
        tracing::info!(key, "multi-key lock timed out");
    }
}

fn error_of(reason: LostReason) -> Error {
    match reason {
        LostReason::Closed => Error::Closed,
        _ => Error::Lost(reason),
    }
}
