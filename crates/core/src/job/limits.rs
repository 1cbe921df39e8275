//! The limits on the job history, and how the shards share the server's limit on IDs (rules R1, R7, R8).
//!
//! The caller regularly takes a [`Census`] of all shards. It has the shards evict IDs until the server is within its
//! limit, and then tells each shard what the others hold. No outdated census can cost a protected ID, because each shard
//! only evicts what it knows to be unprotected.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::{Add, Sub};

use crate::job::days_of_use::DAY_SECONDS;
use crate::job::packed_run::PackedRun;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Bound: keys with detailed runs. Keys of jobs with conditions and of other jobs have one such budget each, so that
    /// an import with a key per file cannot evict the runs of plain jobs.
    pub keys_max: usize,
    /// Bound: detailed runs per key, in addition to its latest success and half as many earlier ones with an ID.
    pub runs_per_key_max: usize,
    /// Bound: the IDs of the whole server. Jobs that were admitted before it became full can exceed it.
    pub ids_max: usize,
    /// Rejects new IDs of a key with this many protected IDs that were requested again on a later day.
    pub repeated_ids_per_key_max: Option<usize>,
    /// How long an unused key keeps its IDs protected.
    pub idle_seconds: u32,
    /// True if every owner name starts with its client's identity and a `/`.
    pub has_identities: bool,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self {
            keys_max: 10_000,
            runs_per_key_max: 20,
            ids_max: 1_000_000,
            repeated_ids_per_key_max: None,
            // This covers a monthly job that starts a few days late.
            idle_seconds: 35 * DAY_SECONDS,
            has_identities: false,
        }
    }
}

impl HistoryLimits {
    /// Divides `keys_max` among `shards` shards. Keys are not distributed evenly, so each shard gets five standard
    /// deviations of headroom above its share.
    #[must_use]
    pub fn for_one_of(self, shards: usize) -> Self {
        let share = self.keys_max.div_ceil(shards);
        let keys_max = self.keys_max.min(share.saturating_add(5 * share.isqrt() + 8));
        Self { keys_max, ..self }
    }

    /// Returns the start of an owner name up to and including the `/` after its identity, or an empty string.
    pub(crate) fn identity_of(self, owner: &str) -> &str {
        let identity = owner.split_inclusive('/').next();
        identity
            .filter(|start| self.has_identities && start.ends_with('/'))
            .unwrap_or_default()
    }

    /// Returns how many one-off keys, those with a single ID, are protected.
    fn one_offs_max(self) -> usize {
        self.ids_max * 3 / 10
    }

    /// Returns how many of these IDs are protected.
    #[must_use]
    pub fn protected(self, ids: IdCounts) -> usize {
        ids.recurring + ids.one_offs.min(self.one_offs_max())
    }

    /// Returns true if a key with `of_key` protected IDs may get another (R8).
    ///
    /// Above 90% of the limit, the most that a key may have falls from 1% of the limit to nothing, so that the largest
    /// keys are rejected first. With identities, the largest identity goes through nearly all of that range before 95%,
    /// where the others start.
    pub(crate) fn has_room(self, ids: IdCounts, of_key: usize, is_largest_identity: bool) -> bool {
        let room = self.ids_max.saturating_sub(self.protected(ids));
        let five_percent = self.ids_max / 20;
        let displaces_one_off = of_key == 0 && ids.one_offs >= self.one_offs_max();
        if room > 2 * five_percent || displaces_one_off {
            return room > 0 || ids.one_offs > 0;
        }

        let of_key_max = match (self.has_identities, is_largest_identity) {
            (false, _) => room / 10,
            (true, true) => (room.saturating_sub(five_percent) / 5).max(room / 1_000),
            (true, false) if room > five_percent => return true,
            (true, false) => room / 5,
        };
        room > 0 && of_key <= of_key_max
    }
}

/// The IDs of one or several shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdCounts {
    pub total: usize,
    /// The protected IDs of keys that have several IDs.
    pub recurring: usize,
    /// The keys that have a single ID and are not idle.
    pub one_offs: usize,
}

impl Add for IdCounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            total: self.total + other.total,
            recurring: self.recurring + other.recurring,
            one_offs: self.one_offs + other.one_offs,
        }
    }
}

impl Sub for IdCounts {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            total: self.total - other.total,
            recurring: self.recurring - other.recurring,
            one_offs: self.one_offs - other.one_offs,
        }
    }
}

/// One shard's part of a [`Census`]. The times are Unix times in seconds.
#[derive(Clone, Debug, Default)]
pub struct ShardCensus {
    pub ids: IdCounts,
    /// The protected IDs of each identity.
    pub by_identity: BTreeMap<String, usize>,
    /// The earliest end of an ID's protection.
    pub first_unprotected: Option<u32>,
    /// The earliest last use among [`IdCounts::one_offs`].
    pub first_one_off: Option<u32>,
    /// True if the detailed runs, skips or misses exceed their limits.
    pub has_excess_details: bool,
}

/// What a shard needs to know about the other shards to admit a job.
#[derive(Clone, Debug, Default)]
pub struct IdsElsewhere {
    pub(crate) ids: IdCounts,
    /// The identity with the most protected IDs on the server.
    pub(crate) largest_identity: Option<String>,
}

/// The IDs that a shard must evict, oldest first.
#[derive(Clone, Copy, Debug, Default)]
pub struct Eviction {
    /// Evicts keys from [`IdCounts::one_offs`] instead of unprotected IDs.
    pub(crate) of_one_offs: bool,
    /// Spares the IDs after this time, because another shard has an older one.
    pub(crate) until: u32,
    pub(crate) count_max: usize,
}

/// The IDs of all shards of a server.
#[derive(Debug)]
pub struct Census {
    pub limits: HistoryLimits,
    pub shards: Vec<ShardCensus>,
}

impl Census {
    #[must_use]
    pub fn ids(&self) -> IdCounts {
        self.shards
            .iter()
            .fold(IdCounts::default(), |sum, shard| sum + shard.ids)
    }

    /// Returns the index of the next shard that must trim its history, and the IDs that it must evict. Update that
    /// shard's census before the next call.
    #[must_use]
    pub fn next_eviction(&self) -> Option<(usize, Eviction)> {
        let with_excess_details = || self.shards.iter().position(|shard| shard.has_excess_details);
        self.next_ids()
            .or_else(|| Some((with_excess_details()?, Eviction::default())))
    }

    fn next_ids(&self) -> Option<(usize, Eviction)> {
        let ids = self.ids();
        let excess = ids
            .total
            .checked_sub(self.limits.ids_max)
            .filter(|excess| *excess > 0)?;
        let excess_one_offs = ids.one_offs.saturating_sub(self.limits.one_offs_max());

        let mut candidates = Vec::new();
        for (index, shard) in self.shards.iter().enumerate() {
            candidates.extend(shard.first_unprotected.map(|time| (time, index, false)));
            if excess_one_offs > 0 {
                candidates.extend(shard.first_one_off.map(|time| (time, index, true)));
            }
        }
        candidates.sort_unstable();

        let (&(_, index, of_one_offs), later) = candidates.split_first()?;
        let eviction = Eviction {
            of_one_offs,
            until: later.first().map_or(u32::MAX, |(time, ..)| *time),
            count_max: if of_one_offs {
                excess.min(excess_one_offs)
            } else {
                excess
            },
        };
        Some((index, eviction))
    }

    /// Returns what each shard needs to know about the others, in the order of `shards`.
    pub fn elsewhere(&self) -> impl Iterator<Item = IdsElsewhere> {
        let mut by_identity = BTreeMap::new();
        for (identity, count) in self.shards.iter().flat_map(|shard| &shard.by_identity) {
            *by_identity.entry(identity).or_insert(0) += count;
        }
        let largest = by_identity.into_iter().max_by_key(|(_, count)| *count);

        let ids = self.ids();
        self.shards.iter().map(move |shard| IdsElsewhere {
            ids: ids - shard.ids,
            largest_identity: largest.map(|(identity, _)| identity.clone()),
        })
    }
}

/// An ID that was evicted, so that its job can run again.
#[derive(Clone, Debug)]
pub struct ForgottenId {
    pub run: Arc<PackedRun>,
    /// For an ID that lost its protection to later one-off keys, the seconds since its key was last used.
    pub idle_seconds: Option<u32>,
}
