//! Freezes, which block new grants for a key or prefix (rules F1, F2).
//!
//! Every shard has a copy of all freezes, because the keys under a prefix are spread across all shards.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use crate::cause::Cause;
use crate::control::{ActiveFreeze, FreezeList, FreezeRecord, Scope};
use crate::output::Step;
use crate::record::NumberedRecord;
use crate::shard::Shard;
use crate::types::Time;

/// Bound: changed scopes that are matched against each contended key. If more scopes change at once, every contended
/// key is rechecked for grants.
const COMPARED_SCOPES_MAX: usize = 8;

impl Shard {
    /// Returns all freezes, sorted by scope.
    pub fn freezes(&self) -> impl ExactSizeIterator<Item = &ActiveFreeze> {
        self.freezes.iter()
    }

    /// Returns the freezes that apply to `key`, narrowest scope first.
    pub fn freezes_of(&self, key: &str) -> impl Iterator<Item = &ActiveFreeze> {
        self.freezes.of_key(key)
    }

    /// Returns the freeze that applies to `key`. If several apply, returns the one that expires last, and in a tie the
    /// narrowest.
    #[must_use]
    pub fn freeze_of(&self, key: &str) -> Option<&ActiveFreeze> {
        self.freezes_of(key).min_by_key(|active| Reverse(active.end))
    }

    /// Returns `Cause::Frozen` if the key is frozen, for rejecting a request that cannot wait any longer.
    pub(crate) fn frozen_cause(&self, key: &str) -> Option<Arc<Cause>> {
        let active = self.freeze_of(key)?;
        Some(Arc::new(Cause::Frozen(Arc::clone(&active.freeze))))
    }

    /// Replaces all freezes with `wanted`. Appends a step like [`Shard::apply`].
    pub fn set_freezes(&mut self, wanted: &FreezeList, now: Time, steps: &mut Step) {
        self.add_step(now, steps, |shard, step| {
            let mut wanted = wanted.iter().filter(|active| active.end > now).peekable();
            let mut added = Vec::new();

            // Merge the two sorted lists. An existing freeze that is also in `wanted` stays, and all others are
            // removed. Every shard does this for each change, so an unchanged freeze must be cheap to skip.
            let mut changed = shard.freezes.remove_if(|present| {
                loop {
                    if let Some(same) = wanted.next_if(|active| active.freeze == present.freeze) {
                        // A recovered freeze has its own allocation, which would be compared by value every time.
                        if !Arc::ptr_eq(&same.freeze, &present.freeze) {
                            present.freeze = Arc::clone(&same.freeze);
                        }
                        return false;
                    }
                    match wanted.next_if(|active| active.freeze.sort_key() < present.freeze.sort_key()) {
                        Some(new) => added.push(new),
                        None => return true,
                    }
                }
            });

            for active in added.into_iter().chain(wanted).cloned() {
                changed.push(active.freeze.scope.clone());
                shard.freezes.insert(active);
            }

            shard.on_freezes_changed(changed, step);
        });
    }

    pub(crate) fn end_due_freezes(&mut self, step: &mut Step) {
        let now = step.now;
        if self.freezes.next_end.is_some_and(|end| end <= now) {
            let ended = self.freezes.remove_if(|active| active.end <= now);
            self.on_freezes_changed(ended, step);
        }
    }

    /// Restores the freezes of a record. `unix_time` is the current wall-clock time.
    pub(crate) fn recover_freezes(&mut self, number: u64, record: &FreezeRecord, unix_time: Duration) {
        self.freezes.record_numbers.insert(record.longest.scope.clone(), number);
        for freeze in record.freezes() {
            self.freezes
                .insert(ActiveFreeze::new(Arc::clone(freeze), unix_time, self.now));
        }
    }

    /// Replaces the records of the changed scopes, and rechecks their keys for grants.
    fn on_freezes_changed(&mut self, mut changed: Vec<Scope>, step: &mut Step) {
        if changed.is_empty() {
            return;
        }
        changed.sort_unstable();
        changed.dedup();

        for scope in &changed {
            if let Some(number) = self.freezes.record_numbers.remove(scope) {
                step.delete_record(number);
            }
            if let Some(record) = self.freezes.record_of(scope) {
                let number = self.counter.next(step);
                step.put_record(NumberedRecord::Freeze(number, Arc::new(record)));
                self.freezes.record_numbers.insert(scope.clone(), number);
            }
        }

        self.revisit_contended_keys(|name| {
            changed.len() > COMPARED_SCOPES_MAX || changed.iter().any(|scope| scope.contains(name))
        });
    }
}
