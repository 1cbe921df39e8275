//! Freezes, which block new grants for a key or prefix (rules F1, F2).
//!
//! Every shard has a copy of all freezes, because the keys under a prefix are spread across all shards.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::cause::Cause;
use crate::control::{ActiveFreeze, Scope};
use crate::record::NumberedRecord;
use crate::shard::{Shard, Step};
use crate::types::Time;

/// Bound: changed scopes that are matched against each contended key. If more scopes change at once, every contended
/// key is rechecked for grants.
const COMPARED_SCOPES_MAX: usize = 8;

impl Shard {
    /// Returns all freezes, sorted by scope.
    pub fn freezes(&self) -> impl ExactSizeIterator<Item = &ActiveFreeze> {
        self.freezes.all.values().map(|stored| &stored.active)
    }

    /// Returns the freeze that applies to `key`. If several apply, returns the one that expires last.
    #[must_use]
    pub fn freeze_of(&self, key: &str) -> Option<&ActiveFreeze> {
        // All scopes that contain the key sort between the outermost one and the key itself.
        let outermost = self.freezes.outermost_of(key)?;
        let nested = self.freezes.all.range(outermost..);
        let before = nested.take_while(|(scope, _)| *scope.prefix <= *key);
        let matching = before.filter(|(scope, _)| scope.contains(key));
        matching
            .map(|(_, stored)| &stored.active)
            .max_by_key(|active| active.end)
    }

    /// Returns `Cause::Frozen` if the key is frozen, for rejecting a request that cannot wait any longer.
    pub(crate) fn frozen_cause(&self, key: &str) -> Option<Arc<Cause>> {
        let active = self.freeze_of(key)?;
        Some(Arc::new(Cause::Frozen(Arc::clone(&active.freeze))))
    }

    /// Replaces all freezes with `wanted`. If two have the same scope, the last one wins. Appends a step like
    /// [`Shard::apply`].
    pub fn set_freezes(&mut self, wanted: &[ActiveFreeze], now: Time, steps: &mut Step) {
        self.add_step(now, steps, |shard, step| {
            let mut added = BTreeMap::from_iter(wanted.iter().map(|active| (&active.freeze.scope, active)));
            added.retain(|_, active| active.end > now);

            // An existing freeze that is also in `wanted` keeps its record. All other existing freezes are removed.
            let mut changed = shard.remove_freezes(step, |present| {
                let scope = &present.freeze.scope;
                let stays = added.get(scope).is_some_and(|active| active.freeze == present.freeze);
                if stays {
                    added.remove(scope);
                }
                !stays
            });

            for (scope, active) in added {
                let number = shard.next_number(step);
                step.put_record(NumberedRecord::Freeze(number, Arc::clone(&active.freeze)));
                shard.freezes.insert(number, active.clone());
                changed.push(scope.clone());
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
    fn remove_freezes(&mut self, step: &mut Step, mut is_over: impl FnMut(&ActiveFreeze) -> bool) -> Vec<Scope> {
        let mut scopes = Vec::new();
        for (scope, stored) in &self.freezes.all {
            if is_over(&stored.active) {
                scopes.push(scope.clone());
                step.delete_record(stored.number);
            }
        }
        for scope in &scopes {
            self.freezes.all.remove(scope);
        }
        scopes
    }

    fn on_freezes_changed(&mut self, changed: &[Scope]) {
        if changed.is_empty() {
            return;
        }
        self.freezes.update_index();
        self.revisit_contended_keys(|name| {
            changed.len() > COMPARED_SCOPES_MAX || changed.iter().any(|scope| scope.contains(name))
        });
    }
}
