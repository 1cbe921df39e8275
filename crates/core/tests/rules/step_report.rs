//! What a test can observe of one step, for checks that depend on the order of events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ticketlock_core::output::{Effect, Event, Granted, KeyEvent, KeyView};
use ticketlock_core::record::TicketRecord;
use ticketlock_core::types::{StreamId, TicketId, Time};
use ticketlock_core::{Shard, Step};

/// The output of a step, and the state after it.
#[derive(Default)]
pub struct StepReport {
    pub now: Time,
    /// The published events, in order.
    pub events: Vec<KeyEvent>,
    /// The `Granted` events that were sent, with their streams.
    pub grants: Vec<(StreamId, Granted)>,
    /// The tickets whose `Granted` event was marked as final.
    pub final_grants: BTreeSet<TicketId>,
    pub turn_notices: Vec<StreamId>,
    pub keys: Vec<KeyView>,
    pub records: BTreeMap<TicketId, TicketRecord>,
}

impl StepReport {
    /// Starts the report of a step that has not been released yet.
    pub fn new(step: &Step, now: Time) -> Self {
        Self {
            now,
            turn_notices: step.next_turn_notices().collect(),
            ..Self::default()
        }
    }

    pub fn add_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Publish(event) => self.events.push(event.clone()),
            Effect::Push {
                stream,
                ticket,
                event: Event::Granted(granted),
            } => {
                self.grants.push((*stream, granted.clone()));
                if granted.is_final {
                    self.final_grants.insert(*ticket);
                }
            }
            Effect::Push { .. } => {}
        }
    }

    pub fn add_state(&mut self, shard: &Shard, records: &crate::stored_records::StoredRecords) {
        self.keys = shard.list("", None, 1_000, 1_000, self.now);
        for record in &records.tickets {
            self.records.insert(record.ticket, record.clone());
        }
    }

    /// Returns the lease in the latest `Granted` event for this ticket.
    pub fn lease(&self, ticket: TicketId) -> Option<Duration> {
        let (_, granted) = self.grants.iter().rfind(|(_, granted)| granted.ticket == ticket)?;
        Some(granted.ttl)
    }

    /// Returns the time until the ticket's grant is withdrawn, or `None` if it needs no acknowledgment.
    pub fn withdrawn_in(&self, ticket: TicketId) -> Option<Duration> {
        let mut holders = self.keys.iter().flat_map(|view| &view.holders);
        holders.find(|holder| holder.ticket == ticket)?.withdrawn_in
    }
}
