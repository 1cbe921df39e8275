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

/// A guarantee that was violated, with a description.
type Found = Option<(Property, String)>;

/// What a request asks for.
#[derive(Clone, Copy)]
enum Wanted {
    WholeKey,
    PoolMember,
}

/// A lock that a request of a round was granted.
struct GrantedRequest {
    /// The time at which the request was sent.
    sent_at: Duration,
    guard: Guard,
}

/// A size that a pool had before it was changed.
struct EarlierSize {
    members: usize,
    /// From this time on, the size has certainly not applied any more.
    replaced_at: Duration,
}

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
        // A restore during the round may have undone the calls of the operator.
        if let Some((property, text)) = found?
            && restores == self.restores.load(Ordering::SeqCst)
        {
            let key = round.key.into();
            let at = self.clock.now().saturating_sub(self.started_at);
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
        let (pools, _) = client.pools(&format!("{prefix}control/")).await?;
        for pool in pools {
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
    async fn request(&mut self, wanted: Wanted) -> Option<u64> {
        // The first message is the ticket of a request that waits, or `None` if it has ended.
        let (sender, mut queued) = mpsc::unbounded_channel();
        let ended = sender.clone();
        let was_suspended = Arc::clone(&self.was_suspended);
        let lock = self.client.lock(&self.key).ttl(self.ttl).wait(self.ttl * 2);
        let lock = match wanted {
            Wanted::WholeKey => lock,
            Wanted::PoolMember => lock.member(),
        };
        let lock = lock.on_queued(move |position| {
            let _ = sender.send(Some(position.ticket));
        });
        let lock = lock.on_suspended(move || was_suspended.store(true, Ordering::SeqCst));
        let sent_at = self.clock.now();
        self.requests.spawn(async move {
            let result = lock.await;
            let _ = ended.send(None);
            (sent_at, result)
        });
        queued.recv().await.flatten()
    }

    /// Returns the next grant within this time.
    async fn next_grant(&mut self, within: Duration) -> Option<GrantedRequest> {
        while let Ok(Some(ended)) = timeout(within, self.requests.join_next()).await {
            if let Ok((sent_at, Ok(guard))) = ended {
                self.grants += 1;
                return Some(GrantedRequest { sent_at, guard });
            }
        }
        None
    }

    /// Freezes the key, lets requests wait, and promotes two of them. Only those may be granted before the thaw, and they come first.
    async fn freeze(&mut self) -> Result<Found, Error> {
        let client = self.client;
        let key = self.key.clone();
        let scope = if self.random.below(2) == 0 {
            FreezeScope::Prefix(key.clone())
        } else {
            FreezeScope::Key(key.clone())
        };
        let reliable_until = self.clock.now() + FREEZE_RELIABLE;
        client.freeze(&scope, FREEZE_DURATION, NAME, NAME).await?;
        // The key may be moved to another partition while it has no tickets.
        sleep(self.random.duration_below(self.ttl)).await;
        let mut queue = Vec::new();
        for _ in 0..4 {
            if let Some(ticket) = self.request(Wanted::WholeKey).await {
                queue.push(ticket);
            }
        }
        let mut promoted = Vec::new();
        let mut held = Vec::new();
        for _ in 0..2.min(queue.len()) {
            let ticket = queue.remove(self.random.below(queue.len() as u64) as usize);
            client.promote(&key, ticket, NAME, NAME).await?;
            promoted.push(ticket);
            if let Some(granted) = self.next_grant(self.ttl / 20).await {
                held.push(granted.guard);
            }
        }
        if let Some(granted) = self.next_grant(self.ttl / 20).await {
            held.push(granted.guard);
        }
        let early = held.iter().map(Guard::ticket).find(|ticket| !promoted.contains(ticket));
        if let Some(ticket) = early
            && self.clock.now() < reliable_until
        {
            let text = format!("the ticket {ticket} was granted during a freeze, but was not promoted");
            return Ok(Some((Property::NothingLost, text)));
        }
        client.thaw(&scope, NAME, NAME).await?;
        // The tickets by their tokens, which show the order of the grants.
        let mut granted = BTreeMap::new();
        for guard in held {
            granted.insert(guard.fencing_token(), guard.ticket());
        }
        while let Some(GrantedRequest { guard, .. }) = self.next_grant(self.ttl).await {
            granted.insert(guard.fencing_token(), guard.ticket());
        }
        let is_exact = !self.was_suspended.load(Ordering::SeqCst) && self.clock.now() < reliable_until;
        if !is_exact {
            return Ok(None);
        }
        let expected = [promoted, queue].concat();
        let granted: Vec<u64> = granted.into_values().collect();
        Ok(check_order(&expected, &granted))
    }

    /// Changes a pool while its members are taken and released.
    async fn pool(&mut self) -> Result<Found, Error> {
        let client = self.client;
        let key = self.key.clone();
        let mut earlier_sizes = Vec::new();
        let mut size = 0;
        let mut held: Vec<GrantedRequest> = Vec::new();
        for _ in 0..4 {
            let mut names = BTreeSet::from(MEMBERS);
            names.retain(|_| self.random.below(2) == 0);
            // A pool needs at least one member.
            if let Some(name) = MEMBERS.get(self.random.below(4) as usize) {
                names.insert(name);
            }
            let members = PoolSize::Members(names.iter().map(|&name| name.to_owned()).collect());
            client.set_pool(&key, members, NAME, NAME).await?;
            earlier_sizes.push(EarlierSize {
                members: size,
                replaced_at: self.clock.now(),
            });
            size = names.len();
            // The key may be moved to another partition while it has no tickets.
            let pause_max = if held.is_empty() { self.ttl / 2 } else { self.ttl / 100 };
            sleep(self.random.duration_below(pause_max)).await;
            for _ in 0..2 {
                self.request(Wanted::PoolMember).await;
            }
            while let Some(grant) = self.next_grant(self.ttl / 20).await {
                held.push(grant);
            }
            held.retain(|granted| granted.guard.is_held());
            // Each size that has applied since the oldest of these requests may explain their number.
            let oldest = held.iter().map(|granted| granted.sent_at).min().unwrap_or_default();
            let mut largest = size;
            for earlier in &earlier_sizes {
                if earlier.replaced_at >= oldest {
                    largest = largest.max(earlier.members);
                }
            }
            let held_members: Vec<_> = held.iter().map(|granted| granted.guard.member()).collect();
            if let Some(found) = check_holders(&held_members, largest) {
                return Ok(Some(found));
            }
            held.retain(|_| self.random.below(2) == 0);
        }
        self.requests.shutdown().await;
        drop(held);
        sleep(self.ttl / 20).await;
        client.remove_pool(&key, NAME, NAME).await?;
        Ok(None)
    }
}

/// Checks that the tickets were granted in the expected order. Requests that have ended or were sent again do not count.
fn check_order(expected: &[u64], granted: &[u64]) -> Found {
    let position_in_queue = |ticket: &u64| expected.iter().position(|queued| queued == ticket);
    if granted.iter().filter_map(position_in_queue).is_sorted() {
        return None;
    }
    let text = format!("the tickets were granted in the order {granted:?}, but the queue was {expected:?}");
    Some((Property::Fifo, text))
}

/// Checks the holders of a pool at one moment: each has a member of its own, and there are at most `largest` of them.
fn check_holders(members: &[Option<&str>], largest: usize) -> Found {
    let distinct = BTreeSet::from_iter(members.iter().flatten());
    if distinct.len() == members.len() && members.len() <= largest {
        return None;
    }
    let text = format!(
        "the members {members:?} are held at the same time, and the pool had at most {largest} since their requests"
    );
    Some((Property::MutualExclusion, text))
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
