//! Buffers the events of a [`chain`](super::chain) until it can be settled.

use std::collections::{BTreeMap, BTreeSet};

use ticketlock_proto::v1;
use ticketlock_proto::v1::session_event::Event;

use crate::Error;

/// Bound: the buffered events per chained request. Reaching it settles the chain, even if other requests are
/// unanswered.
const EVENTS_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Chains {
    /// The unsettled chains, keyed by the ID of their first request.
    open: BTreeMap<u64, OpenChain>,
    /// The IDs of the chained requests whose cancellation no server has answered yet.
    pub given_back: BTreeSet<u64>,
}

struct OpenChain {
    /// Invariant: the requests have consecutive IDs.
    chained_requests: Vec<ChainedRequest>,
    /// The number of requests that have no event yet.
    unanswered: usize,
}

/// A chained request and its buffered events.
pub(super) struct ChainedRequest {
    pub id: u64,
    /// The first event is the response to the request.
    pub events: Vec<v1::SessionEvent>,
}

impl Chains {
    /// Starts buffering the events of a new chain. `ids` must be consecutive.
    pub(super) fn open(&mut self, ids: &[u64]) {
        let Some(&head) = ids.first() else { return };
        let chain = OpenChain {
            chained_requests: ids
                .iter()
                .map(|&id| ChainedRequest { id, events: Vec::new() })
                .collect(),
            unanswered: ids.len(),
        };
        self.open.insert(head, chain);
    }

    /// Returns true if events for `id` must not be dispatched, because it belongs to an unsettled chain or is being
    /// cancelled.
    pub(super) fn keeps_back(&self, id: u64) -> bool {
        if self.open.is_empty() && self.given_back.is_empty() {
            return false;
        }
        self.find(id).is_some() || self.given_back.contains(&id)
    }

    /// Buffers an event, or drops it if its request is being cancelled. Returns the chain's requests if the chain must
    /// be settled now.
    pub(super) fn keep(&mut self, event: v1::SessionEvent) -> Option<Vec<ChainedRequest>> {
        let (head, position) = self.find(event.id)?;
        let chain = self.open.get_mut(&head)?;
        let chained = chain.chained_requests.get_mut(position)?;
        let is_loss = matches!(event.event.as_ref()?, Event::Lost(_));
        if chained.events.is_empty() {
            chain.unanswered -= 1;
        }
        chained.events.push(event);

        if chain.unanswered > 0 && !is_loss && chained.events.len() < EVENTS_MAX {
            return None;
        }
        self.open.remove(&head).map(|chain| chain.chained_requests)
    }

    pub(super) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Removes and returns the oldest unsettled chain.
    pub(super) fn pop_open(&mut self) -> Option<Vec<ChainedRequest>> {
        self.open.pop_first().map(|(_, chain)| chain.chained_requests)
    }

    /// Finds the open chain that contains `id`. Returns the ID of its first request and the position of `id` in it.
    fn find(&self, id: u64) -> Option<(u64, usize)> {
        let (&head, chain) = self.open.range(..=id).next_back()?;
        let position = usize::try_from(id - head).ok()?;
        (position < chain.chained_requests.len()).then_some((head, position))
    }
}

impl ChainedRequest {
    pub(super) fn is_granted(&self) -> bool {
        matches!(self.answer(), Some(Event::Granted(_)))
    }

    pub(super) fn is_left_out(&self) -> bool {
        matches!(self.answer(), Some(Event::Error(error)) if error.reason == "LEFT_OUT")
    }

    /// Returns true if the request has a response other than a transient error (shard busy or server unavailable).
    pub(super) fn has_regular_answer(&self) -> bool {
        match self.answer() {
            Some(Event::Error(wire)) => wire.reason != "SHARD_BUSY" && !Error::from(wire.clone()).is_unavailable(),
            Some(_) => true,
            None => false,
        }
    }

    fn answer(&self) -> Option<&Event> {
        self.events.first()?.event.as_ref()
    }
}
