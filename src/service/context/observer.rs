//! The interface through which the service reports events for metrics and logs.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::cause::Cause;
use ticketlock_core::control::Notice;
use ticketlock_core::job::Run;
use ticketlock_core::output::{EffectDetails, KeyEvent};
use ticketlock_core::types::Time;

use crate::store::StoreError;

/// The facts about the end of a hold or a wait for which [`KeyEvent`] has no room.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EndDetails {
    pub cause: Option<Arc<Cause>>,
    /// True for a run that was stopped on purpose.
    pub is_stopped: bool,
    /// The request of an operator because of which a run has stopped.
    pub revoked: Option<Arc<Notice>>,
}

impl EndDetails {
    pub(crate) fn of(details: Option<&EffectDetails>) -> Self {
        let Some(details) = details else { return Self::default() };
        Self {
            cause: details.cause.clone(),
            is_stopped: details.run.as_ref().is_some_and(|run| run.is_stopped),
            revoked: details.run.as_ref().and_then(|run| run.revoked.clone()),
        }
    }
}

/// Receives the events of a shard in their order, after they were committed.
///
/// The methods are called while the shard is locked, so they must return quickly and must not call the service.
pub trait Observer: Send + Sync + 'static {
    /// The state of a key has changed, for example by a grant.
    fn key_changed(&self, shard: u32, key_event: &KeyEvent) {
        let _ = (shard, key_event);
    }

    /// A change of a key, with its details if it has some. By default, it calls [`key_changed`](Self::key_changed).
    fn key_changed_with_details(&self, shard: u32, key_event: &KeyEvent, details: Option<&EffectDetails>) {
        let _ = details;
        self.key_changed(shard, key_event);
    }

    /// The service calls this for each change of a key. `arrived` is the time of its clock at which the shard received
    /// the command, before the commit. By default, it calls
    /// [`key_changed_with_details`](Self::key_changed_with_details).
    fn key_changed_at(&self, shard: u32, key_event: &KeyEvent, details: Option<&EffectDetails>, arrived: Time) {
        let _ = arrived;
        self.key_changed_with_details(shard, key_event, details);
    }

    /// The request of a stream was refused because it must not wait. That is no change of its key.
    fn would_wait(&self, key: &str, cause: Option<&Cause>) {
        let _ = (key, cause);
    }

    /// The hold of a job has ended. This is not called for keys below the permanent prefixes, whose holders are meant
    /// to be stopped.
    fn run_ended(&self, run: &Run) {
        let _ = run;
    }

    /// The runs of a key were dropped for lack of room, although they would refuse requests.
    fn key_forgotten(&self, key: &str) {
        let _ = key;
    }

    /// A commit was successful. `took` is zero if the store reported the result at once.
    fn committed(&self, shard: u32, took: Duration, changes: usize) {
        let _ = (shard, took, changes);
    }

    /// A commit failed, or the shard could not be acquired from the store.
    fn store_failed(&self, shard: u32, error: &StoreError) {
        let _ = (shard, error);
    }

    /// A panic occurred in the shard, because of a bug. The shard is recovered from the store.
    fn panicked(&self, shard: u32, message: &str) {
        let _ = (shard, message);
    }

    /// This server has become the active one of several servers with the same store.
    fn became_active(&self) {}

    /// The shard is available. `took` is the time for which it was unavailable.
    fn opened(&self, shard: u32, epoch: u64, took: Duration) {
        let _ = (shard, epoch, took);
    }
}

/// Ignores all events of the service.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoObserver;

impl Observer for NoObserver {}
