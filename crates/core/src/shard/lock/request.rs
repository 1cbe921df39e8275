//! Decides what a lock request gets, and creates its ticket at the tail of the queue (rules Q1, Q3).

use core::time::Duration;

use crate::command::{CommandError, LockRequest};
use crate::output::{Event, KeyEventKind, Refused, Step};
use crate::record::HolderState;
use crate::shard::Shard;
use crate::shard::lock::events::push_final_event;
use crate::shard::lock::grant::GrantCause;
use crate::shard::lock::state::{Claim, KeyIndex, RememberedEnd, Ticket, TicketIndex, Wait};
use crate::types::{EndReason, RefusedReason, TicketId, Time};

impl Shard {
    /// Handles a `Lock` request. Returns the ticket that the request's stream is now attached to, or `None` if the
    /// stream gets a single, final event instead.
    pub(crate) fn lock(&mut self, request: &LockRequest, step: &mut Step) -> Result<Option<TicketId>, CommandError> {
        let not_held = || Event::Refused(Refused::new(RefusedReason::NotHeld));
        let identity = self.identity_of(&request.spec);
        if let Some((index, claim_index)) = self.find_retried(identity, request, step)? {
            if request.attach_only && self.tickets[index].hold.is_none() && self.is_in_doubt(index) {
                // The store may have lost a grant to this waiter, so the client may believe that it holds the lock
                // (S3).
                self.end_wait(index, RefusedReason::Disconnected, step);
                push_final_event(request, not_held(), step);
                return Ok(None);
            }
            self.attach(index, claim_index, request, step)?;
            return Ok(Some(self.tickets[index].id));
        }

        if let Some(RememberedEnd { record, .. }) = self.find_end(identity) {
            let token = record.token.unwrap_or_default();
            let event = match record.end.clone() {
                EndReason::Lost(reason) => Event::Lost { token, reason },
                EndReason::Refused(reason) => Event::Refused(Refused::because(reason, record.cause.clone())),
            };
            push_final_event(request, event, step);
            return Ok(None);
        }

        if let Some(event) = self.missed_unlock(request, identity.hash) {
            push_final_event(request, event, step);
            return Ok(None);
        }

        if let Some(skipped) = self.admit_job(request, step)? {
            push_final_event(request, Event::Refused(skipped), step);
            return Ok(None);
        }
        if request.attach_only {
            push_final_event(request, not_held(), step);
            return Ok(None);
        }

        if let Some(index) = self.reenter(request, identity.hash, step)? {
            let granted = self.granted_event(index, self.newest_claim(index), step.now);
            self.start_lease_on_release(index, step);
            if let Some(stream) = request.stream {
                Self::push_event(step, stream.id, granted.ticket, Event::Granted(granted));
            }
            return Ok(Some(self.tickets[index].id));
        }

        self.check_capacity(&request.spec)?;
        if request.spec.wait_timeout == Some(Duration::ZERO)
            && let Some(obstacle) = self.find_obstacle(&request.spec.key, request.spec.mode, step.now)
        {
            self.record_busy(request, step);
            push_final_event(request, Event::Refused(self.would_wait(request, Some(obstacle))), step);
            return Ok(None);
        }

        if request.spec.newest {
            self.replace_older(&request.spec, request.options.job.as_ref(), step);
        }
        let index = self.enqueue(request, identity.hash, step)?;
        Ok(Some(self.tickets[index].id))
    }

    /// Creates a ticket at the tail of the queue, and grants every eligible waiter. If the new ticket has to wait, its
    /// queue position is sent to its stream.
    pub(crate) fn enqueue(
        &mut self,
        request: &LockRequest,
        hash: u64,
        step: &mut Step,
    ) -> Result<TicketIndex, CommandError> {
        let key = self.get_or_create_key(&request.spec.key);
        let limit = self.config.waiters_max;
        // Bound: the number of waiters per key.
        if self.keys[key].queue.len() >= u64::from(limit) && !self.keys[key].is_idle() {
            return Err(CommandError::QueueFull { limit });
        }

        let number = self.counter.next(step);
        let ticket = self.new_ticket(request, hash, number, key, step.now);
        let ticket = self.spare_tickets.boxed(ticket);
        let index = self.add_ticket(ticket);
        self.start_job(index, request, step);

        let position = self.keys[key].queue.len();
        self.keys[key].queue.push_back(&mut self.tickets, index);
        self.mark_dirty(index);

        self.created_ticket = Some(index);
        self.grant_waiters(key, GrantCause::Other, step);
        self.created_ticket = None;

        if self.tickets[index].hold.is_none() {
            self.arm_ticket_timer(index, step.now);
            self.push_queued(index, position, step);
            self.publish(index, KeyEventKind::Queued, step);
        }
        Ok(index)
    }

    fn new_ticket(&self, request: &LockRequest, hash: u64, number: u64, key: KeyIndex, now: Time) -> Ticket {
        Ticket {
            id: TicketId(number),
            order: number,
            key,
            spec: request.spec.clone(),
            ttl: request.ttl,
            claims: [new_claim(request, hash)].into(),
            wait: Wait::new(now, request.spec.wait_timeout, self.config.away_wait),
            hold: None,
            links: Default::default(),
            job: None,
            promotion: None,
            seen_in: self.period,
            client_tickets: request.client_tickets.clone(),
            lease_step: 0,
            is_dirty: false,
            is_stored: false,
        }
    }
}

#[inline]
pub(crate) fn new_claim(request: &LockRequest, hash: u64) -> Claim {
    let holder_state = if request.options.reports_detach {
        HolderState::AtWork
    } else {
        HolderState::Unstated
    };
    Claim {
        hash,
        spec: request.spec.clone(),
        attach_number: request.attach_number,
        stream: request.stream,
        ttl: request.ttl,
        events: request.events,
        kept_until: Time::NEVER,
        options: request.options.clone(),
        holder_state,
    }
}
