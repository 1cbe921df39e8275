//! Keeps `close` from releasing the lock of a `with_lock` callback while that callback is executing.
//!
//! Such a callback is cancelled by never polling it again, so `close` only has to wait for a poll in progress. It does
//! not wait for a future that nobody polls, or for a callback that is itself awaiting `close`.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use super::signal::{Link, Signal};
use crate::lock::guard::Guard;
use crate::types::{LostReason, Outcome};

/// Awaits `work`, but stops polling it once the lock of `guard` is lost. `closing` is the signal of the guard's client.
pub(crate) async fn while_held<F: Future>(guard: &Guard, closing: &Arc<Signal>, work: F) -> F::Output {
    let mut work = pin!(work);
    let follower = Arc::<Signal>::default();
    poll_fn(|context| {
        // Order: delay `close` first, so that it waits for every lock that it leaves held.
        let _poll = PollInProgress {
            guard,
            _delays_close: follower.follow(Arc::clone(closing)),
        };
        guard.set_executing(true);
        if guard.lost_reason().is_some() {
            return Poll::Pending;
        }
        work.as_mut().poll(context)
    })
    .await
}

/// When dropped, starts the unlock that `close` has left out. `close` then waits for that unlock.
struct PollInProgress<'a> {
    guard: &'a Guard,
    _delays_close: Link,
}

impl Drop for PollInProgress<'_> {
    fn drop(&mut self) {
        self.guard.set_executing(false);
        if self.guard.lost_reason() == Some(LostReason::Closed) {
            self.guard.start_unlock(Outcome::default());
        }
    }
}
