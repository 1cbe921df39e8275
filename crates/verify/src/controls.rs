//! Acts as an operator with freezes, pools and promotions, and checks the grants that the requests of the same client get meanwhile.
//!
//! Each round has a new key, and ends if a call of the operator fails, because that call may still take effect later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ticketlock_client::platform::Clock;
use ticketlock_client::{Client, Error, FreezeScope, Guard, PoolSize};
use ticketlock_history::{Property, Violation};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::{CheckReport, FoundViolation, Random};

const FREEZE_DURATION: Duration = Duration::from_secs(30);
/// A freeze is only relied on for this time, because the clocks of servers may differ.
const FREEZE_RELIABLE: Duration = Duration::from_secs(20);
const MEMBERS: [&str; 4] = ["a", "b", "c", "d"];
/// The name of the operator, and its reason.
const NAME: &str = "verify";

type Found = Option<(Property, String)>;

/// Performs and checks rounds with freezes and pools.
pub struct Controls {
    clock: Arc<dyn Clock>,
    started_at: Duration,
    /// The number of times that the store was replaced.
    restores: AtomicU64,
    report: Mutex<CheckReport>,
}

/// One round on one key.
struct Round<'a> {
    client: &'a Client,
    clock: &'a dyn Clock,
    random: &'a Random,
    key: String,
    ttl: Duration,
    /// The requests that wait, each of which returns the time at which it was sent.
    requests: JoinSet<(Duration, Result<Guard, Error>)>,
    /// True if a request has lost its connection, so that others may have passed it.
    was_suspended: Arc<AtomicBool>,
    grants: usize,
}

impl Controls {
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            started_at: clock.now(),
            clock,
            restores: AtomicU64::new(0),
            report: Mutex::default(),
        }
    }

    /// Runs one round below this prefix. It waits for at most `ttl` at a time.
    ///
    /// # Errors
    /// The error of the call that has ended the round early.
    pub async fn step(&self, client: &Client, prefix: &str, ttl: Duration, random: &Random) -> Result<(), Error> {
        let restores = self.restores.load(Ordering::SeqCst);
        let mut round = Round {
            client,
            clock: &*self.clock,
            random,
            key: format!("{prefix}control/{:016x}", random.next_u64()),
            ttl,
            requests: JoinSet::new(),
            was_suspended: Arc::default(),
            grants: 0,
        };
        let found = match random.below(2) {
            0 => round.freeze().await,
            _ => round.pool().await,
        };
        let mut report = self.report.lock().unwrap_or_else(PoisonError::into_inner);
        report.grants += round.grants;
        if let Some((property, text)) = found?.filter(|_| restores == self.restores.load(Ordering::SeqCst)) {
            let (key, at) = (round.key.into(), self.clock.now().saturating_sub(self.started_at));
            report.violations.push(FoundViolation {
                violation: Violation {
                    property,
                    key,
                    at,
                    text,
                },
                preceding_events: String::new(),
            });
        }
        Ok(())
    }

    /// Removes the pools that interrupted rounds have left. Their freezes end by themselves.
    ///
    /// # Errors
    /// The error of the first call that has failed.
    pub async fn remove_pools(client: &Client, prefix: &str) -> Result<(), Error> {
        client.flush().await;
        for pool in client.pools(&format!("{prefix}control/")).await?.0 {
            client.remove_pool(&pool.key, NAME, NAME).await?;
        }
        Ok(())
    }

    /// Call this if the store was replaced by a backup, which lacks the latest freezes and pools.
    pub fn forget_rounds(&self) {
        self.restores.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the violations since the last call.
    pub fn take_report(&self) -> CheckReport {
        std::mem::take(&mut self.report.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Round<'_> {
    /// Sends a request. Returns its ticket if it has to wait, and `None` if it has ended or was granted at once.
    async fn request(&mut self, takes_member: bool) -> Option<u64> {
        let ((sender, mut queued), was_suspended) = (mpsc::unbounded_channel(), Arc::clone(&self.was_suspended));
        let (lock, ended) = (
            self.client.lock(&self.key).ttl(self.ttl).wait(self.ttl * 2),
            sender.clone(),
        );
        let lock = if takes_member { lock.member() } else { lock };
        let lock = lock.on_queued(move |it| _ = sender.send(Some(it.ticket)));
        let (lock, now) = (
            lock.on_suspended(move || was_suspended.store(true, Ordering::SeqCst)),
            self.clock.now(),
        );
        self.requests.spawn(async move {
            let result = lock.await;
            let _ = ended.send(None);
            (now, result)
        });
        queued.recv().await.flatten()
    }

    /// Returns the next grant within this time, with the time of its request.
    async fn next_grant(&mut self, within: Duration) -> Option<(Duration, Guard)> {
        while let Ok(Some(ended)) = timeout(within, self.requests.join_next()).await {
            if let Ok((sent_at, Ok(guard))) = ended {
                self.grants += 1;
                return Some((sent_at, guard));
            }
        }
        None
    }

    /// Freezes the key, lets requests wait, and promotes two of them. Only those may be granted before the thaw, and they come first.
    async fn freeze(&mut self) -> Result<Found, Error> {
        let (client, key) = (self.client, self.key.clone());
        let scope = if self.random.below(2) == 0 {
            FreezeScope::Prefix
        } else {
            FreezeScope::Key
        };
        let (scope, reliable_until) = (scope(key.clone()), self.clock.now() + FREEZE_RELIABLE);
        client.freeze(&scope, FREEZE_DURATION, NAME, NAME).await?;
        // The key may be moved to another partition while it has no tickets.
        sleep(self.random.duration_below(self.ttl)).await;
        let mut queue = Vec::new();
        for _ in 0..4 {
            queue.extend(self.request(false).await);
        }
        let (mut promoted, mut held) = (Vec::new(), Vec::new());
        for _ in 0..2.min(queue.len()) {
            let ticket = queue.remove(self.random.below(queue.len() as u64) as usize);
            client.promote(&key, ticket, NAME, NAME).await?;
            promoted.push(ticket);
            held.extend(self.next_grant(self.ttl / 20).await.map(|it| it.1));
        }
        held.extend(self.next_grant(self.ttl / 20).await.map(|it| it.1));
        let early = held.iter().map(Guard::ticket).find(|it| !promoted.contains(it));
        if let Some(ticket) = early.filter(|_| self.clock.now() < reliable_until) {
            let text = format!("the ticket {ticket} was granted during a freeze, but was not promoted");
            return Ok(Some((Property::NothingLost, text)));
        }
        client.thaw(&scope, NAME, NAME).await?;
        let mut granted = BTreeMap::from_iter(held.into_iter().map(|it| (it.fencing_token(), it.ticket())));
        while let Some((_, guard)) = self.next_grant(self.ttl).await {
            granted.insert(guard.fencing_token(), guard.ticket());
        }
        let is_exact = !self.was_suspended.load(Ordering::SeqCst) && self.clock.now() < reliable_until;
        Ok(check_order(&[promoted, queue].concat(), &Vec::from_iter(granted.into_values())).filter(|_| is_exact))
    }

    /// Changes a pool while its members are taken and released.
    async fn pool(&mut self) -> Result<Found, Error> {
        let (client, key) = (self.client, self.key.clone());
        // Each earlier size with the time from which it has certainly not applied any more, and the present one.
        let (mut sizes, mut size) = (Vec::new(), 0);
        let mut held: Vec<(Duration, Guard)> = Vec::new();
        for _ in 0..4 {
            let mut names = BTreeSet::from(MEMBERS);
            names.retain(|_| self.random.below(2) == 0);
            names.extend(MEMBERS.get(self.random.below(4) as usize));
            let members = PoolSize::Members(names.iter().map(|&it| it.to_owned()).collect());
            client.set_pool(&key, members, NAME, NAME).await?;
            sizes.push((self.clock.now(), std::mem::replace(&mut size, names.len())));
            // The key may be moved to another partition while it has no tickets.
            sleep(
                self.random
                    .duration_below(self.ttl / if held.is_empty() { 2 } else { 100 }),
            )
            .await;
            for _ in 0..2 {
                self.request(true).await;
            }
            while let Some(grant) = self.next_grant(self.ttl / 20).await {
                held.push(grant);
            }
            held.retain(|(_, guard)| guard.is_held());
            let oldest = held.iter().map(|it| it.0).min().unwrap_or_default();
            let largest = sizes
                .iter()
                .filter(|it| it.0 >= oldest)
                .fold(size, |largest, it| largest.max(it.1));
            if let Some(found) = check_holders(&Vec::from_iter(held.iter().map(|it| it.1.member())), largest) {
                return Ok(Some(found));
            }
            held.retain(|_| self.random.below(2) == 0);
        }
        self.requests.shutdown().await;
        drop(held);
        sleep(self.ttl / 20).await;
        client.remove_pool(&key, NAME, NAME).await.map(|_| None)
    }
}

/// Requests that have ended or were sent again do not count.
fn check_order(expected: &[u64], granted: &[u64]) -> Found {
    let is_ordered = granted
        .iter()
        .filter_map(|it| expected.iter().position(|ticket| ticket == it))
        .is_sorted();
    let text = || format!("the tickets were granted in the order {granted:?}, but the queue was {expected:?}");
    (!is_ordered).then(|| (Property::Fifo, text()))
}

/// `members` are those of holders at the same time.
fn check_holders(members: &[Option<&str>], largest: usize) -> Found {
    let distinct = BTreeSet::from_iter(members.iter().flatten());
    let text = || {
        format!(
            "the members {members:?} are held at the same time, and the pool had at most {largest} since their requests"
        )
    };
    (distinct.len() < members.len() || members.len() > largest).then(|| (Property::MutualExclusion, text()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: each rule is found to be violated, and only then.
    #[test]
    fn violations_are_found() {
        assert!(check_order(&[3, 1, 2], &[3, 9, 2]).is_none());
        assert!(check_order(&[3, 1, 2], &[1, 3, 2]).is_some());
        assert!(check_holders(&[Some("a"), Some("b")], 2).is_none());
        assert!(check_holders(&[Some("a"), Some("b")], 1).is_some());
        assert!(check_holders(&[Some("a"), Some("a")], 2).is_some());
        assert!(check_holders(&[None], 2).is_some());
    }
}
