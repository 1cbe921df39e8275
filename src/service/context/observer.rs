//! The interface through which the service reports events for metrics and logs.

use std::time::Duration;

use ticketlock_core::cause::Cause;
use ticketlock_core::job::{ForgottenId, Run};
use ticketlock_core::output::KeyEvent;
use ticketlock_core::types::Time;

use crate::store::StoreError;

/// Receives each shard's events in order, after they are committed.
///
/// The methods are called with the shard's mutex held, so they must return quickly and must not call back into the
/// service.
pub trait Observer: Send + Sync + 'static {
    /// Called when a key's state changes, for example on a grant. `arrived` is the time on the service's clock at which
    /// the shard received the command, before the commit.
    fn key_changed(&self, shard: u32, key_event: &KeyEvent, arrived: Time) {
        let _ = (shard, key_event, arrived);
    }

    /// Called when a request on a stream is rejected because it would have to wait and asked not to. The key's state
    /// does not change.
    fn would_wait(&self, key: &str, cause: Option<&Cause>) {
        let _ = (key, cause);
    }

    /// Called when a job's hold ends. Not called for keys under `permanent-prefixes`, whose holders are expected to be
    /// stopped eventually.
    fn run_ended(&self, run: &Run) {
        let _ = run;
    }

    /// Called for each new or recovered run that failed or lost its lock, except for keys under `permanent-prefixes`.
    fn failure_recorded(&self, run: &Run) {
        let _ = run;
    }

    /// Called when the server has evicted an ID or a highest sequence, so that its job can run again.
    fn id_forgotten(&self, id: &ForgottenId) {
        let _ = id;
    }

    /// Called after a successful commit. `took` is zero if the store reported the result immediately.
    fn committed(&self, shard: u32, took: Duration, changes: usize) {
        let _ = (shard, took, changes);
    }

    /// Called when a commit fails or the shard cannot be acquired from the store.
    fn store_failed(&self, shard: u32, error: &StoreError) {
        let _ = (shard, error);
    }

    /// Called when the shard panics, which indicates a bug. The shard then recovers from the store.
    fn panicked(&self, shard: u32, message: &str) {
        let _ = (shard, message);
    }

    /// Called when this server becomes the active server of a shared store.
    fn became_active(&self) {}

    /// Called when the shard becomes available. `took` is how long it was unavailable.
    fn opened(&self, shard: u32, epoch: u64, took: Duration) {
        let _ = (shard, epoch, took);
    }
}

/// An observer that ignores all events.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoObserver;

impl Observer for NoObserver {}
