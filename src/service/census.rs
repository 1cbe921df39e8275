//! Counts the current holders and waiters of all keys for the metrics, in caller-defined groups.

use std::time::Duration;

use ticketlock_core::shard::reads::scan::KeyRef;
use ticketlock_core::types::Time;

use super::Service;

/// Bound: keys scanned each time the shard's mutex is held.
const SCAN_BATCH_SIZE: usize = 1_024;

/// Aggregate statistics for a group of keys. The durations exclude keys under `permanent-prefixes`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Census {
    pub holders: u64,
    pub waiters: u64,
    /// How many of `waiters` are blocked by a freeze.
    pub frozen_waiters: u64,
    /// The age of the oldest hold. Excludes manual holds, because those are intentionally long.
    pub oldest_hold: Duration,
    /// The age of the oldest hold, manual or not, on a key that has a waiter not blocked by a freeze.
    pub blocking_hold: Duration,
    /// The age of the oldest wait. Excludes frozen keys.
    pub oldest_wait: Duration,
}

impl Census {
    pub(crate) fn total(groups: &[Self]) -> Self {
        let mut total = Self::default();
        for group in groups {
            total.add(group);
        }
        total
    }

    fn add(&mut self, other: &Self) {
        self.holders += other.holders;
        self.waiters += other.waiters;
        self.frozen_waiters += other.frozen_waiters;
        self.oldest_hold = self.oldest_hold.max(other.oldest_hold);
        self.blocking_hold = self.blocking_hold.max(other.blocking_hold);
        self.oldest_wait = self.oldest_wait.max(other.oldest_wait);
    }
}

impl Service {
    /// Returns the statistics for `count` groups, including uncommitted changes. `group_of` maps a key to its group's
    /// index.
    pub(crate) fn census(&self, count: usize, group_of: impl Fn(&str) -> usize) -> Vec<Census> {
        let mut groups = vec![Census::default(); count];
        for shard in self.shards.iter() {
            for first in (0..).step_by(SCAN_BATCH_SIZE) {
                let has_keys = shard.peek(|rules| {
                    let Some(keys) = rules.scan(first..first + SCAN_BATCH_SIZE) else {
                        return false;
                    };
                    let now = self.clock().now();
                    for key in keys {
                        if let Some(group) = groups.get_mut(group_of(key.name())) {
                            group.add(&self.census_of_key(key, now));
                        }
                    }
                    true
                });
                if !has_keys.unwrap_or(false) {
                    break;
                }
            }
        }
        groups
    }

    fn census_of_key(&self, key: KeyRef<'_>, now: Time) -> Census {
        let mut census = Census {
            holders: key.holders_total(),
            waiters: key.waiters_total(),
            ..Census::default()
        };
        let is_queue_frozen = census.waiters > 0 && key.is_frozen();
        if is_queue_frozen {
            census.frozen_waiters = key.unpromoted_waiters();
        }
        if self.config().is_permanent(key.name()) {
            return census;
        }

        census.oldest_hold = key.held_for(now).unwrap_or_default();
        if census.waiters > census.frozen_waiters
            && let Some((_, granted_at)) = key.holders().next()
        {
            census.blocking_hold = now.since(granted_at);
        }
        if !is_queue_frozen && let Some((_, requested_at)) = key.waiters().next() {
            census.oldest_wait = now.since(requested_at);
        }
        census
    }
}
