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

fn contended(key: KeyRef<'_>, now: Time) -> Option<Contended> {
    // Any of several holders of permits can make room, so none of them is the cause.
    let is_cause = |mode| key.holders_total() == 1 || mode == Mode::Shared;
    let holders = key.holders().take(TICKETS_MAX).filter(|it| is_cause(it.0.mode));
    let waiters = key.waiters().take(TICKETS_MAX).filter(|it| now.since(it.1) >= WAIT_MIN);
    let found = Contended {
        key: Arc::clone(key.name()),
        holders: holders.map(|it| Arc::clone(&it.0.owner)).collect(),
        waiters: waiters.map(|it| Arc::clone(&it.0.owner)).collect(),
    };
    Some(found).filter(|it| !it.holders.is_empty() && !it.waiters.is_empty())
}

fn cycles(keys: &[Contended]) -> Vec<Vec<Arc<str>>> {
    let mut awaited: BTreeMap<&str, Vec<&Contended>> = BTreeMap::new();
    for key in keys {
        // An owner that waits for its own key is a program with several tasks.
        for waiter in key.waiters.iter().filter(|it| !key.holders.contains(it)) {
            let of_owner = awaited.entry(waiter).or_default();
            of_owner.extend(Some(key).filter(|_| of_owner.len() < TICKETS_MAX));
        }
    }
    let (mut seen, mut cycles) = (BTreeSet::new(), Vec::new());
    for first in keys {
        let (mut open, mut path) = (vec![(first, 0)], Vec::new());
        while let Some((next, depth)) = open.pop() {
            path.truncate(depth);
            if let Some(start) = path.iter().position(|it| *it == next.key) {
                cycles.push(path.split_off(start));
                break;
            }
            if depth < CYCLE_MAX && seen.insert(&next.key) {
                path.push(Arc::clone(&next.key));
                let following = next.holders.iter().filter_map(|it| awaited.get(&**it)).flatten();
                open.extend(following.map(|it| (*it, depth + 1)));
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
