//! Lock delays, which keep a key locked for incompatible requests after a hold has ended (rule T5).

use alloc::sync::Arc;
use core::time::Duration;

use crate::record::{Change, DelayRecord};
use crate::shard::state::{Hold, Key, KeyIndex, LockDelay, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{Time, Token};

impl Shard {
    /// Keeps the key locked for incompatible requests until `lock_delay` from now, and until `min_hold` after the grant (T5).
    pub(super) fn start_lock_delay(&mut self, index: TicketIndex, hold: &Hold, lock_delay: Duration, step: &mut Step) {
        let now = step.now;
        let ticket = &self.tickets[index];
        let until = now.after(lock_delay).max(hold.min_hold_end);
        if until <= now {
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
        let key = ticket.key;
        self.add_lock_delay(key, &record, now);
        step.changes.push(Change::PutDelay(record));
    }

    pub(super) fn add_lock_delay(&mut self, key_index: KeyIndex, record: &DelayRecord, start: Time) {
        let key = &mut self.keys[key_index];
        key.occupied.add(record.mode);
        if let Some(slot) = record.permit_slot {
            key.permit_slots.reserve(slot);
        }
        key.lock_delays.push(LockDelay {
            token: record.token,
            owner: record.owner.clone(),
            mode: record.mode,
            permit_slot: record.permit_slot,
            until: start.after(record.duration),
        });
        self.arm_key_timer(key_index);
    }

    /// Ends the lock delay that the hold with this token has left behind (T5). Returns the owner of that hold.
    pub(super) fn end_lock_delay(&mut self, key: &str, token: Token, step: &mut Step) -> Option<Arc<str>> {
        let key_index = self.find_key(key)?;
        let key = &mut self.keys[key_index];
        let position = key.lock_delays.iter().position(|delay| delay.token == token)?;
        let delay = key.lock_delays.remove(position);
        step.changes.push(Change::DeleteDelay(token));
        key.occupied.remove(delay.mode);
        delay
            .permit_slot
            .into_iter()
            .for_each(|slot| key.permit_slots.release(slot));
        self.grant_or_remove_key(key_index, false, step);
        Some(delay.owner)
    }
}

/// Returns the time until the last lock delay of the key ends.
pub(super) fn lock_delay_left(key: &Key, now: Time) -> Duration {
    key.lock_delays
        .iter()
        .map(|delay| delay.until.since(now))
        .max()
        .unwrap_or_default()
}
