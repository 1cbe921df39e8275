//! Finds keys whose holders wait for each other. Unlike `shard/deadlock.rs`, it also sees requests that have not asked for a check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::shard::scan::KeyRef;
use ticketlock_core::types::{Mode, Time};

use super::{Service, ServiceError};

/// Bound: contended keys that are read in all shards together.
const KEYS_MAX: usize = 8_192;
/// Bound: holders, and waiters, that are read of each key.
const TICKETS_MAX: usize = 10;
/// Bound: keys in a cycle.
const CYCLE_MAX: usize = 100;
/// The independent tasks of two programs often wait for each other's keys for a moment.
const WAIT_MIN: Duration = Duration::from_secs(5);

/// A key, and the owners that hold it and wait for it.
struct Contended {
    key: Arc<str>,
    holders: Vec<Arc<str>>,
    waiters: Vec<Arc<str>>,
}

impl Service {
    /// Returns cycles of keys. A holder of each key waits for the next one. No key is in two of them.
    pub(crate) async fn deadlocks(&self) -> Result<Vec<Vec<Arc<str>>>, ServiceError> {
        let keys_max = KEYS_MAX / self.shards().get() as usize;
        let found = self.read_shards(|_, rules, now| {
            let keys = rules.scan_contended().take(keys_max);
            Vec::from_iter(keys.filter_map(|key| contended(key, now)))
        });
        let keys = Vec::from_iter(found.await?.into_iter().flatten());
        self.pace_reads(keys.len() / 4).await;
        Ok(cycles(&keys))
    }
}

/// Returns the owners of a key that can be part of a deadlock, or `None` if it has no such holder or no such waiter.
fn contended(key: KeyRef<'_>, now: Time) -> Option<Contended> {
    let mut holders = Vec::new();
    for (spec, _) in key.holders().take(TICKETS_MAX) {
        // Any of several holders of permits can make room, so none of them is the cause.
        if key.holders_total() == 1 || spec.mode == Mode::Shared {
            holders.push(Arc::clone(&spec.owner));
        }
    }
    let mut waiters = Vec::new();
    for (spec, since) in key.waiters().take(TICKETS_MAX) {
        if now.since(since) >= WAIT_MIN {
            waiters.push(Arc::clone(&spec.owner));
        }
    }
    if holders.is_empty() || waiters.is_empty() {
        return None;
    }
    Some(Contended {
        key: Arc::clone(key.name()),
        holders,
        waiters,
    })
}

/// Finds the cycles with a depth-first search, which goes from each key to the keys for which its holders wait.
fn cycles(keys: &[Contended]) -> Vec<Vec<Arc<str>>> {
    // The keys for which each owner waits.
    let mut awaited: BTreeMap<&str, Vec<&Contended>> = BTreeMap::new();
    for key in keys {
        // An owner that waits for its own key is a program with several tasks.
        for waiter in key.waiters.iter().filter(|waiter| !key.holders.contains(waiter)) {
            let of_owner = awaited.entry(waiter).or_default();
            if of_owner.len() < TICKETS_MAX {
                of_owner.push(key);
            }
        }
    }
    let mut seen = BTreeSet::new();
    let mut cycles = Vec::new();
    for first in keys {
        let mut to_visit = vec![(first, 0)];
        let mut path = Vec::new();
        while let Some((next, depth)) = to_visit.pop() {
            path.truncate(depth);
            if let Some(start) = path.iter().position(|earlier| *earlier == next.key) {
                cycles.push(path.split_off(start));
                break;
            }
            if depth < CYCLE_MAX && seen.insert(&next.key) {
                path.push(Arc::clone(&next.key));
                for holder in &next.holders {
                    if let Some(following) = awaited.get(&**holder) {
                        to_visit.extend(following.iter().map(|key| (*key, depth + 1)));
                    }
                }
            }
        }
    }
    cycles
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: each cycle is found once, without the keys that only lead to it. Chains, and owners with several tasks, are no deadlock.
    #[test]
    fn only_cycles_are_deadlocks() {
        let keys = [
            ("before", "ann", "eve"),
            ("a", "ann", "bob"),
            ("b", "bob", "ann"),
            ("chain", "dan", "fay"),
            ("own/1", "app", "app"),
            ("own/2", "app", "app"),
            ("x", "p", "r"),
            ("y", "q", "p"),
            ("z", "r", "q"),
        ];
        let keys = keys.map(|(key, holder, waiter)| Contended {
            key: key.into(),
            holders: vec![holder.into()],
            waiters: vec![waiter.into()],
        });
        let found = Vec::from_iter(cycles(&keys).iter().map(|it| it.join(" ")));
        assert_eq!(found, ["b a", "x y z"]);
    }
}
