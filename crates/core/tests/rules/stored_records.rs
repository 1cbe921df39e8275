//! The records that a store would keep for a shard.

use std::collections::BTreeMap;
use std::time::Duration;

use ticketlock_core::record::{
    ActivePeriod, Change, DelayRecord, EndRecord, LoadedDelay, LoadedTicket, NumberedRecord, OutcomeRecord, Records,
    TicketRecord,
};

#[derive(Clone, Default)]
pub struct StoredRecords {
    pub mark: u64,
    pub tickets: Vec<TicketRecord>,
    pub ends: Vec<EndRecord>,
    pub outcomes: Vec<OutcomeRecord>,
    pub delays: Vec<DelayRecord>,
    pub numbered: BTreeMap<u64, NumberedRecord>,
    pub periods: Vec<ActivePeriod>,
}

impl StoredRecords {
    /// Applies a change, and checks that it fits the existing records.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Mark(mark) => {
                assert!(mark >= self.mark, "the mark decreases");
                self.mark = mark;
            }
            Change::PutTicket(ticket) => {
                self.tickets.retain(|record| record.ticket != ticket.ticket);
                self.tickets.push(*ticket);
            }
            Change::DeleteTicket { ticket, .. } => {
                let before = self.tickets.len();
                self.tickets.retain(|record| record.ticket != ticket);
                assert!(self.tickets.len() < before, "the deleted ticket has no record");
            }
            Change::PutEnd(end) => self.ends.push(end),
            Change::DeleteEnd(number) => self.ends.retain(|end| end.number != number),
            Change::PutOutcome(outcome) => {
                self.outcomes.retain(|record| record.key != outcome.key);
                self.outcomes.push(outcome);
            }
            Change::DeleteOutcome(key) => self.outcomes.retain(|record| record.key != key),
            Change::PutDelay(delay) => self.delays.push(delay),
            Change::DeleteDelay(token) => {
                let before = self.delays.len();
                self.delays.retain(|delay| delay.token != token);
                assert!(self.delays.len() < before, "the deleted lock delay has no record");
            }
            Change::PutNumbered(record) => match (self.numbered.insert(record.number(), record.clone()), record) {
                (None, _) => {}
                (Some(NumberedRecord::Run(earlier)), NumberedRecord::Run(run)) => {
                    let is_renewal = run.days > earlier.days;
                    let is_trimmed =
                        (earlier.has_details && !run.has_details) || (run.follows_gap && !earlier.follows_gap);
                    let is_correction = run.is_corrected && run != earlier;
                    assert!(
                        run.token == earlier.token && (is_renewal || is_trimmed || is_correction),
                        "a run may only be overwritten on a later day (R7), by an eviction (R1) or by a correction (R5)"
                    );
                }
                (Some(earlier), _) => panic!("{earlier:?} was overwritten"),
            },
            Change::DeleteNumbered(number) => assert!(self.numbered.remove(&number).is_some()),
        }
    }

    /// Returns the records as a store loads them that measures no times.
    pub fn load(&self) -> Records {
        let ticket = |record| LoadedTicket {
            record,
            age: Duration::ZERO,
            spent: Duration::ZERO,
        };
        let delay = |record| LoadedDelay {
            record,
            spent: Duration::ZERO,
        };
        Records {
            mark: self.mark,
            base: 0,
            tickets: self.tickets.iter().cloned().map(ticket).collect(),
            ends: self.ends.clone(),
            outcomes: self.outcomes.clone(),
            delays: self.delays.iter().cloned().map(delay).collect(),
            numbered: self.numbered.values().cloned().collect(),
            periods: self.periods.clone(),
        }
    }
}
