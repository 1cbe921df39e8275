//! Creates, changes and removes pool definitions (rule M2).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::control::{MEMBERS_MAX, Member, Notice, POOL_TEXT_BYTES_MAX, Pool, PoolChange, PoolRefusal};
use crate::output::Step;
use crate::record::NumberedRecord;
use crate::shard::Shard;
use crate::shard::lock::grant::GrantCause;
use crate::shard::pools::pool_state::PoolState;
use crate::types::Time;

impl Shard {
    /// Returns all pools, in any order.
    pub fn pools(&self) -> impl ExactSizeIterator<Item = &Arc<Pool>> {
        self.pools.values().map(|state| &state.pool)
    }

    #[must_use]
    pub fn pool(&self, key: &str) -> Option<&Arc<Pool>> {
        self.pool_state(key).map(|state| &state.pool)
    }

    /// Returns the number of the pool's record, which changes whenever the pool does, or 0 if the key has no pool.
    #[must_use]
    pub fn pool_version(&self, key: &str) -> u64 {
        self.pool_state(key).map_or(0, |state| state.number)
    }

    #[inline]
    pub(crate) fn pool_state(&self, key: &str) -> Option<&PoolState> {
        self.pools.get(key)
    }

    /// Changes a pool, and grants any members that become available (M2). The step is appended as in
    /// [`Shard::apply`].
    ///
    /// # Errors
    /// Returns the reason if the change is rejected. The pool is then unchanged.
    pub fn change_pool(
        &mut self,
        key: &Arc<str>,
        change: PoolChange,
        now: Time,
        steps: &mut Step,
    ) -> Result<(), PoolRefusal> {
        self.add_step(now, steps, |shard, step| {
            let pool = shard.changed_pool(key, change)?;
            if pool.as_ref() != shard.pool(key) {
                shard.replace_pool(key, pool, step);
                if let Some(key) = shard.find_key(key) {
                    shard.grant_waiters(key, GrantCause::Other, step);
                }
            }
            Ok(())
        })
    }

    /// Computes the pool that results from this change, without modifying the shard. Returns `None` if the change
    /// removes the pool.
    fn changed_pool(&self, key: &Arc<str>, change: PoolChange) -> Result<Option<Arc<Pool>>, PoolRefusal> {
        let state = self.find_key(key).map(|index| &self.keys[index]);
        let is_in_use = state.is_some_and(|state| state.permit_tickets > 0 || state.occupied.permits > 0);
        let present = self.pool(key);
        let names = change.names();
        let is_numbered = matches!(change, PoolChange::Capacity(..));

        let with_out = |name: &str, out: Option<Notice>| {
            let mut pool = Pool::clone(present.ok_or(PoolRefusal::NoPool)?);
            let found = pool
                .members
                .iter_mut()
                .find(|member| *member.name == *name && !member.is_removed);
            let member = found.ok_or(PoolRefusal::NoMember)?;
            member.out = out;
            Ok(pool)
        };

        let mut pool = match change {
            PoolChange::Import(pool) => return Ok(Some(pool)),
            PoolChange::Remove if present.is_none() => return Err(PoolRefusal::NoPool),
            PoolChange::Remove if is_in_use => return Err(PoolRefusal::InUse),
            PoolChange::Remove => return Ok(None),
            PoolChange::TakeOut(name, notice) => with_out(&name, Some(notice))?,
            PoolChange::PutBack(name) => with_out(&name, None)?,
            PoolChange::Members(_, notice) | PoolChange::Capacity(_, notice) => {
                let same_kind = present.filter(|pool| pool.is_numbered == is_numbered);
                if is_in_use && present.is_some() && same_kind.is_none() {
                    return Err(PoolRefusal::InUse);
                }

                let earlier: &[Member] = match same_kind {
                    Some(pool) => &pool.members,
                    None => &[],
                };
                let is_taken = |slot| state.is_some_and(|state| state.is_slot_taken(slot));
                let mut members = new_members(earlier, names.unwrap_or_default(), is_taken);
                let removed_while_out = carry_over_out_of_service(present.map(Arc::as_ref), &mut members);

                // Keep the old notice if the members are unchanged, so that repeating a definition is a no-op.
                let present_members = members.iter().filter(|member| !member.is_removed);
                let notice = match same_kind {
                    Some(pool) if pool.present_members().eq(present_members) => pool.notice.clone(),
                    _ => notice,
                };
                Pool {
                    key: Arc::clone(key),
                    is_numbered,
                    notice,
                    members,
                    removed_while_out,
                }
            }
        };

        evict_removed_members(&mut pool);
        if pool.present_members().count() > MEMBERS_MAX || pool.text_bytes() > POOL_TEXT_BYTES_MAX {
            return Err(PoolRefusal::TooLarge);
        }
        Ok(Some(Arc::new(pool)))
    }

    /// Stores or removes a key's pool. A slot whose member is unchanged keeps the record of its latest release (M3).
    pub(crate) fn replace_pool(&mut self, key: &Arc<str>, pool: Option<Arc<Pool>>, step: &mut Step) {
        let mut releases = BTreeMap::new();
        if let Some(earlier) = self.pools.remove(key) {
            for (slot, number) in earlier.releases {
                let earlier_member = earlier.pool.member_at(slot);
                let new_member = pool.as_ref().and_then(|pool| pool.member_at(slot));
                if earlier_member.map(|member| &member.name) == new_member.map(|member| &member.name) {
                    releases.insert(slot, number);
                } else {
                    step.delete_record(number);
                }
            }
            step.delete_record(earlier.number);
        }

        if let Some(pool) = pool {
            let number = self.counter.next(step);
            step.put_record(NumberedRecord::Pool(number, Arc::clone(&pool)));
            self.add_pool(number, pool, releases);
        }
    }

    /// Adds a new or recovered pool. `number` is its record number, and `releases` maps each slot to the record number
    /// of its latest release.
    pub(crate) fn add_pool(&mut self, number: u64, pool: Arc<Pool>, releases: BTreeMap<u32, u64>) {
        let name = Arc::clone(&pool.key);
        let key = self.find_key(&name);
        let is_taken = |slot| key.is_some_and(|index| self.keys[index].is_slot_taken(slot));
        let state = PoolState::new(number, pool, releases, is_taken);
        self.pools.insert(name, state);
    }
}

/// Builds the member list for `names`. Existing members keep their slots, and new ones get the lowest slots that no
/// other member has. An existing member that is not in `names` is kept, marked as removed, if its slot is still in use
/// (M2).
fn new_members(earlier: &[Member], names: Vec<Arc<str>>, is_taken: impl Fn(u32) -> bool) -> Vec<Member> {
    let mut members = Vec::new();
    // The names that do not match an existing member.
    let mut missing = BTreeSet::from_iter(names.iter().cloned());
    for member in earlier {
        let is_removed = !missing.remove(&member.name);
        if !is_removed || is_taken(member.slot) {
            let out = if is_removed { None } else { member.out.clone() };
            members.push(Member {
                out,
                is_removed,
                ..member.clone()
            });
        }
    }

    let used = BTreeSet::from_iter(members.iter().map(|member| member.slot));
    let mut slot = 0;
    for name in names {
        let is_new = missing.remove(&name);
        if !is_new {
            continue;
        }
        while used.contains(&slot) {
            slot += 1;
        }
        members.push(Member {
            name,
            slot,
            ..Member::default()
        });
        slot += 1;
    }

    members.sort_unstable_by_key(|member| member.slot);
    members
}

/// Keeps members out of service when a pool is redefined, including members that were removed while out of service and
/// are now added again (M2). Returns the out-of-service members that the new definition omits, for `removed_while_out`.
fn carry_over_out_of_service(earlier: Option<&Pool>, members: &mut [Member]) -> Vec<Member> {
    let Some(earlier) = earlier else { return Vec::new() };

    let present = members.iter_mut().filter(|member| !member.is_removed);
    let mut by_name = BTreeMap::from_iter(present.map(|member| (Arc::clone(&member.name), member)));
    let mut removed = Vec::new();
    for member in earlier.removed_while_out.iter().chain(&earlier.members) {
        if member.out.is_none() {
            continue;
        }
        match by_name.get_mut(&member.name) {
            Some(added) => added.out.clone_from(&member.out),
            None => removed.push(member.clone()),
        }
    }

    removed
}

/// Evicts the oldest entries of `removed_while_out` as needed to fit the pool's size limits.
fn evict_removed_members(pool: &mut Pool) {
    let mut excess_bytes = pool.text_bytes().saturating_sub(POOL_TEXT_BYTES_MAX);
    let excess_count = pool.removed_while_out.len().saturating_sub(MEMBERS_MAX);
    let mut forgotten = 0;
    for member in &pool.removed_while_out {
        if excess_bytes == 0 && forgotten >= excess_count {
            break;
        }
        excess_bytes = excess_bytes.saturating_sub(member.text_bytes());
        forgotten += 1;
    }
    pool.removed_while_out.drain(..forgotten);
}
