//! Explains why a request has to wait.

use alloc::boxed::Box;
use alloc::format;
use alloc::sync::Arc;

use crate::command::LockRequest;
use crate::control::{ActiveFreeze, Notice};
use crate::output::{Obstacle, Refused};
use crate::shard::Shard;
use crate::shard::lock::indexes::occupancy::Occupancy;
use crate::shard::lock::indexes::ticket_list::TicketList;
use crate::shard::lock::state::{Key, TicketIndex};
use crate::types::{Mode, RefusedReason, Time};

impl Shard {
    pub(crate) fn would_wait(&self, request: &LockRequest, obstacle: Option<Obstacle>) -> Refused {
        Refused {
            reason: RefusedReason::WouldWait,
            obstacle,
            cause: self.busy_cause(&request.spec.key),
        }
    }

    /// Returns why a request with this mode would have to wait, or `None` if it can be granted now. The order of
    /// precedence is freeze, grant pause, holders, lock delays, waiters.
    pub(crate) fn find_obstacle(&self, name: &str, mode: Mode, now: Time) -> Option<Obstacle> {
        if let Some(active) = self.freeze_of(name) {
            let Notice { by, reason } = active.freeze.notice.clone();
            return Some(Obstacle::Operator { by, message: reason });
        }
        if let Some(left) = self.pause_left(now) {
            let seconds = left.as_secs() + 1;
            let message = format!("grants are paused for {seconds} s because the server may have lost locks");
            return Some(Obstacle::Operator {
                by: "server".into(),
                message: message.into(),
            });
        }
        self.obstacle_on_key(name, mode, now)
    }

    /// Returns the holder, lock delay, pool or earlier waiter that blocks a queued request.
    pub(crate) fn obstacle_of_waiter(&self, index: TicketIndex, now: Time) -> Option<Obstacle> {
        let ticket = &self.tickets[index];
        let obstacle = self.obstacle_on_key(&ticket.spec.key, ticket.spec.mode, now);
        obstacle.filter(|obstacle| !matches!(obstacle, Obstacle::Waiter(first) if first.ticket == ticket.id))
    }

    /// Like `find_obstacle`, but ignores freezes and grant pauses.
    fn obstacle_on_key(&self, name: &str, mode: Mode, now: Time) -> Option<Obstacle> {
        let key = self.find_key(name).map(|index| &self.keys[index]);
        let occupied = key.map(|key| key.occupied).unwrap_or_default();
        if !self.admits(name, occupied, mode) {
            if let Some(key) = key
                && occupied != Occupancy::default()
            {
                return Some(self.holder_or_lock_delay(key, mode, now));
            }
            // Nothing is in use, so only the pool can be the reason.
            let by = self
                .pool(name)
                .map(|pool| Arc::clone(&pool.notice.by))
                .unwrap_or_default();
            let message = "the pool members that could satisfy this request are out of service".into();
            return Some(Obstacle::Operator { by, message });
        }

        let key = key?;
        // A client that has been disconnected for too long is skipped, so it does not delay this request.
        let mut queue = <TicketList>::iter_from(&self.tickets, key.queue.after_skipped(&self.tickets));
        let ahead = queue.find(|(_, ticket)| !ticket.is_skipped(now));
        ahead.map(|(index, _)| Obstacle::Waiter(Box::new(self.waiter_view(index, 0, now))))
    }

    /// Returns the obstacle on a key that has no room for `mode`: its first holder, unless only lock delays block the
    /// request.
    fn holder_or_lock_delay(&self, key: &Key, mode: Mode, now: Time) -> Obstacle {
        let mut held = key.occupied;
        for delay in &key.lock_delays {
            held.remove(delay.record.mode);
        }
        let delay_left = key.last_lock_delay().map(|delay| delay.until.since(now));
        match key.holders.head() {
            Some(index) if delay_left.is_none() || !held.admits(mode) => {
                Obstacle::Holder(Box::new(self.holder_view(index, now)))
            }
            _ => Obstacle::LockDelay {
                left: delay_left.unwrap_or_default(),
            },
        }
    }

    /// Returns the freeze that blocks a waiter, if any (F1).
    pub(crate) fn blocking_freeze(&self, index: TicketIndex) -> Option<&ActiveFreeze> {
        let ticket = &self.tickets[index];
        self.freeze_of(&ticket.spec.key).filter(|_| ticket.promotion.is_none())
    }
}
