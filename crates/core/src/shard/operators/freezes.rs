//! Freezes, which block new grants for a key or prefix (rules F1, F2).
//!
//! Every shard has a copy of all freezes, because the keys under a prefix are spread across all shards.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use crate::cause::Cause;
use crate::control::{ActiveFreeze, FreezeList, Scope};
use crate::output::Step;
use crate::record::NumberedRecord;
use crate::shard::Shard;
use crate::shard::operators::freeze_index::StoredFreeze;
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

            // Merge the two sorted lists. An existing freeze that is also in `wanted` keeps its record, and all others
            // are removed. Every shard does this for each change, so an unchanged freeze must be cheap to skip.
            let mut changed = shard.remove_freezes(step, |present| {
                loop {
                    if let Some(same) = wanted.next_if(|active| active.freeze == present.freeze) {
                        // A recovered freeze has its own allocation, which would be compared by value every time.
                        if !Arc::ptr_eq(&same.freeze, &present.freeze) {
                            present.freeze = Arc::clone(&same.freeze);
                        }
                        return false;
                    }
                    match wanted.next_if(|active| active.freeze.scope < present.freeze.scope) {
                        Some(new) => added.push(new),
                        None => return true,
                    }
                }
            });

            for active in added.into_iter().chain(wanted).cloned() {
                let number = shard.counter.next(step);
                step.put_record(NumberedRecord::Freeze(number, Arc::clone(&active.freeze)));
                changed.push(active.freeze.scope.clone());
                shard.freezes.insert(StoredFreeze { number, active });
            }

            shard.on_freezes_changed(&changed);
        });
    }

    pub(crate) fn end_due_freezes(&mut self, step: &mut Step) {
        let now = step.now;
        if self.freezes.next_end.is_some_and(|end| end <= now) {
            let ended = self.remove_freezes(step, |active| active.end <= now);
            self.on_freezes_changed(&ended);
        }
    }

    /// Deletes the freezes for which `is_over` returns true. Returns their scopes, which the caller must pass to
    /// `on_freezes_changed`.
    fn remove_freezes(&mut self, step: &mut Step, is_over: impl FnMut(&mut ActiveFreeze) -> bool) -> Vec<Scope> {
        let mut scopes = Vec::new();
        for stored in self.freezes.remove_if(is_over) {
            scopes.push(stored.scope().clone());
            step.delete_record(stored.number);
        }
        scopes
    }

    fn on_freezes_changed(&mut self, changed: &[Scope]) {
        if changed.is_empty() {
            return;
        }
        self.revisit_contended_keys(|name| {
            changed.len() > COMPARED_SCOPES_MAX || changed.iter().any(|scope| scope.contains(name))
        });
    }
}
