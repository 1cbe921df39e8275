//! Reports waits and holds to the client's observer, and as `tracing` spans.
//!
//! A call only gets here if [`is_observed`] is true. The last event of a wait or hold is reported by `Drop`, so that a
//! dropped future reports it too.
//!
//! Invariant: this code runs on the caller's task, and never with a mutex held.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tracing::field::Empty;
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing::{Level, Span};

use crate::Error;
use crate::client::runtime::is_client_thread;
use crate::client::state::ClientState;
use crate::lock::notes::LockNotes;
use crate::lock::options::LockOptions;
use crate::lock::status::StatusReader;
use crate::observer::{Observation, ObservationKind};
use crate::types::key_state::Holder;
use crate::types::refusal::Obstacle;
use crate::types::{LostReason, OutcomeStatus};

const SPAN_LEVEL: Level = Level::INFO;

/// Returns true if the client has an observer, or a subscriber may want the spans.
#[inline]
pub(crate) fn is_observed(client: &ClientState) -> bool {
    // Check the level here, because even a disabled span is costly with the `log` feature of `tracing`.
    client.observer.is_some() || (SPAN_LEVEL <= STATIC_MAX_LEVEL && SPAN_LEVEL <= LevelFilter::current())
}

/// Creates a span, except on the thread that renews leases, which a blocked subscriber must not stall.
fn span_of_caller(create: impl FnOnce() -> Span) -> Span {
    if is_client_thread() { Span::none() } else { create() }
}

/// One key of a call, first while it waits and then while it is held.
struct ObservedLock {
    client: Arc<ClientState>,
    key: String,
    notes: Arc<LockNotes>,
    /// The span of the wait, and later that of the hold.
    span: Span,
    fencing_token: Option<u64>,
    waited: Duration,
}

impl ObservedLock {
    fn observation(&self, kind: ObservationKind) -> Observation {
        Observation {
            kind,
            key: self.key.clone(),
            fencing_token: self.fencing_token,
            waited: self.waited,
            held: Duration::ZERO,
            result: String::new(),
            blocker: None,
            metadata: HashMap::new(),
        }
    }

    /// Records `observation` in the span, and calls the observer inside it. Returns the observer's metadata.
    fn report(&self, mut observation: Observation) -> HashMap<String, String> {
        if !observation.result.is_empty() {
            self.span.record("result", observation.result.as_str());
        }
        if let Some(blocker) = &observation.blocker {
            self.span.record("blocker", blocker.owner.as_str());
        }
        // Enter the span even without an observer, because some subscribers end a span at its last exit.
        let _entered = self.span.enter();
        let Some(observer) = &self.client.observer else {
            return HashMap::new();
        };

        // `ticketlock-recipes` and event callbacks lock and unlock on the thread that renews leases.
        if is_client_thread() {
            let observer = Arc::clone(observer);
            let log = &self.client.transport.log;
            log.write(move || observer.notify(&mut observation));
            return HashMap::new();
        }
        observer.notify(&mut observation);
        observation.metadata
    }
}

/// The wait of one call, for one or several keys. Dropping it reports `Refused` for each, unless they were granted.
pub(crate) struct ObservedWait {
    client: Arc<ClientState>,
    /// In acquisition order.
    locks: Vec<ObservedLock>,
    /// On the client's clock.
    began: Duration,
    /// The index of the lock that the call is waiting for.
    pub current: usize,
    /// Why the call has failed. `None` if its future was dropped.
    error: Option<Error>,
}

impl ObservedWait {
    /// Starts a wait without keys. `began` is the start of the call, on the client's clock.
    pub(crate) fn new(client: Arc<ClientState>, began: Duration) -> Self {
        Self {
            client,
            locks: Vec::new(),
            began,
            current: 0,
            error: None,
        }
    }

    /// Reports `Waiting` for a request of `client`, and adds the observer's metadata to it.
    pub(crate) fn add(&mut self, client: &Arc<ClientState>, options: &mut LockOptions) {
        let key = options.key.as_str();
        let mut lock = ObservedLock {
            client: Arc::clone(client),
            key: key.to_owned(),
            notes: Arc::new(LockNotes::new(Arc::clone(&client.clock), Vec::new())),
            span: span_of_caller(|| tracing::span!(SPAN_LEVEL, "lock_wait", key, result = Empty, blocker = Empty)),
            fencing_token: None,
            waited: Duration::ZERO,
        };
        let metadata = lock.report(lock.observation(ObservationKind::Waiting));
        if !metadata.is_empty() {
            let added_names = options.add_metadata_if_it_fits(metadata, &client.owner);
            lock.notes = Arc::new(LockNotes::new(Arc::clone(&client.clock), added_names));
        }
        options.notes = Some(Arc::clone(&lock.notes));
        self.locks.push(lock);
    }

    pub(crate) fn set_error(&mut self, error: &Error) {
        self.error = Some(error.clone());
    }

    /// Reports `Granted` for each key. `grants` has their fencing tokens and statuses, in the same order.
    pub(crate) fn grant<'a>(mut self, grants: impl Iterator<Item = (u64, &'a StatusReader)>) -> Vec<HoldSlot> {
        let granted_at = self.client.clock.now();
        let mut holds = Vec::new();
        for (mut lock, (fencing_token, status)) in self.locks.drain(..).zip(grants) {
            lock.fencing_token = Some(fencing_token);
            lock.waited = granted_at.saturating_sub(self.began);
            lock.report(Observation {
                blocker: lock.notes.take_blocker(),
                ..lock.observation(ObservationKind::Granted)
            });

            let key = lock.key.as_str();
            lock.span = span_of_caller(|| tracing::span!(SPAN_LEVEL, "lock_hold", key, fencing_token, result = Empty));
            let hold = ObservedHold {
                lock,
                status: status.clone(),
                granted_at,
                unlock: None,
            };
            holds.push(HoldSlot(Mutex::new(Some(Box::new(hold)))));
        }
        holds
    }

    fn result(&self) -> &str {
        match self.error.as_ref().map(Error::reason) {
            None => "CANCELLED",
            // Only the errors of the network or a proxy have no reason.
            Some("") => "UNAVAILABLE",
            Some(reason) => reason,
        }
    }

    /// Returns the holder that the refusal names, or else the last one that the request has waited for.
    fn blocker(&self, lock: &ObservedLock) -> Option<Holder> {
        match &self.error {
            Some(Error::NotAcquired {
                obstacle: Some(Obstacle::Holder(holder)),
                ..
            }) => Some(Holder::clone(holder)),
            _ => lock.notes.take_blocker(),
        }
    }
}

impl Drop for ObservedWait {
    fn drop(&mut self) {
        let waited = self.client.clock.now().saturating_sub(self.began);
        for (index, lock) in self.locks.iter().enumerate() {
            let is_blocked = index == self.current;
            lock.report(Observation {
                waited,
                result: self.result().to_owned(),
                blocker: if is_blocked { self.blocker(lock) } else { None },
                ..lock.observation(ObservationKind::Refused)
            });
        }
    }
}

/// A guard's hold, until an unlock takes it. A callback's guard is shared, and can outlive its unlock on any thread.
pub(crate) struct HoldSlot(Mutex<Option<Box<ObservedHold>>>);

impl HoldSlot {
    /// Ends the hold, unless it has ended already. Call this before the unlock, and drop the result after it.
    pub(crate) fn end(&self, outcome: OutcomeStatus) -> Option<Box<ObservedHold>> {
        let mut hold = self.take()?;
        hold.unlock = Some(Unlock::Called(hold.unlock_call(outcome)));
        Some(hold)
    }

    /// Ends the hold without an event, because the lock outlives its caller.
    pub(crate) fn forget(&self) {
        if let Some(mut hold) = self.take() {
            hold.unlock = Some(Unlock::NotByCaller);
        }
    }

    fn take(&self) -> Option<Box<ObservedHold>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// A held lock. Dropping it reports `Released` or `Lost`.
pub(crate) struct ObservedHold {
    lock: ObservedLock,
    status: StatusReader,
    /// On the client's clock.
    granted_at: Duration,
    /// `None` while the lock is held, and if its guard is simply dropped.
    unlock: Option<Unlock>,
}

enum Unlock {
    Called(UnlockCall),
    NotByCaller,
}

/// What was known when the caller unlocked.
struct UnlockCall {
    /// On the client's clock.
    at: Duration,
    outcome: OutcomeStatus,
    loss: Option<LostReason>,
}

impl ObservedHold {
    fn unlock_call(&self, outcome: OutcomeStatus) -> UnlockCall {
        UnlockCall {
            at: self.lock.client.clock.now(),
            outcome,
            loss: self.status.read().lost_reason.clone(),
        }
    }
}

impl Drop for ObservedHold {
    fn drop(&mut self) {
        let call = match self.unlock.take() {
            Some(Unlock::Called(call)) => call,
            Some(Unlock::NotByCaller) => return,
            None => self.unlock_call(OutcomeStatus::Unspecified),
        };

        let latest_loss = self.status.read().lost_reason.clone();
        let loss = match latest_loss {
            // An unanswered unlock, or a close during the unlock, does not show that the lock was lost before.
            Some(LostReason::Unconfirmed | LostReason::Closed) => call.loss,
            latest => latest,
        };
        let (kind, result) = match (&loss, call.outcome) {
            (Some(reason), _) => (ObservationKind::Lost, reason.as_str()),
            (None, OutcomeStatus::Success) => (ObservationKind::Released, "SUCCESS"),
            (None, OutcomeStatus::Unspecified) => (ObservationKind::Released, "UNSPECIFIED"),
            (None, OutcomeStatus::Failure | OutcomeStatus::Lost) => (ObservationKind::Released, "FAILURE"),
        };
        let ended_at = match self.lock.notes.lost_at() {
            Some(lost_at) if loss.is_some() => lost_at.min(call.at),
            _ => call.at,
        };

        self.lock.report(Observation {
            held: ended_at.saturating_sub(self.granted_at),
            result: result.to_owned(),
            ..self.lock.observation(kind)
        });
    }
}
