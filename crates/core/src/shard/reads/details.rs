//! The facts about freezes, pools and promotions for which the released events and views have no room.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::command::{LockRequest, Refusal, TryReply};
use crate::control::Member;
use crate::options::WithOptions;
use crate::output::{EffectDetails, Event, KeyDetails, KeyView, MemberView, PoolView};
use crate::shard::state::TicketIndex;
use crate::shard::{Shard, Step};
use crate::types::{RefusedReason, StreamId, Time};

impl Shard {
    /// Returns the details of a view that was read just now.
    #[must_use]
    pub fn details_of_view(&self, view: &KeyView) -> KeyDetails {
        let holders = view.holders.iter().map(|holder| holder.ticket);
        let waiters = view.waiters.iter().map(|waiter| waiter.ticket);
        let promotion_of = |id| {
            let index = self.find_ticket(&view.key, id)?;
            self.tickets[index].promotion.clone()
        };
        KeyDetails {
            freeze: self.freeze_of(&view.key).cloned(),
            pool: self.pool(&view.key).cloned(),
            promotions: holders.chain(waiters).filter_map(promotion_of).collect(),
        }
    }

    /// Returns the state of a pool with at most `waiters_limit` waiters, and with the members that `is_wanted` selects by their position.
    #[must_use]
    pub fn pool_view(
        &self,
        name: &str,
        is_wanted: impl Fn(usize, &Member) -> bool,
        waiters_limit: usize,
        now: Time,
    ) -> Option<PoolView> {
        let state = self.pool_state(name)?;
        let key = self.find_key(name).map(|index| &self.keys[index]);
        let is_taken = |member: &Member| key.is_some_and(|key| key.is_slot_taken(member.slot));
        let listed = state
            .pool
            .members
            .iter()
            .filter(|member| !member.is_removed || is_taken(member));
        let mut members = Vec::new();
        for (position, member) in listed.clone().enumerate() {
            if is_wanted(position, member) {
                members.push(MemberView {
                    member: member.clone(),
                    holder: None,
                    is_taken: is_taken(member),
                });
            }
        }
        let mut key_view = KeyView::default();
        if let Some(key) = key {
            for (index, ticket) in key.holders.iter(&self.tickets) {
                if let Some(slot) = ticket.hold().permit_slot
                    && let Ok(position) = members.binary_search_by_key(&slot, |view| view.member.slot)
                {
                    members[position].holder = Some(self.holder_view(index, now));
                }
            }
            // The holders are already in `members`.
            let holders_limit = 0;
            key_view = self.key_view(key, holders_limit, waiters_limit, now);
        }
        Some(PoolView {
            pool: Arc::clone(&state.pool),
            free: state.free.len(),
            members_total: listed.count(),
            members,
            key: key_view,
            freeze: self.freeze_of(name).cloned(),
        })
    }

    /// As [`Shard::apply_with_options`] with [`Command::TryLock`](crate::Command::TryLock), with the details of its reply.
    ///
    /// # Errors
    /// The reason why the request was refused without any effect.
    pub fn try_with_details(
        &mut self,
        request: &WithOptions<LockRequest>,
        now: Time,
        steps: &mut Step,
    ) -> Result<(TryReply, Option<EffectDetails>), Refusal> {
        let reply = self.add_step(now, steps, |shard, step| shard.try_lock(request, step))?;
        let details = match &reply {
            TryReply::Granted(granted) => self.details_of_grant(&request.spec.key, granted.permit_slot),
            TryReply::Refused { reason, .. } => self.details_of_refusal(&request.spec.key, *reason),
        };
        Ok((reply, details))
    }

    /// Returns the freeze of the key, if a request is refused because it cannot wait any longer.
    pub(crate) fn details_of_refusal(&self, key: &str, reason: RefusedReason) -> Option<EffectDetails> {
        if !matches!(reason, RefusedReason::WouldWait | RefusedReason::WaitTimeout) {
            return None;
        }
        let freeze = self.freeze_of(key)?;
        Some(EffectDetails {
            freeze: Some(freeze.clone()),
            ..EffectDetails::default()
        })
    }

    /// Returns the name of the granted member, if the key has a pool.
    #[inline]
    fn details_of_grant(&self, key: &str, slot: Option<u32>) -> Option<EffectDetails> {
        let name = self.member_name(key, slot)?;
        Some(EffectDetails {
            member: Some(Arc::clone(name)),
            ..EffectDetails::default()
        })
    }

    /// Returns the freeze that applies to a waiter, and the latest promotion since it has joined the queue, if there is one of them.
    fn details_of_wait(&self, index: TicketIndex) -> Option<EffectDetails> {
        let ticket = &self.tickets[index];
        let key = &self.keys[ticket.key];
        let freeze = match ticket.promotion {
            Some(_) => None,
            None => self.freeze_of(&key.name).cloned(),
        };
        let promotion = key
            .last_promotion
            .clone()
            .filter(|promotion| promotion.number > ticket.id.0);
        if freeze.is_none() && promotion.is_none() {
            return None;
        }
        Some(EffectDetails {
            freeze,
            promotion,
            ..EffectDetails::default()
        })
    }

    /// Adds an event of a ticket to the step, with its details.
    #[inline]
    pub(crate) fn push_ticket_event(&self, index: TicketIndex, stream: StreamId, event: Event, step: &mut Step) {
        let ticket = &self.tickets[index];
        let details = match &event {
            Event::Granted(granted) => self.details_of_grant(&ticket.spec.key, granted.permit_slot),
            Event::Queued(_) => self.details_of_wait(index),
            Event::Refused { reason, .. } => self.details_of_refusal(&ticket.spec.key, *reason),
            _ => None,
        };
        Self::push_event(step, stream, ticket.id, event);
        if let Some(details) = details {
            step.add_details(details);
        }
    }
}
