//! Uses lock objects in the simulation, and checks that at most one client at a time considers a lock as held.
//!
//! Each time a lock object acquires its lock, the state of the lock objects of all other clients is checked. Each of them
//! answers according to its own clock. The lock objects of a killed client do not count.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ticketlock_recipes::leased::{
    AutoRenewalListener, AutoRenewalLock, DistributedLock, LockClient, LockError, RetrySchedule,
};
use ticketlock_verify::Random;

const LEASE: Duration = Duration::from_secs(2);

/// The lock objects of all clients.
#[derive(Default)]
pub struct LockObjects {
    clients: Mutex<BTreeMap<u32, ClientLocks>>,
    grants: std::sync::atomic::AtomicUsize,
}

struct ClientLocks {
    basic: DistributedLock,
    renewing: Option<AutoRenewalLock>,
    /// True if the listener of the renewing lock was notified of a grant, and not yet of its loss.
    is_acquired: bool,
}

impl LockObjects {
    fn clients(&self) -> MutexGuard<'_, BTreeMap<u32, ClientLocks>> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call this when the client's process was killed.
    pub fn remove_client(&self, client: u32) {
        let removed = self.clients().remove(&client);
        // Dropped only after the mutex was unlocked, because destructors of lock objects may need it.
        drop(removed);
    }

    /// The number of grants to lock objects.
    #[must_use]
    pub fn grants(&self) -> usize {
        self.grants.load(std::sync::atomic::Ordering::Relaxed)
    }

    fn count_grant(&self) {
        self.grants.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }

    /// Invariant: while one client holds the basic lock, no other client considers it as held.
    fn basic_acquired(&self, client: u32) {
        self.count_grant();
        let clients = self.clients();
        let token = clients.get(&client).and_then(|own| own.basic.fencing_token());
        for (other, locks) in clients.iter().filter(|(other, _)| **other != client) {
            let is_held = locks.basic.is_held_by_current_client();
            assert!(
                !is_held,
                "client {client} acquired the basic lock with token {token:?}, but client {other} considers it as held \
                 with token {:?} for another {:?}",
                locks.basic.fencing_token(),
                locks.basic.lease_rest(),
            );
        }
    }

    /// Invariant: the same for the renewing lock, and also for what its listeners were notified of.
    fn renewing_acquired(&self, client: u32) {
        self.count_grant();
        let mut clients = self.clients();
        for (other, locks) in clients.iter().filter(|(other, _)| **other != client) {
            let is_held = locks
                .renewing
                .as_ref()
                .is_some_and(AutoRenewalLock::is_held_by_current_client);
            assert!(
                !is_held && !locks.is_acquired,
                "client {client} acquired the renewing lock, but client {other} has not lost it: held: {is_held}, \
                 listener not notified of a loss: {}",
                locks.is_acquired
            );
        }
        if let Some(locks) = clients.get_mut(&client) {
            assert!(
                !std::mem::replace(&mut locks.is_acquired, true),
                "client {client} acquired the renewing lock twice"
            );
        }
    }

    fn renewing_lost(&self, client: u32) {
        if let Some(locks) = self.clients().get_mut(&client) {
            assert!(
                std::mem::replace(&mut locks.is_acquired, false),
                "client {client} lost the renewing lock twice"
            );
        }
    }
}

struct Listener {
    objects: Arc<LockObjects>,
    client: u32,
}

impl AutoRenewalListener for Listener {
    fn on_acquired(&self) {
        self.objects.renewing_acquired(self.client);
    }

    fn on_lost(&self) {
        self.objects.renewing_lost(self.client);
    }
}

/// Uses the lock objects of one client until `is_stopping` returns true. All clients compete for the same two locks.
pub async fn use_lock_objects(
    locks: LockClient,
    client: u32,
    objects: Arc<LockObjects>,
    random: Random,
    is_stopping: impl Fn() -> bool,
) {
    let Ok(basic) = locks.create_lock("basic") else { return };
    let own = ClientLocks {
        basic: basic.clone(),
        renewing: None,
        is_acquired: false,
    };
    objects.clients().insert(client, own);
    while !is_stopping() {
        let mut renewing = None;
        if random.below(2) == 0 {
            let listener = Arc::new(Listener {
                objects: Arc::clone(&objects),
                client,
            });
            let schedule = RetrySchedule::new([Duration::from_millis(200), Duration::from_secs(1)]);
            renewing = locks
                .create_auto_renewal_lock_with("renewing", LEASE, listener, schedule)
                .ok();
            if let Some(own) = objects.clients().get_mut(&client) {
                own.renewing.clone_from(&renewing);
            }
        }
        let mut rounds = 1 + random.below(4);
        while rounds > 0 && !is_stopping() {
            rounds -= 1;
            use_basic_lock(&basic, client, &objects, &random).await;
            tokio::time::sleep(random.duration_below(Duration::from_millis(500))).await;
        }
        if let Some(lock) = renewing {
            locks.remove_lock("renewing").await;
            assert!(!lock.is_held_by_current_client(), "a removed lock is still held");
        }
    }
}

/// Acquires the basic lock in one of several ways, holds it for a while, and may change its lease.
async fn use_basic_lock(lock: &DistributedLock, client: u32, objects: &LockObjects, random: &Random) {
    let locking = lock.try_lock(LEASE, random.duration_below(Duration::from_secs(2)));
    match random.below(8) {
        // Cancels the request.
        0 => drop(tokio::time::timeout(random.duration_below(Duration::from_millis(300)), locking).await),
        // Unlocks while the request may still be waiting.
        1 => {
            let unlocking = async {
                tokio::time::sleep(random.duration_below(Duration::from_millis(300))).await;
                lock.unlock().await
            };
            let (result, _) = tokio::join!(biased; locking, unlocking);
            assert!(
                !matches!(result, Err(LockError::Busy { .. })),
                "no other call was in progress"
            );
            return;
        }
        _ => drop(locking.await),
    }
    if !lock.is_held_by_current_client() {
        return;
    }
    objects.basic_acquired(client);
    tokio::time::sleep(random.duration_below(LEASE)).await;
    if random.below(2) == 0 && lock.update_lease(LEASE * 2).await.is_ok() {
        tokio::time::sleep(random.duration_below(LEASE)).await;
    }
    // One in four locks is not released, so that its lease expires.
    if random.below(4) != 0 {
        drop(lock.unlock().await);
    }
}
