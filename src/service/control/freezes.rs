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
/// Bound: freezes per scope, apart from each identity's guaranteed quota. They are persisted as a single record.
const SCOPE_FREEZES_MAX: usize = 100;
/// Bound: contended keys per shard whose waiters a thaw counts.
const COUNTED_KEYS_MAX: usize = 1_024;
/// Bound: the length of an error's list of freezes. The message travels in a header, whose size gRPC clients limit.
const LIST_BYTES_MAX: usize = 1_500;
/// Bound: keys listed in a thaw's result, and waiters listed per key.
const LISTED_MAX: usize = 20;
/// Requests carry a duration, so two that mean the same expiry time differ by their latency and by rounding. A new
/// freeze that ends at most this much earlier than the existing one takes over its expiry, instead of being rejected.
const SAME_END_TOLERANCE: Duration = Duration::from_secs(2);
/// The delay before retrying replication when a shard was unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Thawed {
    /// The freeze that was lifted, or the parts of it that moved to this partition. Empty if no freeze matched.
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

/// Which of a scope's freezes a thaw lifts.
#[derive(Clone, Copy)]
pub(crate) enum FreezeChoice<'a> {
    Id(&'a str),
    /// The only freeze of the operator with this name.
    OnlyOf(&'a str),
}

/// What happens if an update would make a freeze expire earlier.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfLonger {
    Reject,
    Keep,
    Shorten,
}

pub(crate) struct Frozen {
    /// The operator's freeze as it is now.
    pub active: ActiveFreeze,
    /// True if `active` was left unchanged because it outlasts the requested one.
    pub is_kept: bool,
    /// The freeze as it was before an update.
    pub replaced: Option<ActiveFreeze>,
    /// The other freezes that overlap the scope.
    pub others: Vec<ActiveFreeze>,
}

impl Frozen {
    /// Fails if another freeze of the same scope expires later, so that shortening this one has not freed the keys any
    /// earlier.
    pub(crate) fn check_not_outlasted(&self) -> Result<(), ApiError> {
        let own = &self.active;
        let outlasts = |other: &&ActiveFreeze| other.end.since(own.end) > SAME_END_TOLERANCE;
        let of_scope = self
            .others
            .iter()
            .filter(|other| other.freeze.belongs_to(&own.freeze.scope));
        let longer = Vec::from_iter(of_scope.filter(outlasts).map(|other| &*other.freeze));
        if longer.is_empty() {
            return Ok(());
        }

        let message = format!(
            "your freeze (ID {}) now expires at {}, but these keys stay frozen for longer: {}. To lift one of those \
             freezes, pass its ID to thaw (--id)",
            own.freeze.id(),
            rfc3339(own.freeze.unix_end().as_secs()),
            describe_all(&longer)
        );
        Err(ApiError::new(ErrorReason::StillFrozen, message))
    }
}

impl Service {
    /// Freezes a scope, starting now. Updates the freeze with the same scope and notice if there is one.
    pub(crate) async fn freeze(
        &self,
        scope: &Scope,
        notice: Notice,
        duration: Duration,
        if_longer: IfLonger,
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

            self.edit_freezes(|all| self.add_freeze(all, added, if_longer)).await?
        };

        self.change_definitions(scope, work).await
    }

    fn add_freeze(
        &self,
        all: &mut Vec<ActiveFreeze>,
        mut added: ActiveFreeze,
        if_longer: IfLonger,
    ) -> Result<Frozen, ApiError> {
        let requested = added.clone();
        let scope = &requested.freeze.scope;
        let is_own = |active: &ActiveFreeze| active.freeze.is_same_as(&requested.freeze);
        let mut others = self.relevant_freezes(all.clone(), std::slice::from_ref(scope));
        others.retain(|active| !is_own(active));

        let stays = |active: &ActiveFreeze| if_longer == IfLonger::Keep && active.end >= requested.end;
        let mut own = all.iter().filter(|active| is_own(active));
        if let Some(longer) = own.find(|active| active.freeze.scope == *scope && stays(active)) {
            return Ok(Frozen {
                active: longer.clone(),
                is_kept: true,
                replaced: None,
                others,
            });
        }

        // After a move, the existing freeze can consist of several parts. Compare with the one that expires last.
        let is_replaced = |active: &ActiveFreeze| is_own(active) && !stays(active);
        let earlier = all.iter().filter(|active| is_replaced(active));
        let replaced = earlier.max_by_key(|active| active.end).cloned();
        match &replaced {
            Some(latest) if latest.end > requested.end && if_longer == IfLonger::Reject => {
                let difference = latest.end.since(requested.end);
                if difference > SAME_END_TOLERANCE {
                    return Err(would_shorten(&latest.freeze));
                }
                added.end = latest.end;
                Arc::make_mut(&mut added.freeze).duration += difference;
            }
            None if !self.has_room_for_freeze(all, &added.freeze) => return Err(too_many_freezes()),
            _ => {}
        }

        all.retain(|active| !is_replaced(active));
        all.push(added.clone());
        Ok(Frozen {
            active: added,
            is_kept: false,
            replaced,
            others,
        })
    }

    fn has_room_for_freeze(&self, all: &[ActiveFreeze], added: &Freeze) -> bool {
        let of_scope = all.iter().filter(|active| active.freeze.scope == added.scope);
        let own = all
            .iter()
            .filter(|active| self.has_same_identity(&active.freeze.notice, &added.notice));
        (all.len() < FREEZES_MAX && of_scope.count() < SCOPE_FREEZES_MAX) || own.count() < DEFINITIONS_ASSURED
    }

    /// Lifts one freeze of a scope, including any parts of it that have moved to this partition.
    pub(crate) async fn thaw(&self, scope: &Scope, choice: FreezeChoice<'_>) -> Result<Thawed, ApiError> {
        let work = async {
            let present = self.freezes(std::slice::from_ref(scope)).await?;
            let Some(chosen) = self.choose_freeze(&present, scope, choice)? else {
                // An earlier attempt may have lifted the freeze in only some shards.
                self.copy_if_different().await?;
                return Ok(Thawed {
                    remaining: present,
                    ..Thawed::default()
                });
            };
            let is_lifted =
                |active: &ActiveFreeze| active.freeze.belongs_to(scope) && active.freeze.is_same_as(&chosen);

            // Order: count the waiters first, because they can be granted as soon as the freeze is lifted.
            let stopped = self.queues_blocked_by(scope, &is_lifted).await?;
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
                let ended = all.extract_if(.., |active| is_lifted(active)).collect();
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

    /// Returns the freeze of `scope` that `choice` selects among `present`, or `None` if there is no such freeze. Fails
    /// if the scope has freezes, but an operator's name does not select exactly one.
    fn choose_freeze(
        &self,
        present: &[ActiveFreeze],
        scope: &Scope,
        choice: FreezeChoice<'_>,
    ) -> Result<Option<Freeze>, ApiError> {
        let mut candidates: Vec<&Freeze> = Vec::new();
        for active in present.iter().filter(|active| active.freeze.belongs_to(scope)) {
            if !candidates.iter().any(|part| part.is_same_as(&active.freeze)) {
                candidates.push(&active.freeze);
            }
        }

        let is_selected = |freeze: &&Freeze| match choice {
            FreezeChoice::Id(id) => freeze.id() == id,
            FreezeChoice::OnlyOf(name) => self.is_same_operator(&freeze.notice.by, name),
        };
        let selected = Vec::from_iter(candidates.iter().copied().filter(is_selected));
        match (selected.as_slice(), choice) {
            (&[only], _) => Ok(Some(only.clone())),
            (_, FreezeChoice::OnlyOf(name)) if !candidates.is_empty() => {
                Err(id_required(name, selected.len(), &candidates))
            }
            _ => Ok(None),
        }
    }

    /// Returns the number of frozen waiters for each key of `scope` that only the lifted freeze blocks.
    async fn queues_blocked_by(
        &self,
        scope: &Scope,
        is_lifted: &(impl Fn(&ActiveFreeze) -> bool + Sync),
    ) -> Result<BTreeMap<Arc<str>, u64>, ApiError> {
        let found = self.read_shards(|_, rules, _| {
            let in_scope = rules.scan_contended().filter(|key| scope.contains(key.name()));
            let mut queues = Vec::new();
            for key in in_scope.take(COUNTED_KEYS_MAX) {
                let stays_frozen = rules.freezes_of(key.name()).any(|other| !is_lifted(other));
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
            let repair = async || {
                let _guard = context.definitions.lock().await;
                self.copy_if_different().await
            };
            while repair().await.is_err() && self.require_active().is_ok() {
                self.clock().sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Copies the freezes of shard 0 to all other shards, unless they are already in sync. The caller must hold the
    /// `definitions` mutex.
    async fn copy_if_different(&self) -> Result<(), ApiError> {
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

/// Lists freezes for an error message, with what an operator needs to select one.
fn describe_all(freezes: &[&Freeze]) -> String {
    let mut entries = Vec::new();
    let mut bytes = 0;
    for freeze in freezes {
        let Notice { by, reason } = &freeze.notice;
        let until = rfc3339(freeze.unix_end().as_secs());
        let entry = format!("ID {} by {by} until {until} ({reason})", freeze.id());
        bytes += entry.len();
        if bytes > LIST_BYTES_MAX {
            entries.push(format!(
                "and {} more; see `ticketlock freezes`",
                freezes.len() - entries.len()
            ));
            break;
        }
        entries.push(entry);
    }
    entries.join("; ")
}

fn id_required(name: &str, own_total: usize, candidates: &[&Freeze]) -> ApiError {
    let (problem, alternative) = match own_total {
        0 => ("no freeze", ", or act as its owner (--owner)"),
        _ => ("several freezes", ""),
    };
    let message = format!(
        "nothing was thawed because you ({name}) have {problem} of these keys. Select one by its ID \
         (--id){alternative}: {}",
        describe_all(candidates)
    );
    ApiError::new(ErrorReason::FreezeIdRequired, message)
}

fn would_shorten(freeze: &Freeze) -> ApiError {
    let message = format!(
        "{} has already frozen these keys until {}: {}. Nothing was changed, because that freeze would expire earlier; \
         to keep its expiry, use at_least (--at-least), or to shorten it, set shorten (--shorten)",
        freeze.notice.by,
        rfc3339(freeze.unix_end().as_secs()),
        freeze.notice.reason
    );
    ApiError::new(ErrorReason::WouldShortenFreeze, message)
}

fn too_many_freezes() -> ApiError {
    let message = format!(
        "too many freezes: the limit is {FREEZES_MAX} in total and {SCOPE_FREEZES_MAX} for the same keys, and you have \
         used up your guaranteed quota of {DEFINITIONS_ASSURED}; thaw some of your freezes, extend one by repeating its \
         reason, or use one freeze of a common prefix"
    );
    ApiError::new(ErrorReason::TooManyDefinitions, message)
}
