//! Keeps the events of a [`chain`](super::chain) back until it can be settled.

use std::collections::{BTreeMap, BTreeSet};

use ticketlock_proto::v1;
use ticketlock_proto::v1::session_event::Event;

use crate::Error;

/// Bound: a member with this many events settles its chain, even if others have no answer yet.
const EVENTS_MAX: usize = 16;

/// The chains of a session.
#[derive(Default)]
pub(super) struct Chains {
    /// The server of the latest `Welcome` understands the conditions of the members.
    pub is_supported: bool,
    /// The chains that are not settled, by the ids of their heads.
    open: BTreeMap<u64, OpenChain>,
    /// The ids of the members whose cancellation no server has answered yet.
    pub given_back: BTreeSet<u64>,
}

struct OpenChain {
    /// Invariant: their ids are consecutive.
    members: Vec<Member>,
    /// The number of members without an event.
    unanswered: usize,
}

/// A request of a chain.
pub(super) struct Member {
    pub id: u64,
    /// The first one is the answer to the request.
    pub events: Vec<v1::SessionEvent>,
}

impl Chains {
    /// Begins to keep back the events of the requests with these consecutive ids.
    pub(super) fn open(&mut self, ids: &[u64]) {
        let Some(&head) = ids.first() else { return };
        let chain = OpenChain {
            members: ids.iter().map(|&id| Member { id, events: Vec::new() }).collect(),
            unanswered: ids.len(),
        };
        self.open.insert(head, chain);
    }

    /// Returns true if the events of this call must not reach its request.
    pub(super) fn keeps_back(&self, id: u64) -> bool {
        if self.open.is_empty() && self.given_back.is_empty() {
            return false;
        }
        self.find(id).is_some() || self.given_back.contains(&id)
    }

    /// Keeps an event, or drops it if its member was given back. Returns the chain if it has to be settled now.
    pub(super) fn keep(&mut self, event: v1::SessionEvent) -> Option<Vec<Member>> {
        let (head, position) = self.find(event.id)?;
        let chain = self.open.get_mut(&head)?;
        let member = chain.members.get_mut(position)?;
        let is_loss = matches!(event.event.as_ref()?, Event::Lost(_));
        if member.events.is_empty() {
            chain.unanswered -= 1;
        }
        member.events.push(event);

        if chain.unanswered > 0 && !is_loss && member.events.len() < EVENTS_MAX {
            return None;
        }
        self.open.remove(&head).map(|chain| chain.members)
    }

    pub(super) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Removes the oldest chain that is not settled.
    pub(super) fn pop_open(&mut self) -> Option<Vec<Member>> {
        self.open.pop_first().map(|(_, chain)| chain.members)
    }

    /// Returns the head of the open chain that has this member, and the member's position.
    fn find(&self, id: u64) -> Option<(u64, usize)> {
        let (&head, chain) = self.open.range(..=id).next_back()?;
        let position = usize::try_from(id - head).ok()?;
        (position < chain.members.len()).then_some((head, position))
    }
}

impl Member {
    pub(super) fn is_granted(&self) -> bool {
        matches!(self.answer(), Some(Event::Granted(_)))
    }

    pub(super) fn is_left_out(&self) -> bool {
        matches!(self.answer(), Some(Event::Error(error)) if error.reason == "LEFT_OUT")
    }

    /// Returns false if there is no answer, or if the server could not process the request at that moment.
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
