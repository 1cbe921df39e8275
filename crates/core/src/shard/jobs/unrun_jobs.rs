//! The recently skipped or missed jobs of each key (rules R4, R6). Skips and misses use separate instances, so neither
//! can evict the other.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

use crate::job::UnrunJob;
use crate::output::Step;
use crate::record::NumberedRecord;
use crate::types::LockSpec;

/// Bound: the skips or misses retained per key.
const SKIPS_PER_KEY_MAX: usize = 10;

/// Either the skips or the misses of a shard.
#[derive(Debug, Default)]
pub struct UnrunJobs {
    /// Each key's skips, sorted by record number.
    by_key: BTreeMap<Arc<str>, Vec<Arc<UnrunJob>>>,
    /// Maps each skip's record number to its key.
    by_number: BTreeMap<u64, Arc<str>>,
}

impl UnrunJobs {
    pub(super) fn restore(jobs: Vec<Arc<UnrunJob>>) -> Self {
        let mut restored = Self::default();
        jobs.into_iter().for_each(|job| restored.insert(job));
        restored
    }

    pub(super) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// Returns a key's jobs, oldest first.
    #[must_use]
    pub fn of_key(&self, key: &str) -> &[Arc<UnrunJob>] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<UnrunJob>> {
        let from_prefix = self.by_key.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let matching = from_prefix.take_while(move |(key, _)| key.starts_with(prefix));
        matching.flat_map(|(_, skips)| skips)
    }

    /// Returns the record of an earlier attempt of this request.
    pub(super) fn of_request(&self, spec: &LockSpec) -> Option<&Arc<UnrunJob>> {
        let id = spec.request_id?;
        let mut skips = self.of_key(&spec.key).iter();
        skips.find(|skip| skip.spec.request_id == Some(id) && skip.spec.owner == spec.owner)
    }

    /// Returns the oldest skip across all keys if `total_max` has been reached, in which case older skips may have been
    /// evicted.
    pub(super) fn oldest_if_full(&self, total_max: usize) -> Option<&Arc<UnrunJob>> {
        if self.by_number.len() < total_max {
            return None;
        }
        self.of_key(self.by_number.values().next()?).first()
    }

    /// Adds a skip without enforcing the limits.
    fn insert(&mut self, skip: Arc<UnrunJob>) {
        let key = Arc::clone(&skip.spec.key);
        self.by_number.insert(skip.number, Arc::clone(&key));
        let skips = self.by_key.entry(key).or_default();
        let position = skips.partition_point(|other| other.number < skip.number);
        skips.insert(position, skip);
    }

    /// Adds and persists a job, and evicts the key's oldest one if it has too many.
    pub(super) fn record(&mut self, mut job: UnrunJob, step: &mut Step) {
        if let earlier @ [oldest, ..] = self.of_key(&job.spec.key)
            && earlier.len() >= SKIPS_PER_KEY_MAX
        {
            job.follows_gap = true;
            self.remove(oldest.number, step);
        }
        let job = Arc::new(job);
        self.insert(Arc::clone(&job));
        step.put_record(NumberedRecord::Unrun(job));
    }

    /// Evicts up to `count_max` of the oldest jobs while there are more than `total_max`.
    pub(super) fn trim(&mut self, total_max: usize, count_max: usize, step: &mut Step) {
        let excess = self.len().saturating_sub(total_max).min(count_max);
        for number in Vec::from_iter(self.by_number.keys().take(excess).copied()) {
            self.remove(number, step);
        }
    }

    /// Deletes the record of an earlier attempt of this request, if there is one.
    pub(super) fn remove_request(&mut self, spec: &LockSpec, step: &mut Step) {
        if let Some(earlier) = self.of_request(spec) {
            self.remove(earlier.number, step);
        }
    }

    fn remove(&mut self, number: u64, step: &mut Step) {
        step.delete_record(number);
        if let Some(key) = self.by_number.remove(&number)
            && let Some(jobs) = self.by_key.get_mut(&key)
        {
            jobs.retain(|job| job.number != number);
            if jobs.is_empty() {
                self.by_key.remove(&key);
            }
        }
    }
}
