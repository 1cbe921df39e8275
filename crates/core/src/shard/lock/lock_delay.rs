//! Lock delays, which keep a key locked for incompatible requests after a hold has ended (rule T5).

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::output::Step;
use crate::record::{Change, DelayRecord, LoadedDelay};
use crate::shard::Shard;
use crate::shard::lock::grant::GrantCause;
use crate::shard::lock::state::{Hold, Key, KeyIndex, LockDelay, TicketIndex};
use crate::types::{Time, Token};

impl Shard {
    /// Keeps the key locked for incompatible requests until `lock_delay` from now or `min_hold` after the grant,
    /// whichever is later (T5).
    pub(crate) fn start_lock_delay(&mut self, index: TicketIndex, hold: &Hold, lock_delay: Duration, step: &mut Step) {
        let now = step.now;
        let ticket = &self.tickets[index];
        let until = now.after(lock_delay).max(hold.min_hold_end);
        if until <= now {
            self.end_further_members(hold.token, step);
            return;
        }

        let record = DelayRecord {
            token: hold.token,
            key: ticket.spec.key.clone(),
            owner: ticket.spec.owner.clone(),
            mode: ticket.spec.mode,
            permit_slot: hold.permit_slot,
            duration: until.since(now),
            started_in: self.period,
        };
        step.changes.push(Change::PutDelay(record.clone()));
        self.add_lock_delay(ticket.key, record, now);
    }

    /// Waives `min_hold` if the hold's last claim is ending and the grant was never sent, for example because the disk
    /// hung. The critical section never ran, so another client has to run it (T5). Call this before ending a claim
    /// whose client has cancelled or disconnected.
    pub(crate) fn drop_min_hold_if_unused(&mut self, index: TicketIndex, now: Time) {
        let ticket = &mut self.tickets[index];
        if let Some(hold) = &mut ticket.hold
            && hold.is_unannounced
            && ticket.claims.len() == 1
        {
            hold.min_hold_end = now;
        }
    }

    /// Adds a new or recovered lock delay to a key. The delay occupies its mode and permit slot for its duration,
    /// counted from `start`.
    pub(crate) fn add_lock_delay(&mut self, key_index: KeyIndex, record: DelayRecord, start: Time) {
        if let Some(slot) = record.permit_slot {
            self.reserve_slot(key_index, slot);
        }
        let key = &mut self.keys[key_index];
        key.occupied.add(record.mode);
        let until = start.after(record.duration);
        key.lock_delays.push(LockDelay { record, until });
        self.arm_key_timer(key_index);
    }

    /// Ends the lock delay left by the hold with this token (T5). Returns that hold's owner.
    pub(crate) fn end_lock_delay(&mut self, key: &str, token: Token, step: &mut Step) -> Option<Arc<str>> {
        let key = self.find_key(key)?;
        let owner = self.end_lock_delays(key, |delay| delay.record.token == token, step)?;
        self.grant_or_remove_key(key, GrantCause::Other, step);
        Some(owner)
    }

    /// Ends the lock delays for which `is_over` returns true. Returns the owner of the last one, or `None` if none
    /// ended.
    pub(crate) fn end_lock_delays(
        &mut self,
        key: KeyIndex,
        is_over: impl Fn(&LockDelay) -> bool,
        step: &mut Step,
    ) -> Option<Arc<str>> {
        let mut owner = None;
        let delays = &mut self.keys[key].lock_delays;
        let ended: Vec<LockDelay> = delays.extract_if(.., |delay| is_over(delay)).collect();
        for LockDelay { record, .. } in ended {
            step.changes.push(Change::DeleteDelay(record.token));
            self.keys[key].occupied.remove(record.mode);
            if let Some(slot) = record.permit_slot {
                self.release_slot(key, slot, step);
            }
            self.end_further_members(record.token, step);
            owner = Some(record.owner);
        }
        owner
    }

    /// Restores a lock delay that counts from `start`, or from earlier if the store has measured more time (T4).
    pub(crate) fn recover_lock_delay(&mut self, delay: LoadedDelay, start: Time) {
        let LoadedDelay { record, spent } = delay;
        let key = self.get_or_create_key(&record.key);
        // A delay that is over ends now. A deadline in the past would look like a stalled server (T1).
        let start = start.min(self.now.before(spent)).max(self.now.before(record.duration));
        self.add_lock_delay(key, record, start);
    }
}

impl Key {
    /// Returns the lock delay that ends last.
    pub(crate) fn last_lock_delay(&self) -> Option<&LockDelay> {
        self.lock_delays.iter().max_by_key(|delay| delay.until)
    }
}
