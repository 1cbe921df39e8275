//! The IDs and highest sequences of all keys, in the order in which they lose their protection (rule R7).
//!
//! An entry is a successful run, with or without its details. A corrected run counts as an ID too, because the key's
//! previous partition may still have the uncorrected copy. There can be a million keys, so a key has no collections of
//! its own.

use alloc::collections::{BTreeMap, BTreeSet, btree_map};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::BuildHasher;
use core::ops::Range;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use slab::Slab;

use crate::config::Config;
use crate::job::{
    DaysOfUse, Eviction, ForgottenId, HistoryLimits, IdCounts, PackedRun, RunHead, ShardCensus, short_time,
};
use crate::shard::lock::indexes::hash_index::HashIndex;
use crate::types::Token;

/// The index of a key in [`IdIndex::keys`].
type Slot = usize;

#[derive(Debug)]
pub(super) struct IdIndex {
    limits: HistoryLimits,
    hasher: FixedState,
    keys: Slab<KeyIds>,
    slots: HashIndex<Slot>,
    /// All entries, with the hash of their key and requested ID.
    by_id: HashTable<(u64, Arc<PackedRun>)>,
    /// All entries except for highest sequences, by key and by the day of their last request.
    by_day: BTreeMap<Position, Arc<PackedRun>>,
    /// The wall-clock time that decides which keys are idle.
    clock: u32,
    totals: Totals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    slot: u32,
    day: u32,
    token: Token,
}

#[derive(Debug)]
struct KeyIds {
    /// The latest run that has been an entry. It provides the key's name and identity.
    latest: Arc<PackedRun>,
    /// The success with the highest sequence. It stays protected until the key is idle.
    highest: Option<Arc<PackedRun>>,
    days: DaysOfUse,
    /// The wall-clock time of the last request or run.
    used_at: u32,
    /// The number of entries with a `once` ID that no operator has cleared.
    with_id: u32,
    /// The number of entries in `by_day`.
    listed: u32,
    /// How many of those were last requested before the oldest of `days`.
    stale: u32,
    is_idle: bool,
    /// When the protection of the oldest entry ended, if it has.
    unprotected_at: Option<u32>,
}

/// What all keys add up to. Invariant: a key only changes between `Totals::remove` and `IdIndex::count`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Totals {
    ids: IdCounts,
    by_identity: BTreeMap<String, usize>,
    /// The keys with one entry, by `used_at`.
    one_off_keys: BTreeSet<(u32, Slot)>,
    /// The other keys, in the same order.
    recurring_keys: BTreeSet<(u32, Slot)>,
    /// The keys with an unprotected entry, by `unprotected_at`.
    unprotected_keys: BTreeSet<(u32, Slot)>,
}

impl IdIndex {
    /// Indexes the binding runs among `runs`, which can be in any order. Returns those that need no entry.
    pub(super) fn restore(config: &Config, runs: &[Arc<PackedRun>], clock: u32) -> (Self, Vec<Arc<PackedRun>>) {
        let mut index = Self {
            limits: config.history,
            hasher: FixedState::with_seed(config.hash_seed),
            keys: Slab::new(),
            slots: HashIndex::default(),
            by_id: HashTable::with_capacity(runs.len()),
            by_day: BTreeMap::new(),
            clock,
            totals: Totals::default(),
        };
        let mut unneeded = Vec::new();
        for run in PackedRun::prefetched(runs).filter(|run| run.is_binding()) {
            let slot = index.find_key(run.key()).unwrap_or_else(|| index.add_key(run));
            unneeded.extend(index.add(slot, Arc::clone(run)));
        }
        for slot in 0..index.keys.len() {
            index.count(slot);
        }
        (index, unneeded)
    }

    /// Returns the entries whose request had this key and ID, in any order.
    pub(super) fn requested_as<'a>(&'a self, key: &str, id: Option<&str>) -> impl Iterator<Item = &'a Arc<PackedRun>> {
        let hash = self.hasher.hash_one((key, id));
        let candidates = self.by_id.iter_hash(hash).filter(move |(other, _)| *other == hash);
        candidates.map(|(_, run)| run).filter(move |run| {
            let head = run.head();
            head.key == key && head.id == id
        })
    }

    /// Returns the entry that is a version of this run.
    pub(super) fn version_of(&self, run: &PackedRun) -> Option<&Arc<PackedRun>> {
        let head = run.head();
        let (_, entry) = self.by_id.find(self.hash_of(&head), |(_, entry)| {
            entry.token == run.token && entry.key() == head.key
        })?;
        Some(entry)
    }

    /// Returns all entries of a key, by the day of their last request. The highest sequence comes first.
    pub(super) fn of_key(&self, key: &str) -> impl DoubleEndedIterator<Item = &Arc<PackedRun>> + use<'_> {
        self.find_key(key).into_iter().flat_map(|slot| {
            let listed = self.listed(slot, 0..u32::MAX).map(|(_, run)| run);
            self.keys[slot].highest.iter().chain(listed)
        })
    }

    pub(super) fn latest(&self, key: &str) -> Option<&Arc<PackedRun>> {
        Some(&self.get(key)?.latest)
    }

    pub(super) fn highest(&self, key: &str) -> Option<&Arc<PackedRun>> {
        self.get(key)?.highest.as_ref()
    }

    pub(super) fn days(&self, key: &str) -> DaysOfUse {
        self.get(key).map(|ids| ids.days).unwrap_or_default()
    }

    pub(super) fn id_count(&self, key: &str) -> usize {
        self.get(key).map_or(0, |ids| ids.with_id as usize)
    }

    pub(super) fn protected_count(&self, key: &str) -> usize {
        self.get(key).map_or(0, KeyIds::protected)
    }

    pub(super) fn counts(&self) -> IdCounts {
        self.totals.ids
    }

    /// Returns the shard's census, without its details.
    pub(super) fn census(&self) -> ShardCensus {
        ShardCensus {
            ids: self.totals.ids,
            by_identity: self.totals.by_identity.clone(),
            first_unprotected: self.next_victim(false).map(|(time, _)| time),
            first_one_off: self.next_victim(true).map(|(time, _)| time),
            has_excess_details: false,
        }
    }

    /// Adds a run if it is binding, in place of its earlier version. Returns the run that needs no entry any more: this
    /// one, or the previous highest sequence.
    pub(super) fn put(&mut self, run: Arc<PackedRun>) -> Option<Arc<PackedRun>> {
        if !run.is_binding() {
            return Some(run);
        }
        let earlier = self.version_of(&run).cloned();
        let slot = match self.find_key(run.key()) {
            Some(slot) => {
                self.totals.remove(slot, &self.keys[slot], self.limits);
                slot
            }
            None => self.add_key(&run),
        };

        if let Some(earlier) = earlier {
            self.remove(slot, &earlier);
        }
        let unneeded = self.add(slot, run);
        self.count(slot);
        unneeded
    }

    /// Notes that a job of this key was requested or ended at this wall-clock time.
    pub(super) fn note_use(&mut self, key: &str, time: u32) {
        if let Some(slot) = self.find_key(key) {
            self.totals.remove(slot, &self.keys[slot], self.limits);
            self.keys[slot].note_use(time, self.clock);
            self.count(slot);
        }
    }

    /// Sets the wall clock, and recounts the keys that thereby become idle or stop being idle.
    ///
    /// A key that was last used far in the future is idle too, so that a corrected clock frees its room.
    pub(super) fn set_clock(&mut self, clock: u32) {
        let previous = core::mem::replace(&mut self.clock, clock);
        if clock == previous {
            return;
        }

        let (earlier, later) = (clock.min(previous), clock.max(previous));
        let idle = self.limits.idle_seconds;
        let mut slots = Vec::new();
        for shift in [u32::saturating_sub, u32::saturating_add] {
            let used = (shift(earlier, idle), 0)..=(shift(later, idle), Slot::MAX);
            for keys in [&self.totals.one_off_keys, &self.totals.recurring_keys] {
                slots.extend(keys.range(used.clone()).map(|(_, slot)| *slot));
            }
        }
        for slot in slots {
            self.totals.remove(slot, &self.keys[slot], self.limits);
            self.count(slot);
        }
    }

    /// Removes the next entry that `eviction` allows. A key's highest sequence goes last.
    pub(super) fn evict(&mut self, eviction: Eviction) -> Option<ForgottenId> {
        let victim = self.next_victim(eviction.of_one_offs);
        let (time, slot) = victim.filter(|(time, _)| *time <= eviction.until)?;
        let oldest = self.listed(slot, 0..u32::MAX).next().map(|(_, run)| run);
        let run = Arc::clone(oldest.or(self.keys[slot].highest.as_ref())?);

        self.totals.remove(slot, &self.keys[slot], self.limits);
        self.remove(slot, &run);
        self.count(slot);
        Some(ForgottenId {
            run,
            idle_seconds: eviction.of_one_offs.then(|| self.clock.saturating_sub(time)),
        })
    }

    /// Returns the key whose protection ended first, or the least recently used one-off key that is not idle.
    fn next_victim(&self, of_one_offs: bool) -> Option<(u32, Slot)> {
        if !of_one_offs {
            return self.totals.unprotected_keys.first().copied();
        }
        let first_use = self.clock.saturating_sub(self.limits.idle_seconds.saturating_sub(1));
        let first = self.totals.one_off_keys.range((first_use, 0)..).next();
        first.copied().filter(|(_, slot)| !self.keys[*slot].is_idle)
    }

    fn find_key(&self, key: &str) -> Option<Slot> {
        let matches = |slot: Slot| self.keys[slot].latest.key() == key;
        self.slots.find(self.hasher.hash_one(key), matches)
    }

    fn get(&self, key: &str) -> Option<&KeyIds> {
        Some(&self.keys[self.find_key(key)?])
    }

    fn hash_of(&self, head: &RunHead<'_>) -> u64 {
        self.hasher.hash_one((head.key, head.id))
    }

    /// Returns a key's entries in `by_day` that were last requested on these days.
    fn listed(&self, slot: Slot, days: Range<u32>) -> btree_map::Range<'_, Position, Arc<PackedRun>> {
        let first_of = |day| Position::new(slot, day, Token(0));
        self.by_day.range(first_of(days.start)..first_of(days.end))
    }

    /// Adds the key of `run`, without entries.
    fn add_key(&mut self, run: &Arc<PackedRun>) -> Slot {
        let slot = self.keys.insert(KeyIds {
            latest: Arc::clone(run),
            highest: None,
            days: DaysOfUse::default(),
            used_at: short_time(run.unix_seconds),
            with_id: 0,
            listed: 0,
            stale: 0,
            is_idle: false,
            unprotected_at: None,
        });
        self.slots.insert(self.hasher.hash_one(run.key()), slot);
        slot
    }

    /// Implements `put` for a key that is not counted.
    fn add(&mut self, slot: Slot, run: Arc<PackedRun>) -> Option<Arc<PackedRun>> {
        let head = run.head();
        let hash = self.hash_of(&head);
        self.by_id
            .insert_unique(hash, (hash, Arc::clone(&run)), |(hash, _)| *hash);
        if run.days > self.keys[slot].days && head.id.is_some() {
            self.set_days(slot, run.days);
        }

        let ids = &mut self.keys[slot];
        ids.with_id += u32::from(head.id.is_some() && !run.is_cleared);
        ids.note_use(short_time(run.unix_seconds), self.clock);
        if run.days != DaysOfUse::default() {
            ids.note_use(run.days.clock, self.clock);
        }
        if run.token >= ids.latest.token {
            ids.latest = Arc::clone(&run);
        }

        let highest_rank = || ids.highest.as_ref().and_then(|run| run.sequence_rank());
        let is_highest = head.sequence.is_some() && run.sequence_rank() > highest_rank();
        let lower = if is_highest { ids.highest.replace(run)? } else { run };
        if lower.head().id.is_none() && !lower.is_corrected {
            self.remove(slot, &lower);
            return Some(lower);
        }
        let position = Position::of(slot, &lower);
        ids.listed += 1;
        ids.stale += u32::from(position.day < ids.days.oldest());
        self.by_day.insert(position, lower);
        None
    }

    /// Removes an entry of a key that is not counted.
    fn remove(&mut self, slot: Slot, run: &Arc<PackedRun>) {
        let hash = self.hash_of(&run.head());
        if let Ok(entry) = self.by_id.find_entry(hash, |(_, entry)| Arc::ptr_eq(entry, run)) {
            entry.remove();
        }

        let ids = &mut self.keys[slot];
        let position = Position::of(slot, run);
        ids.with_id -= u32::from(run.has_id());
        ids.highest.take_if(|highest| Arc::ptr_eq(highest, run));
        if self.by_day.remove(&position).is_some() {
            ids.listed -= 1;
            ids.stale -= u32::from(position.day < ids.days.oldest());
        }
    }

    /// Replaces a key's days, and recounts the entries in between. The oldest day can also become earlier, if the days
    /// come from another partition.
    fn set_days(&mut self, slot: Slot, days: DaysOfUse) {
        let (before, after) = (self.keys[slot].days.oldest(), days.oldest());
        let between = self.listed(slot, before.min(after)..before.max(after)).count();
        let between = u32::try_from(between).unwrap_or(u32::MAX);

        let ids = &mut self.keys[slot];
        ids.days = days;
        ids.stale = if after > before {
            ids.stale + between
        } else {
            ids.stale - between
        };
    }

    /// Adds a key to the totals after it has changed, or removes it if it has no entries.
    fn count(&mut self, slot: Slot) {
        if self.keys[slot].total() == 0 {
            let ids = self.keys.remove(slot);
            self.slots.remove(self.hasher.hash_one(ids.latest.key()), slot);
            return;
        }

        let stale_at = self.stale_at(slot);
        let ids = &mut self.keys[slot];
        ids.is_idle = ids.used_at.abs_diff(self.clock) >= self.limits.idle_seconds;
        let idle_at = ids.used_at.saturating_add(self.limits.idle_seconds);
        ids.unprotected_at = stale_at.or(ids.is_idle.then_some(idle_at));
        self.totals.add(slot, ids, self.limits);
    }

    /// Returns the wall-clock time at which a key's oldest entry became stale, which is the start of the third later
    /// day. Only days that still have an entry are known, so the result can be too late.
    fn stale_at(&self, slot: Slot) -> Option<u32> {
        let ids = &self.keys[slot];
        if ids.stale == 0 {
            return None;
        }
        let first_day_from = |day: u32| Some(self.listed(slot, day..u32::MAX).next()?.0.day);
        let mut days = core::iter::successors(first_day_from(0), |day| first_day_from(day.saturating_add(1)));
        Some(ids.days.to_clock(days.nth(3).unwrap_or(ids.days.latest())))
    }

    /// Panics unless the counts match the entries.
    pub(super) fn check_invariants(&self) {
        let mut totals = Totals::default();
        for (slot, ids) in &self.keys {
            assert_eq!(self.find_key(ids.latest.key()), Some(slot));
            assert_eq!(self.listed(slot, 0..u32::MAX).count(), ids.listed as usize);
            assert_eq!(self.listed(slot, 0..ids.days.oldest()).count(), ids.stale as usize);
            assert_eq!(
                ids.is_idle,
                ids.used_at.abs_diff(self.clock) >= self.limits.idle_seconds
            );
            totals.add(slot, ids, self.limits);
        }
        assert_eq!(totals, self.totals);
        assert_eq!(totals.ids.total, self.by_id.len());
    }
}

impl Position {
    fn new(slot: Slot, day: u32, token: Token) -> Self {
        let slot = u32::try_from(slot).expect("internal error: a shard has more than 2^32 keys with job IDs");
        Self { slot, day, token }
    }

    /// A run without days of use, such as one from a release that did not record them, was last requested when it ended.
    fn of(slot: Slot, run: &PackedRun) -> Self {
        let day = match run.days.latest() {
            0 => short_time(run.unix_seconds),
            start => start,
        };
        Self::new(slot, day.min(u32::MAX - 1), run.token)
    }
}

impl KeyIds {
    fn total(&self) -> usize {
        self.listed as usize + usize::from(self.highest.is_some())
    }

    fn protected(&self) -> usize {
        if self.is_idle {
            0
        } else {
            self.total() - self.stale as usize
        }
    }

    fn counts(&self) -> IdCounts {
        let is_one_off = self.total() == 1;
        IdCounts {
            total: self.total(),
            recurring: if is_one_off { 0 } else { self.protected() },
            one_offs: if is_one_off { self.protected() } else { 0 },
        }
    }

    /// Keeps the use that is closest to the present. The latest one may be from a clock that was ahead.
    fn note_use(&mut self, time: u32, clock: u32) {
        if time.abs_diff(clock) < self.used_at.abs_diff(clock) {
            self.used_at = time;
        }
    }
}

impl Totals {
    fn add(&mut self, slot: Slot, key: &KeyIds, limits: HistoryLimits) {
        self.ids = self.ids + key.counts();
        self.keys_like(key).insert((key.used_at, slot));
        self.unprotected_keys
            .extend(key.unprotected_at.map(|time| (time, slot)));
        if limits.has_identities && key.protected() > 0 {
            let identity = limits.identity_of(key.latest.head().owner);
            *self.by_identity.entry(identity.into()).or_default() += key.protected();
        }
    }

    fn remove(&mut self, slot: Slot, key: &KeyIds, limits: HistoryLimits) {
        self.ids = self.ids - key.counts();
        self.keys_like(key).remove(&(key.used_at, slot));
        if let Some(time) = key.unprotected_at {
            self.unprotected_keys.remove(&(time, slot));
        }
        let identity = limits.identity_of(key.latest.head().owner);
        if let Some(count) = self.by_identity.get_mut(identity) {
            *count -= key.protected();
            if *count == 0 {
                self.by_identity.remove(identity);
            }
        }
    }

    fn keys_like(&mut self, key: &KeyIds) -> &mut BTreeSet<(u32, Slot)> {
        if key.total() == 1 {
            &mut self.one_off_keys
        } else {
            &mut self.recurring_keys
        }
    }
}
