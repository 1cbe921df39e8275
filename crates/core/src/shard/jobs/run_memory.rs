//! The run history of all keys, and the limits on it (rules R1, R7).
//!
//! A ceiling on protected IDs never evicts a run. It only ends an ID's protection, and the ordinary limits then decide
//! how long the run lasts. That decision is not persisted, because `restore` can make it again.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

use crate::command::CommandError;
use crate::job::{Run, RunLimits};
use crate::shard::jobs::fair_budget::{Age, FairBudget, Usage};
use crate::shard::jobs::key_runs::KeyRuns;
use crate::shard::jobs::protection_budget::{Protection, ProtectionBudget};

/// Bound: how many IDs lose their protection at a time for each of the possible reasons. The rest follow with later
/// requests.
const UNPROTECTED_AT_ONCE_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct RunMemory {
    limits: RunLimits,
    by_key: BTreeMap<Arc<str>, KeyRuns>,
    /// Stands in for any key without runs.
    empty: KeyRuns,
    budgets: Budgets,
}

/// Invariant: each key is in exactly one of the first three budgets.
#[derive(Debug, Default, PartialEq, Eq)]
struct Budgets {
    /// The keys with a protected ID.
    protected: ProtectionBudget,
    /// The keys with a binding run. They have their own budget, so that other keys cannot evict them.
    binding_keys: FairBudget,
    other_keys: FairBudget,
    /// The older runs that are retained only for an unprotected ID or a correction.
    ids: FairBudget,
}

impl RunMemory {
    pub(crate) fn new(limits: RunLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    pub(crate) fn limits(&self) -> RunLimits {
        self.limits
    }

    pub(crate) fn of_key(&self, key: &str) -> &KeyRuns {
        self.by_key.get(key).unwrap_or(&self.empty)
    }

    pub(crate) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a [Arc<Run>]> {
        let from_prefix = self.by_key.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let matching = from_prefix.take_while(move |(key, _)| key.starts_with(prefix));
        matching.map(|(_, runs)| runs.all())
    }

    /// Returns true if keys may have been evicted. Keys with a protected ID count too, because they may have been in
    /// `binding_keys` when it was full.
    pub(crate) fn is_full(&self) -> bool {
        let binding_keys = self.budgets.binding_keys.total() + self.budgets.protected.key_count();
        binding_keys.max(self.budgets.other_keys.total()) >= self.limits.keys_max
    }

    /// Adds the runs loaded from a store, which can be in any order.
    pub(crate) fn restore(&mut self, mut runs: Vec<Arc<Run>>, unix_seconds: u64) {
        runs.sort_unstable_by_key(|run| run.token);
        for run in runs {
            self.by_key.entry(Arc::clone(&run.spec.key)).or_default().insert(run);
        }
        for runs in self.by_key.values_mut() {
            limit_protection(runs, &self.limits, unix_seconds, usize::MAX);
        }
        self.budgets = self.count_budgets();
        self.enforce_shard_ceiling(usize::MAX);
    }

    /// Adds a run without evicting any. If it replaces a run with the same token, returns the old run.
    pub(crate) fn insert(&mut self, run: Arc<Run>, unix_seconds: u64) -> Option<Arc<Run>> {
        let key = Arc::clone(&run.spec.key);
        let limits = self.limits;
        let replaced = self.change(&key, |runs| {
            let replaced = runs.insert(run);
            limit_protection(runs, &limits, unix_seconds, UNPROTECTED_AT_ONCE_MAX);
            replaced
        });
        self.expire_protection(unix_seconds);
        self.enforce_shard_ceiling(UNPROTECTED_AT_ONCE_MAX);
        replaced
    }

    /// Ends the expired protection of some IDs of one key, so that keys without requests free their part of the
    /// ceiling.
    pub(crate) fn expire_protection(&mut self, unix_seconds: u64) {
        if let Some(key) = self.budgets.protected.next_expired(unix_seconds).cloned() {
            self.change(&key, |runs| runs.expire(unix_seconds, UNPROTECTED_AT_ONCE_MAX));
        }
    }

    fn enforce_shard_ceiling(&mut self, count_max: usize) {
        for _ in 0..count_max {
            if self.budgets.protected.total() <= self.limits.protected_max {
                return;
            }
            let Some(key) = self.budgets.protected.next_victim().cloned() else {
                return;
            };
            self.change(&key, KeyRuns::unprotect_oldest_unpinned);
        }
    }

    /// Returns true if one more pinned ID of this key fits under both ceilings.
    pub(crate) fn can_pin(&self, key: &str) -> bool {
        let pinned = self.of_key(key).pinned_count();
        let added = amount_of(pinned + 1, &self.limits) - amount_of(pinned, &self.limits);
        pinned < self.limits.protected_per_key_max
            && self.budgets.protected.pinned_total() + added <= self.limits.protected_max
    }

    /// Returns the error for a new ID of this key, if pinned IDs leave no room for it. A key with few pinned IDs is not
    /// the reason why its shard is full, and the ordinary limits have room for its new ID.
    pub(crate) fn refusal_of_new_id(&self, key: &str) -> Option<CommandError> {
        let pinned = self.of_key(key).pinned_count();
        let limits = &self.limits;
        let is_key_full = pinned >= limits.protected_per_key_max;
        let is_large = pinned >= limits.ids_per_key_max.max(limits.runs_per_key_max);
        let is_protection_on = limits.protected_per_key_max > 0 && limits.protected_max > 0;
        let is_refused = is_protection_on && (is_key_full || (is_large && !self.can_pin(key)));
        is_refused.then_some(CommandError::TooManyJobIds { pinned, is_key_full })
    }

    /// Evicts the key's oldest evictable run, if any. Unprotected IDs are spared unless the key exceeds
    /// `ids_per_key_max`.
    pub(crate) fn remove_excess_run(&mut self, key: &Arc<str>) -> Option<Arc<Run>> {
        let runs = self.of_key(key);
        let token = runs.excess_run(self.limits.runs_per_key_max, self.limits.ids_per_key_max)?;
        self.change(key, |runs| runs.remove(token))
    }

    /// Evicts one run that is retained only for an unprotected ID, if the shard exceeds `ids_max`.
    pub(crate) fn remove_excess_id(&mut self) -> Option<Arc<Run>> {
        if self.budgets.ids.total() <= self.limits.ids_max {
            return None;
        }
        let key = Arc::clone(self.budgets.ids.next_victim(|_| true)?);
        let (oldest, _) = self.of_key(&key).evictable_ids(self.limits.runs_per_key_max)?;
        let token = oldest.token;
        self.change(&key, |runs| runs.remove(token))
    }

    /// Evicts all runs of one other key without protected IDs, if there are more than `keys_max` keys of the same kind
    /// as `key`.
    pub(crate) fn remove_excess_key(&mut self, key: &str) -> Option<Vec<Arc<Run>>> {
        let is_binding = self.of_key(key).is_binding();
        let budget = self.budgets.of_keys(is_binding);
        if budget.total() <= self.limits.keys_max {
            return None;
        }
        let victim = Arc::clone(budget.next_victim(|other| other != key)?);
        Some(self.change(&victim, core::mem::take).all().to_vec())
    }

    /// Applies `change` to a key's runs, and updates the key's budget usage.
    fn change<T>(&mut self, key: &Arc<str>, change: impl FnOnce(&mut KeyRuns) -> T) -> T {
        let runs = self.by_key.entry(Arc::clone(key)).or_default();
        self.budgets.remove(runs, &self.limits);
        let result = change(runs);
        self.budgets.add(key, runs, &self.limits);
        if runs.all().is_empty() {
            self.by_key.remove(key);
        }
        result
    }

    fn count_budgets(&self) -> Budgets {
        let mut budgets = Budgets::default();
        for (key, runs) in &self.by_key {
            budgets.add(key, runs, &self.limits);
        }
        budgets
    }

    /// Panics unless the indexes and budgets match the runs.
    pub(crate) fn check_invariants(&self) {
        self.by_key.values().for_each(KeyRuns::check_invariants);
        assert_eq!(self.budgets, self.count_budgets());
    }
}

/// Ends the protection of a key's IDs if it has expired, and then while the key exceeds its ceiling.
fn limit_protection(runs: &mut KeyRuns, limits: &RunLimits, unix_seconds: u64, count_max: usize) {
    runs.expire(unix_seconds, count_max);
    let excess = runs.protected_count().saturating_sub(limits.protected_per_key_max);
    for _ in 0..excess.min(count_max) {
        runs.unprotect_oldest_unpinned();
    }
}

/// Returns how much of `protected_max` a key with this many protected IDs uses. The key pays for its recent runs too,
/// because it no longer counts toward `keys_max`.
fn amount_of(ids: usize, limits: &RunLimits) -> usize {
    if ids == 0 { 0 } else { ids + limits.runs_per_key_max }
}

impl Budgets {
    fn of_keys(&mut self, is_binding: bool) -> &mut FairBudget {
        if is_binding {
            &mut self.binding_keys
        } else {
            &mut self.other_keys
        }
    }

    fn add(&mut self, key: &Arc<str>, runs: &KeyRuns, limits: &RunLimits) {
        let Some(usage) = KeyUsage::of(runs, limits) else {
            return;
        };
        match &usage.protection {
            Some(protection) => self.protected.add(key, protection),
            None => self.of_keys(runs.is_binding()).add(key, &usage.key),
        }
        if let Some(ids) = &usage.ids {
            self.ids.add(key, ids);
        }
    }

    fn remove(&mut self, runs: &KeyRuns, limits: &RunLimits) {
        let Some(usage) = KeyUsage::of(runs, limits) else {
            return;
        };
        match &usage.protection {
            Some(protection) => self.protected.remove(protection),
            None => self.of_keys(runs.is_binding()).remove(&usage.key),
        }
        if let Some(ids) = &usage.ids {
            self.ids.remove(ids);
        }
    }
}

/// What one key uses of the budgets. It is charged to the identity of the latest run.
struct KeyUsage {
    protection: Option<Protection>,
    /// Applies only if there is no `protection`.
    key: Usage,
    ids: Option<Usage>,
}

impl KeyUsage {
    /// Returns `None` for a key without runs.
    fn of(runs: &KeyRuns, limits: &RunLimits) -> Option<Self> {
        let latest = runs.all().last()?;
        let identity = match latest.spec.owner.split_once('/') {
            Some((identity, _)) if limits.has_identities => Arc::from(identity),
            _ => Arc::default(),
        };
        let usage = |run: &Run, amount| Usage {
            identity: Arc::clone(&identity),
            age: Age {
                unix_seconds: run.unix_seconds,
                number: run.number,
            },
            amount,
        };

        let key = usage(latest, 1);
        let protection = runs.next_expiry().map(|expiry| Protection {
            identity: Arc::clone(&identity),
            age: key.age,
            expiry,
            amount: amount_of(runs.protected_count(), limits),
            pinned_amount: amount_of(runs.pinned_count(), limits),
            minutes: runs.unpinned_minutes(),
            is_small: runs.id_count() <= limits.runs_per_key_max,
        });
        let evictable = runs.evictable_ids(limits.runs_per_key_max);
        let ids = evictable.map(|(oldest, count)| usage(oldest, count));
        Some(Self { protection, key, ids })
    }
}
