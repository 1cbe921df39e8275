//! The requests of one round.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ticketlock_client::platform::Clock;
use ticketlock_client::{Availability, Client, Error, Guard, LockBuilder, Outcome, RefusedReason, Unlocked};
use ticketlock_history::Property;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::Random;

/// The operator name and the reason for all operator calls.
pub(super) const NAME: &str = "verify";

/// A guarantee that was violated, with a description.
pub(super) type Found = Option<(Property, String)>;

/// What a request asks for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    WholeKey,
    /// A `capacity` of 0 accepts any slot.
    Members {
        permits: u32,
        capacity: u32,
    },
}

/// A lock that a request of a round was granted.
pub(super) struct GrantedRequest {
    pub wanted: Wanted,
    /// The time at which the request was sent.
    pub sent_at: Duration,
    pub guard: Guard,
}

/// One round on one key.
pub(super) struct Round<'a> {
    pub client: &'a Client,
    pub clock: &'a dyn Clock,
    pub random: &'a Random,
    pub key: String,
    pub ttl: Duration,
    pub grants: usize,
    /// The number of requests that an operator has removed from the queue.
    pub removals: usize,
    /// The requests that wait.
    requests: JoinSet<Result<GrantedRequest, Error>>,
    /// True if a request has lost its connection, so that others may have overtaken it.
    was_suspended: Arc<AtomicBool>,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        client: &'a Client,
        clock: &'a dyn Clock,
        random: &'a Random,
        key: String,
        ttl: Duration,
    ) -> Self {
        Self {
            client,
            clock,
            random,
            key,
            ttl,
            grants: 0,
            removals: 0,
            requests: JoinSet::new(),
            was_suspended: Arc::default(),
        }
    }

    pub(super) fn lock(&self, wanted: Wanted) -> LockBuilder {
        let lock = self.client.lock(&self.key).ttl(self.ttl).wait(self.ttl * 2);
        match wanted {
            Wanted::WholeKey => lock,
            Wanted::Members { permits, capacity } => lock.permits(permits, capacity),
        }
    }

    /// Sends a request. Returns its ticket if it has to wait, and `None` if it has ended or was granted at once.
    pub(super) async fn request(&mut self, wanted: Wanted) -> Option<u64> {
        // The channel's first message is the ticket if the request is queued, or `None` if it finishes without
        // queueing.
        let (sender, mut queued) = mpsc::unbounded_channel();
        let ended = sender.clone();
        let was_suspended = Arc::clone(&self.was_suspended);
        let lock = self.lock(wanted).on_queued(move |position| {
            let _ = sender.send(Some(position.ticket));
        });
        let lock = lock.on_suspended(move || was_suspended.store(true, Ordering::SeqCst));
        let sent_at = self.clock.now();
        self.requests.spawn(async move {
            let result = lock.await;
            let _ = ended.send(None);
            let guard = result?;
            Ok(GrantedRequest { wanted, sent_at, guard })
        });
        queued.recv().await.flatten()
    }

    /// Returns the next grant within this time.
    pub(super) async fn next_grant(&mut self, within: Duration) -> Option<GrantedRequest> {
        while let Ok(Some(ended)) = timeout(within, self.requests.join_next()).await {
            match ended {
                Ok(Ok(granted)) => {
                    self.grants += 1;
                    return Some(granted);
                }
                Ok(Err(error)) if is_refusal(&error, RefusedReason::Revoked) => self.removals += 1,
                _ => {}
            }
        }
        None
    }

    pub(super) async fn cancel_requests(&mut self) {
        self.requests.shutdown().await;
    }

    pub(super) fn was_suspended(&self) -> bool {
        self.was_suspended.load(Ordering::SeqCst)
    }

    /// Sleeps for a random time below `longest`. If the key has no tickets, this lets it be moved to another partition.
    pub(super) async fn pause(&self, longest: Duration) {
        sleep(self.random.duration_below(longest)).await;
    }

    /// Returns `Unknown` if the call fails, for example because the token may not inspect the key.
    pub(super) async fn availability(&self) -> Availability {
        let read = self.client.get(&self.key).await;
        read.map_or(Availability::Unknown, |info| info.availability)
    }
}

pub(super) fn is_refusal(error: &Error, reason: RefusedReason) -> bool {
    error.reason() == reason.as_str()
}

/// Returns true if a call has had no effect, because the token lacks its permission.
pub(super) fn is_denied(error: &Error) -> bool {
    error.reason() == "PERMISSION_DENIED"
}

/// Returns an error unless the server has confirmed that this unlock has ended the lock.
pub(super) async fn unlock(guard: Guard, outcome: Outcome) -> Result<(), Error> {
    match guard.unlock(outcome).await? {
        Unlocked::Unlocked => Ok(()),
        Unlocked::AlreadyLost(reason) => Err(Error::Lost(reason)),
    }
}
