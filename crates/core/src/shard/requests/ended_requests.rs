//! Remembers the results of requests that ended without an unlock, so that retries get the same result for
//! `request_memory` (rule C1).
//!
//! C1 lists the exceptions. For example, if a waiter was removed because its client disconnected, a retry gets a new
//! ticket at the tail.

use alloc::sync::Arc;

use crate::cause::Cause;
use crate::output::Step;
use crate::record::{Change, EndRecord};
use crate::shard::Shard;
use crate::shard::lock::state::{RememberedEnd, TicketIndex};
use crate::types::{EndReason, Time, Token};

impl Shard {
    /// Remembers the result for every claim of a hold. Only the first claim's record contains the token.
    pub(crate) fn remember_ends(&mut self, index: TicketIndex, token: Option<Token>, end: &EndReason, step: &mut Step) {
        for claim_index in 0..self.tickets[index].claims.len() {
            let token = if claim_index == 0 { token } else { None };
            self.remember_end(index, claim_index, token, end, None, step);
        }
    }

    /// Remembers and persists the result of one claim. Does nothing if there is neither a request ID nor a token to
    /// look it up by.
    pub(crate) fn remember_end(
        &mut self,
        index: TicketIndex,
        claim_index: usize,
        token: Option<Token>,
        end: &EndReason,
        cause: Option<&Arc<Cause>>,
        step: &mut Step,
    ) {
        let id = self.tickets[index].claims[claim_index].spec.request_id;
        if id.is_none() && token.is_none() {
            return;
        }

        // Bound: the number of remembered results per shard.
        while self.ends.len() >= self.config.ends_max.max(1) {
            self.forget_oldest_end(step);
        }

        let number = self.counter.next(step);
        let ticket = &self.tickets[index];
        let record = EndRecord {
            number,
            key: self.keys[ticket.key].name.clone(),
            owner: ticket.spec.owner.clone(),
            request_id: id,
            token,
            end: end.clone(),
            cause: cause.cloned(),
        };

        step.changes.push(Change::PutEnd(record.clone()));
        self.index_end(record, step.now);
    }

    /// Indexes a new or recovered result, so that retries can find it until `request_memory` from now.
    pub(crate) fn index_end(&mut self, record: EndRecord, now: Time) {
        if record.request_id.is_some() {
            let identity = self.identity(&record.key, &record.owner, record.request_id);
            self.ended_requests.insert(identity.hash, record.number);
        }
        if let Some(token) = record.token {
            self.ended_tokens.insert(token, record.number);
        }

        let forget_at = now.after(self.config.request_memory);
        let end = RememberedEnd { record, forget_at };
        self.ends.insert(end.record.number, end);
    }

    pub(crate) fn forget_oldest_end(&mut self, step: &mut Step) {
        let Some((number, RememberedEnd { record, .. })) = self.ends.pop_first() else {
            return;
        };
        let identity = self.identity(&record.key, &record.owner, record.request_id);
        self.ended_requests.remove(identity.hash, number);
        if let Some(token) = record.token {
            self.ended_tokens.remove(&token);
        }
        step.changes.push(Change::DeleteEnd(number));
    }
}
