//! Leader election: the holder of a lock is the leader, and all clients can read its name.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::clock::with_jitter;
use crate::guard::{LockGuard, Released};
use crate::locks::{Locks, NotAcquired};
use crate::request::{AcquireRequest, owner_name};
use crate::store::{LockStore, StoreError};

/// The pause between two requests for the current leader if the store sends no notifications, and between two attempts to become
/// the leader if the store has no queue.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An election for a key. On a Ticketlock server and in etcd, candidates are elected in the order of their requests.
///
/// With a Ticketlock server, use `client.lock(key).lead(work)` of `ticketlock-client` instead. It tells the work to stop, awaits
/// it, and queues again. The `select!` below drops the work after a loss, wherever that has got to.
///
/// ```no_run
/// # async fn f(store: std::sync::Arc<dyn ticketlock_recipes::LockStore>) -> Result<(), ticketlock_recipes::StoreError> {
/// use ticketlock_recipes::leased::Election;
///
/// let election = Election::new(store, "leaders/reports");
/// let leadership = election.campaign("node-7").await?;
/// tokio::select! {
///     reason = leadership.lost() => eprintln!("no longer the leader: {reason}"),
///     // … do the work of the leader, and pass leadership.fencing_token() with each write …
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Election {
    locks: Locks,
    key: String,
    ttl: Duration,
}

/// The current leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The name that the leader passed to [`Election::campaign`].
    pub name: String,
    /// The fencing token, which increases with each new leader.
    pub fencing_token: u64,
}

impl Election {
    /// Creates an election for this key. Must be called in a tokio runtime.
    #[must_use]
    pub fn new(store: Arc<dyn LockStore>, key: impl Into<String>) -> Self {
        Self {
            locks: Locks::new(store),
            key: key.into(),
            ttl: Duration::from_secs(30),
        }
    }

    /// Sets the duration of the leader's lease, 100 ms to 24 h. If a leader crashes, the next one is elected after this time.
    /// Default: 30 s.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Waits until the candidate `name` is elected. Dropping the future withdraws the candidate.
    ///
    /// # Errors
    /// If the store refuses the request, or is unavailable for more than 15 seconds.
    pub async fn campaign(&self, name: impl Into<String>) -> Result<Leadership, StoreError> {
        let mut request = AcquireRequest::unique(self.key.clone(), Some(&name.into()), self.ttl);
        request.wait = None;
        request.is_renewed = true;
        match self.locks.acquire(request, POLL_INTERVAL).await {
            Ok(acquired) => Ok(Leadership {
                guard: LockGuard::new(acquired),
            }),
            // Without a deadline, only a cancelled wait ends with `Held`.
            Err(NotAcquired::Held(_)) => Err(StoreError::Cancelled),
            Err(NotAcquired::Failed { error, .. }) => Err(error),
        }
    }

    /// Returns the current leader, or `None` if there is none.
    ///
    /// # Errors
    /// If the store did not respond.
    pub async fn leader(&self) -> Result<Option<Leader>, StoreError> {
        let holder = self.locks.inspect(&self.key).await?;
        Ok(holder.map(|holder| Leader {
            name: owner_name(&holder.owner).to_owned(),
            fencing_token: holder.token,
        }))
    }

    /// Observes the election. The observer returns the current leader first, and then each change. If there are several changes
    /// between two calls, only the latest one is reported.
    pub async fn observe(&self) -> ElectionObserver {
        ElectionObserver {
            election: self.clone(),
            changes: self.locks.changes(&self.key).await,
            reported: None,
        }
    }
}

/// The leadership of an elected candidate. Dropping it resigns in the background.
#[derive(Debug)]
#[must_use = "dropping a `Leadership` makes this candidate resign as leader"]
pub struct Leadership {
    guard: LockGuard,
}

impl Leadership {
    /// Returns true if this process is certainly the leader at this moment. Does not send a request to the store.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.guard.is_held()
    }

    /// The fencing token, which is greater than the token of every earlier leader.
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.guard.fencing_token()
    }

    /// Returns a future that completes with the reason when the leadership is lost. It never completes after
    /// [`resign`](Self::resign).
    pub fn lost(&self) -> impl Future<Output = String> + Send + 'static {
        self.guard.lost()
    }

    /// Ends the leadership, so that the next candidate is elected.
    ///
    /// # Errors
    /// If the store did not respond in time. The leadership then ends in the background, or when its lease expires.
    pub async fn resign(self) -> Result<Released, StoreError> {
        self.guard.unlock().await
    }
}

/// Reports the leaders of an election. Created by [`Election::observe`].
#[derive(Debug)]
pub struct ElectionObserver {
    election: Election,
    changes: Option<watch::Receiver<()>>,
    /// The leader that was reported last; `None` before the first report.
    reported: Option<Option<Leader>>,
}

impl ElectionObserver {
    /// Waits for the next change and returns the leader, or `None` if there is none. It can be called again after an error. This
    /// method is cancel-safe.
    ///
    /// # Errors
    /// If the store did not respond.
    pub async fn next(&mut self) -> Result<Option<Leader>, StoreError> {
        loop {
            let leader = self.election.leader().await?;
            if self.reported.as_ref() != Some(&leader) {
                self.reported = Some(leader.clone());
                return Ok(leader);
            }
            self.wait_for_next_poll().await;
        }
    }

    async fn wait_for_next_poll(&mut self) {
        // Databases send notifications only for releases, but not for new leaders or expired leases.
        let max_pause = if self.election.locks.store.is_server() {
            POLL_INTERVAL * 20
        } else {
            POLL_INTERVAL
        };
        match &mut self.changes {
            Some(changes) => {
                let changed = tokio::time::timeout(with_jitter(max_pause), changes.changed()).await;
                if matches!(changed, Ok(Err(_))) {
                    // The subscription has ended.
                    self.changes = self.election.locks.changes(&self.election.key).await;
                    tokio::time::sleep(with_jitter(POLL_INTERVAL)).await;
                }
            }
            None => tokio::time::sleep(with_jitter(POLL_INTERVAL)).await,
        }
    }
}
