//! The commands of operators in the model, with freezes and promotions (F1, F2, Q7).

use ticketlock_core::types::RefusedReason;

use super::Model;
use crate::control::Control;

impl Model {
    /// Returns the reason if nothing was changed.
    pub fn control(&mut self, control: &Control) -> Option<&'static str> {
        self.update_members();
        match control {
            Control::Freeze(scope, by, duration) => {
                self.freezes
                    .insert((scope.clone(), by.clone()), self.now.after(*duration));
            }
            Control::Thaw(scope, by) => _ = self.freezes.remove(&(scope.clone(), by.clone())),
            Control::Pool(key, change) => {
                if let Err(refusal) = self.change_pool(key, change) {
                    return Some(refusal);
                }
            }
            Control::Promote {
                key,
                position,
                skips_overtaken,
            } => {
                let Some(&index) = self.queue(key).get(*position) else {
                    return Some("NoTicket");
                };

                let mut ticket = self.tickets.remove(index);
                let number = ticket.number;
                self.next_number += 1;
                (ticket.order, ticket.skip_count, ticket.withdrawal_count) = (-self.next_number.cast_signed(), 0, 0);
                self.tickets.insert(0, ticket);
                if *skips_overtaken {
                    self.remove_waiters_before(key, number);
                }
            }
            Control::Forget(key, what) => {
                if !self.forget(key, what) {
                    return Some("NoSuccess");
                }
            }
        }

        self.grant_all_keys();
        None
    }

    /// Removes the waiters that have joined the queue before the ticket with this number.
    fn remove_waiters_before(&mut self, key: &str, number: usize) {
        for index in self.queue(key).into_iter().rev() {
            if self.tickets[index].number < number {
                self.remove_waiter(index, RefusedReason::Revoked);
            }
        }
    }

    pub(super) fn grant_all_keys(&mut self) {
        ["a", "b"]
            .into_iter()
            .for_each(|key| self.grant_waiters(&key.into(), None));
    }

    pub(super) fn is_frozen(&self, key: &str) -> bool {
        self.freezes.keys().any(|(scope, _)| scope.contains(key))
    }
}
