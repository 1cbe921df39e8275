//! Adds and removes freezes, and replicates them to every shard.
//!
//! Order: shard 0 commits each change before the other shards copy it, and the operator gets a response only after all
//! shards have committed. If the server fails in between, the copies are repaired later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use ticketlock_core::control::{ActiveFreeze, Freeze, FreezeList, Notice, Scope};
use ticketlock_core::output::KeyView;

use super::DEFINITIONS_ASSURED;
use crate::service::Service;
use crate::service::shard::Priority;
use crate::status::{ApiError, ErrorReason};
use crate::system::clock::{rfc3339, unix_time};

/// Bound: freezes per server, apart from each identity's guaranteed quota.
const FREEZES_MAX: usize = 1_000;
/// Bound: contended keys per shard whose waiters a thaw counts.
const COUNTED_KEYS_MAX: usize = 1_024;
/// Bound: keys listed in a thaw's result, and waiters listed per key.
const LISTED_MAX: usize = 20;
/// Requests carry a duration, so two that mean the same expiry time differ by their latency and by rounding. A new
/// freeze that ends at most this much earlier than the existing one takes over its expiry, instead of being rejected.
const SAME_END_TOLERANCE: Duration = Duration::from_secs(2);
/// The delay before retrying replication when a shard was unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Thawed {
    /// The freeze that was lifted, or the parts of it that moved to this partition. Empty if the scope had no freeze.
    pub ended: Vec<ActiveFreeze>,
    /// The other freezes that overlap the scope.
    pub remaining: Vec<ActiveFreeze>,
    /// The number of waiters that no other freeze blocks. `keys` counts the keys that they wait for.
    pub waiters: u64,
    pub keys: u64,
    /// The state of the first few of those keys before the thaw. For an exact scope, a key with waiters is listed even
    /// if it stays frozen.
    pub queues: Vec<KeyView>,
}

/// Which existing freezes of the same scope a new freeze may replace.
#[derive(Clone, Copy)]
pub(crate) struct Replacement {
    /// Whether to replace a freeze that has a different operator or reason. If false, the new freeze is rejected.
    pub of_foreign: bool,
    pub if_longer: IfLonger,
}

/// What happens if the existing freeze outlasts the new one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfLonger {
    Reject,
    Keep,
    Shorten,
}

pub(crate) struct Frozen {
    /// The freeze that is now in effect for the scope.
    pub active: ActiveFreeze,
    /// True if `active` is an existing freeze that was kept because it outlasts the requested one.
    pub is_kept: bool,
    pub replaced: Option<ActiveFreeze>,
}

impl Service {
    /// Freezes a scope, starting now. Replaces an existing freeze of the same scope if `replacement` allows it.
    pub(crate) async fn freeze(
        &self,
        scope: &Scope,
        notice: Notice,
        duration: Duration,
        replacement: Replacement,
    ) -> Result<Frozen, ApiError> {
        let work = async {
            let start = unix_time();
            let freeze = Freeze {
                scope: scope.clone(),
                notice,
                duration,
                unix_time: start,
                part_of: None,
            };
            let added = ActiveFreeze::new(Arc::new(freeze), start, self.clock().now());

            self.edit_freezes(|all| self.add_freeze(all, added, replacement))
                .await?
        };

        self.change_definitions(scope, work).await
    }

    fn add_freeze(
        &self,
        all: &mut Vec<ActiveFreeze>,
        mut added: ActiveFreeze,
        replacement: Replacement,
    ) -> Result<Frozen, ApiError> {
        let scope = &added.freeze.scope.clone();
        let requested_end = added.end;
        let stays = |active: &ActiveFreeze| replacement.if_longer == IfLonger::Keep && active.end >= requested_end;
        if let Some(longer) = all.iter().find(|active| active.freeze.scope == *scope && stays(active)) {
            return Ok(Frozen {
                active: longer.clone(),
                is_kept: true,
                replaced: None,
            });
        }

        // After a move, the existing freeze can consist of several parts. Report one with a different operator or
        // reason if possible, and otherwise the one that expires last.
        let is_replaced = |active: &ActiveFreeze| active.freeze.belongs_to(scope) && !stays(active);
        let is_foreign = |active: &ActiveFreeze| active.freeze.notice != added.freeze.notice;
        let earlier = all.iter().filter(|active| is_replaced(active));
        let replaced = earlier.max_by_key(|active| (is_foreign(active), active.end)).cloned();
        match &replaced {
            Some(earlier) if !replacement.of_foreign && is_foreign(earlier) => {
                return Err(already_frozen(&earlier.freeze));
            }
            None if !self.has_room_for_freeze(all, &added.freeze.notice) => return Err(too_many_freezes()),
            _ => {}
        }

        let latest = all
            .iter()
            .filter(|active| is_replaced(active))
            .max_by_key(|active| active.end);
        if let Some(latest) = latest
            && latest.end > requested_end
            && replacement.if_longer == IfLonger::Reject
        {
            let difference = latest.end.since(requested_end);
            if difference > SAME_END_TOLERANCE {
                return Err(would_shorten(&latest.freeze));
            }
            added.end = latest.end;
            Arc::make_mut(&mut added.freeze).duration += difference;
        }

        all.retain(|active| !is_replaced(active));
        all.push(added.clone());
        Ok(Frozen {
            active: added,
            is_kept: false,
            replaced,
        })
    }

    fn has_room_for_freeze(&self, all: &[ActiveFreeze], notice: &Notice) -> bool {
        let own = all
            .iter()
            .filter(|active| self.has_same_identity(&active.freeze.notice, notice));
        all.len() < FREEZES_MAX || own.count() < DEFINITIONS_ASSURED
    }

    /// Lifts the freeze of a scope, including any parts of it that have moved to this partition.
    pub(crate) async fn thaw(&self, scope: &Scope) -> Result<Thawed, ApiError> {
        let work = async {
            // Order: count the waiters first, because they can be granted as soon as the freeze is lifted.
            let stopped = self.queues_blocked_by(scope).await?;
            let listed = match scope.is_exact {
                true => vec![Arc::clone(&scope.prefix)],
                false => Vec::from_iter(stopped.keys().take(LISTED_MAX).cloned()),
            };
            let reads = Vec::from_iter(listed.iter().map(|key| self.read_key(key, LISTED_MAX, None)));
            // A key that cannot be read must not prevent the thaw.
            let states = join_all(reads).await;
            let mut queues = Vec::from_iter(states.into_iter().flatten());
            queues.retain(|view| view.waiters_total > 0);

            let thawed = self.edit_freezes(|all| {
                let ended = all.extract_if(.., |active| active.freeze.belongs_to(scope)).collect();
                Thawed {
                    ended,
                    remaining: self.relevant_freezes(all.clone(), std::slice::from_ref(scope)),
                    waiters: stopped.values().sum(),
                    keys: stopped.len() as u64,
                    queues,
                }
            });
            thawed.await
        };
        self.change_definitions(scope, work).await
    }

    /// Returns the number of frozen waiters for each key that is blocked only by this scope's freeze.
    async fn queues_blocked_by(&self, scope: &Scope) -> Result<BTreeMap<Arc<str>, u64>, ApiError> {
        let found = self.read_shards(|_, rules, _| {
            let in_scope = rules.scan_contended().filter(|key| scope.contains(key.name()));
            let mut queues = Vec::new();
            for key in in_scope.take(COUNTED_KEYS_MAX) {
                let stays_frozen = rules
                    .freezes_of(key.name())
                    .any(|other| !other.freeze.belongs_to(scope));
                if key.is_frozen() && !stays_frozen && key.unpromoted_waiters() > 0 {
                    queues.push((Arc::clone(key.name()), key.unpromoted_waiters()));
                }
            }
            queues
        });
        Ok(BTreeMap::from_iter(found.await?.concat()))
    }

    /// Returns the number of freezes, including uncommitted changes.
    pub(crate) fn freeze_count(&self) -> usize {
        self.shards
            .get(0)
            .peek(|rules| rules.freezes().len())
            .unwrap_or_default()
    }

    /// Returns the freezes that overlap any of `scopes`, sorted by scope.
    pub(crate) async fn freezes(&self, scopes: &[Scope]) -> Result<Vec<ActiveFreeze>, ApiError> {
        for scope in scopes {
            self.check_definitions_present(scope)?;
        }
        let first_shard = self.shards.get(0);
        let read = first_shard.read_and_wait(Priority::Normal, |rules, _| Vec::from_iter(rules.freezes().cloned()));
        let all = read.await?;
        self.pace_reads(all.len() / 16).await;
        Ok(self.relevant_freezes(all, scopes))
    }

    /// Filters `all` to the freezes that overlap any of `scopes` and cover at least some of this partition's keys.
    fn relevant_freezes(&self, mut all: Vec<ActiveFreeze>, scopes: &[Scope]) -> Vec<ActiveFreeze> {
        let overlaps = |frozen: &Scope| scopes.iter().any(|scope| frozen.overlaps(scope));
        all.retain(|active| overlaps(&active.freeze.scope) && self.owns_any(&active.freeze.scope));
        all
    }

    /// Applies `edit` to the freezes of all shards. The caller must hold the `definitions` mutex.
    pub(super) async fn edit_freezes<T>(&self, edit: impl FnOnce(&mut Vec<ActiveFreeze>) -> T) -> Result<T, ApiError> {
        // Wake the repair task first, because this call may fail or be cancelled before every shard has its copy.
        self.shards.context.freezes_changed.notify_one();
        self.edit_and_copy(edit).await
    }

    /// Applies `edit` to the unexpired freezes of shard 0, then copies the result to all other shards.
    async fn edit_and_copy<T>(&self, edit: impl FnOnce(&mut Vec<ActiveFreeze>) -> T) -> Result<T, ApiError> {
        let edited = self.shards.get(0).change_and_wait(|rules, now, steps| {
            let mut all = Vec::from_iter(rules.freezes().filter(|active| active.end > now).cloned());
            let result = edit(&mut all);
            let all = FreezeList::new(all);
            rules.set_freezes(&all, now, steps);
            (all, result)
        });
        let (all, result) = edited.await?;
        let others = self.shards.iter().skip(1);
        let copies = others.map(|shard| shard.change_and_wait(|rules, now, steps| rules.set_freezes(&all, now, steps)));
        // A failure here has an unknown outcome: shard 0 has committed the change, and recovery will copy it from
        // there.
        let copied = try_join_all(Vec::from_iter(copies)).await;
        copied.map_err(ApiError::with_unknown_outcome)?;
        Ok(result)
    }

    /// Background task that repairs the shards' copies of the freezes after a failed change, or after a shard with
    /// freezes is opened. Runs until the service is closed.
    pub(in crate::service) async fn keep_freezes_in_sync(self) {
        let context = &self.shards.context;
        let mut closed = context.closed.subscribe();
        loop {
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => return,
                () = context.freezes_changed.notified() => {}
            }
            while self.copy_if_different().await.is_err() && self.require_active().is_ok() {
                self.clock().sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Copies the freezes of shard 0 to all other shards, unless they are already in sync.
    async fn copy_if_different(&self) -> Result<(), ApiError> {
        let _guard = self.shards.context.definitions.lock().await;
        let first_shard = self.shards.get(0);
        let originals = first_shard.peek(|rules| Vec::from_iter(rules.freezes().cloned()))?;
        for shard in self.shards.iter() {
            let is_equal = shard.peek(|rules| {
                let copies = rules.freezes().map(|active| &active.freeze);
                copies.eq(originals.iter().map(|active| &active.freeze))
            })?;
            if !is_equal {
                return self.edit_and_copy(|_| ()).await;
            }
        }
        Ok(())
    }
}

fn already_frozen(freeze: &Freeze) -> ApiError {
    let message = format!(
        "{} has already frozen these keys until {}: {}. Nothing was changed; to keep whichever freeze ends later, use \
         at_least (--at-least) instead of no_replace (--no-replace)",
        freeze.notice.by,
        rfc3339((freeze.unix_time + freeze.duration).as_secs()),
        freeze.notice.reason
    );
    ApiError::new(ErrorReason::AlreadyFrozen, message)
}

fn would_shorten(freeze: &Freeze) -> ApiError {
    let message = format!(
        "{} has already frozen these keys until {}: {}. Nothing was changed, because the new freeze would expire \
         earlier; to keep the existing freeze, use at_least (--at-least), or to replace it, set shorten (--shorten)",
        freeze.notice.by,
        rfc3339((freeze.unix_time + freeze.duration).as_secs()),
        freeze.notice.reason
    );
    ApiError::new(ErrorReason::WouldShortenFreeze, message)
}

fn too_many_freezes() -> ApiError {
    let message = format!(
        "too many freezes: the limit is {FREEZES_MAX} in total, and you have used up your guaranteed quota of \
         {DEFINITIONS_ASSURED}; thaw some of your freezes, or replace them with one freeze of a common prefix"
    );
    ApiError::new(ErrorReason::TooManyDefinitions, message)
}
