//! Finds the known keys that a new freeze covers, so that the operator notices if the prefix matches nothing or more
//! than intended.

use std::collections::BTreeSet;
use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::control::Scope;
use ticketlock_core::shard::reads::scan::KeyRef;
use ticketlock_core::types::TicketId;

use crate::service::Service;
use crate::status::ApiError;

/// Bound: keys read per shard. Applies separately to keys in use and keys with runs.
const KEYS_MAX: usize = 1_000;
/// Bound: waiters read per key.
const WAITERS_MAX: usize = 20;

/// The keys in a scope that have holders, waiters, runs or a pool.
#[derive(Default)]
pub(crate) struct FrozenKeys {
    pub known: BTreeSet<Arc<str>>,
    /// True if there were too many keys to read them all.
    pub is_partial: bool,
    pub held: BTreeSet<Arc<str>>,
    /// The keys with a waiting client that the freeze does not block, because it was promoted.
    pub promoted: BTreeSet<Arc<str>>,
    pub nested_waits: Vec<NestedWait>,
}

/// A waiting request that was made while holding another lock.
pub(crate) struct NestedWait {
    pub key: Arc<str>,
    pub ticket: TicketId,
    pub owner: Arc<str>,
    /// The key of the innermost enclosing lock.
    pub held_key: Arc<str>,
}

impl Service {
    pub(crate) async fn frozen_keys(&self, scope: &Scope) -> Result<FrozenKeys, ApiError> {
        let mut all = FrozenKeys::default();
        for of_shard in self.read_shards(|_, rules, _| find_keys(rules, scope)).await? {
            all.known.extend(of_shard.known);
            all.is_partial |= of_shard.is_partial;
            all.held.extend(of_shard.held);
            all.promoted.extend(of_shard.promoted);
            all.nested_waits.extend(of_shard.nested_waits);
        }
        all.known.retain(|key| self.owns_key(key));
        Ok(all)
    }
}

fn find_keys(rules: &Shard, scope: &Scope) -> FrozenKeys {
    // An exact scope needs only one key, because a key sorts before all others that have it as a prefix.
    let keys_max = if scope.is_exact { 1 } else { KEYS_MAX };
    let in_use = rules.scan_in_order(&scope.prefix, None, keys_max);
    let runs = rules.jobs().runs_below(&scope.prefix).take(keys_max);
    let with_runs = Vec::from_iter(runs.filter_map(|runs| Some(Arc::from(runs.first()?.key()))));

    let mut found = FrozenKeys {
        is_partial: in_use.len().max(with_runs.len()) == KEYS_MAX,
        ..FrozenKeys::default()
    };
    let with_pools = rules.pools().map(|pool| &pool.key);
    let names = in_use.iter().map(KeyRef::name).chain(&with_runs).chain(with_pools);
    found.known = names.filter(|key| scope.contains(key)).cloned().collect();

    for key in in_use.iter().filter(|key| scope.contains(key.name())) {
        if key.holders().any(|(spec, _)| !spec.is_manual) {
            found.held.insert(Arc::clone(key.name()));
        }
        for waiter in key.waiting_tickets().take(WAITERS_MAX) {
            if waiter.is_promoted() && !waiter.spec().is_manual {
                found.promoted.insert(Arc::clone(key.name()));
            }
            if let Some(held_key) = waiter.enclosing().and_then(|enclosing| enclosing.keys.last())
                && !waiter.is_promoted()
            {
                found.nested_waits.push(NestedWait {
                    key: Arc::clone(key.name()),
                    ticket: waiter.id(),
                    owner: Arc::clone(&waiter.spec().owner),
                    held_key: Arc::clone(held_key),
                });
            }
        }
    }
    found
}
