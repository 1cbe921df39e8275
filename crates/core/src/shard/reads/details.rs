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
        let (holders, waiters) = (view.holders.iter(), view.waiters.iter());
        let tickets = holders.map(|it| it.ticket).chain(waiters.map(|it| it.ticket));
        let promotion_of = |id| self.tickets[self.find_ticket(&view.key, id)?].promotion.clone();
        KeyDetails {
            freeze: self.freeze_of(&view.key).cloned(),
            pool: self.pool(&view.key).cloned(),
            promotions: tickets.filter_map(promotion_of).collect(),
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
        let (state, key) = (self.pool_state(name)?, self.find_key(name).map(|it| &self.keys[it]));
        let is_taken = |member: &Member| key.is_some_and(|it| it.is_slot_taken(member.slot));
        let listed = state.pool.members.iter().filter(|it| !it.is_removed || is_taken(it));
        let wanted = listed
            .clone()
            .enumerate()
            .filter(|(position, it)| is_wanted(*position, it));
        let mut members = Vec::from_iter(wanted.map(|(_, member)| MemberView {
            member: member.clone(),
            holder: None,
            is_taken: is_taken(member),
        }));
        for (index, ticket) in key.iter().flat_map(|it| it.holders.iter(&self.tickets)) {
            if let Ok(at) = members.binary_search_by_key(&ticket.hold().permit_slot, |it| Some(it.member.slot)) {
                members[at].holder = Some(self.holder_view(index, now));
            }
        }
        Some(PoolView {
            pool: Arc::clone(&state.pool),
            free: state.free.len(),
            members_total: listed.count(),
            members,
            key: key
                .map(|it| self.key_view(it, 0, waiters_limit, now))
                .unwrap_or_default(),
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

    pub(crate) fn details_of_refusal(&self, key: &str, reason: RefusedReason) -> Option<EffectDetails> {
        let is_wait = matches!(reason, RefusedReason::WouldWait | RefusedReason::WaitTimeout);
        Some(EffectDetails {
            freeze: Some(self.freeze_of(key).filter(|_| is_wait)?.clone()),
            ..EffectDetails::default()
        })
    }

    #[inline]
    fn details_of_grant(&self, key: &str, slot: Option<u32>) -> Option<EffectDetails> {
        Some(EffectDetails {
            member: Some(Arc::clone(self.member_name(key, slot)?)),
            ..EffectDetails::default()
        })
    }

    fn details_of_wait(&self, index: TicketIndex) -> Option<EffectDetails> {
        let ticket = &self.tickets[index];
        let key = &self.keys[ticket.key];
        let freeze = self
            .freeze_of(&key.name)
            .filter(|_| ticket.promotion.is_none())
            .cloned();
        let promotion = key.last_promotion.clone().filter(|it| it.number > ticket.id.0);
        (freeze.is_some() || promotion.is_some()).then(|| EffectDetails {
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
