//! A key's wait queue, with indexes so that operations on one waiter do not have to traverse the whole queue.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::{Arc, Weak};
use core::ops::Deref;

use slab::Slab;

use crate::session::ClientSession;
use crate::shard::lock::indexes::ticket_list::{Link, TicketList};
use crate::shard::lock::state::{Ticket, TicketIndex};
use crate::types::Time;

/// Bound: the longest queue in which a waiter's position is found by a linear scan. Longer queues use an index.
const LINEAR_SCAN_MAX: u64 = 32;

type Tickets = Slab<Box<Ticket>>;

/// The waiters of a key, sorted by [`Ticket::place`].
#[derive(Debug, Default)]
pub(crate) struct Queue {
    list: TicketList,
    /// The waiter that sets `newest`. There is at most one (Q6).
    newest: Link,
    /// The end of the skipped prefix of the queue: this waiter and all waiters ahead of it are known to be skipped,
    /// except those in `returned` (Q2).
    last_skipped: Link,
    /// Allocated lazily, because few keys need these indexes.
    indexes: Option<Box<Indexes>>,
}

#[derive(Debug, Default)]
struct Indexes {
    /// Every waiter's `Ticket::place`, sorted for binary search. Empty until a position in a long queue is first
    /// needed.
    sorted_places: VecDeque<i64>,
    /// The waiters up to `last_skipped` whose clients have reconnected, keyed by `Ticket::place`.
    returned: BTreeMap<i64, TicketIndex>,
    /// The closed sessions whose shared `away_wait` has started, by session ID (Q2).
    awaited: BTreeMap<u64, AwaitedSession>,
    /// The size at which `awaited` is next pruned of sessions that no longer have any requests.
    awaited_max: usize,
}

#[derive(Debug)]
struct AwaitedSession {
    session: Weak<ClientSession>,
    until: Time,
}

impl Deref for Queue {
    type Target = TicketList;

    fn deref(&self) -> &TicketList {
        &self.list
    }
}

impl Queue {
    #[inline]
    pub(crate) fn push_back(&mut self, tickets: &mut Tickets, index: TicketIndex) {
        self.list.push_back(tickets, index);
        self.add_to_indexes(&tickets[index], index);
    }

    /// Inserts a ticket at its sorted position, after its grant was withdrawn or when it is promoted.
    pub(crate) fn insert_by_place(&mut self, tickets: &mut Tickets, index: TicketIndex) {
        self.list.insert_by_place(tickets, index);
        self.add_to_indexes(&tickets[index], index);
        self.stop_skipping(tickets, index);
    }

    #[inline]
    fn add_to_indexes(&mut self, ticket: &Ticket, index: TicketIndex) {
        if ticket.spec.newest {
            self.newest = Link::to(Some(index));
        }
        if let Some(Indexes { sorted_places, .. }) = self.indexes.as_deref_mut()
            && !sorted_places.is_empty()
        {
            let place = ticket.place();
            let position = sorted_places.partition_point(|other| *other < place);
            sorted_places.insert(position, place);
        }
    }

    #[inline]
    pub(crate) fn remove(&mut self, tickets: &mut Tickets, index: TicketIndex) {
        if self.len() == 1 {
            self.list.remove(tickets, index);
            *self = Self::default();
            return;
        }

        if self.newest.get() == Some(index) {
            self.newest = Link::default();
        }
        if self.last_skipped.get() == Some(index) {
            self.last_skipped = Link::to(TicketList::previous(tickets, index));
        }
        if let Some(Indexes {
            sorted_places,
            returned,
            ..
        }) = self.indexes.as_deref_mut()
        {
            let place = tickets[index].place();
            returned.remove(&place);
            let position = sorted_places.partition_point(|other| *other < place);
            sorted_places.remove(position);
        }

        self.list.remove(tickets, index);
    }

    pub(crate) fn newest(&self) -> Option<TicketIndex> {
        self.newest.get()
    }

    /// Returns the number of tickets ahead of a waiter.
    pub(crate) fn position(&mut self, tickets: &Tickets, index: TicketIndex) -> u64 {
        if self.len() <= LINEAR_SCAN_MAX {
            return self.iter(tickets).take_while(|(at, _)| *at != index).count() as u64;
        }
        let sorted_places = &mut self.indexes.get_or_insert_default().sorted_places;
        if sorted_places.is_empty() {
            sorted_places.extend(self.list.iter(tickets).map(|(_, ticket)| ticket.place()));
        }
        let place = tickets[index].place();
        sorted_places.partition_point(|other| *other < place) as u64
    }

    /// Returns the first waiter that is not known to be skipped.
    #[inline]
    pub(crate) fn after_skipped(&self, tickets: &Tickets) -> Option<TicketIndex> {
        let Some(last) = self.last_skipped.get() else {
            return self.head();
        };
        let returned = self
            .indexes
            .as_ref()
            .and_then(|indexes| indexes.returned.values().next());
        returned.copied().or(TicketList::next(tickets, last))
    }

    /// Marks one more waiter as skipped. `index` must be the result of [`after_skipped`](Self::after_skipped).
    pub(crate) fn skip(&mut self, index: TicketIndex) {
        // The waiter is either the first entry of `returned`, or directly behind `last_skipped`.
        let first_returned = self.indexes.as_mut().and_then(|indexes| indexes.returned.pop_first());
        if first_returned.is_none() {
            self.last_skipped = Link::to(Some(index));
        }
    }

    /// Returns the deadline until which the queue waits for the tickets of a closed session (Q2). The first call for a
    /// session sets that deadline to `until`.
    pub(crate) fn await_session(&mut self, session: &Arc<ClientSession>, until: Time) -> Time {
        let indexes = self.indexes.get_or_insert_default();
        if indexes.awaited.len() >= indexes.awaited_max {
            indexes.awaited.retain(|_, awaited| awaited.session.strong_count() > 0);
            indexes.awaited_max = 2 * indexes.awaited.len();
        }
        let awaited = indexes.awaited.entry(session.id).or_insert_with(|| AwaitedSession {
            session: Arc::downgrade(session),
            until,
        });
        awaited.until
    }

    /// Makes a skipped waiter eligible again. Call this when its client reconnects.
    pub(crate) fn stop_skipping(&mut self, tickets: &Tickets, index: TicketIndex) {
        let place = tickets[index].place();
        if let Some(last) = self.last_skipped.get()
            && place <= tickets[last].place()
        {
            self.indexes.get_or_insert_default().returned.insert(place, index);
        }
    }

    /// Panics if an index does not match the list.
    pub(crate) fn check_indexes(&self, tickets: &Tickets, now: Time) {
        let newest = self
            .iter(tickets)
            .filter(|(_, ticket)| ticket.spec.newest)
            .map(|(index, _)| index);
        assert!(
            newest.eq(self.newest()),
            "internal error: only one request with `newest` may wait (Q6)"
        );

        let first = self.after_skipped(tickets);
        let mut skipped = self.iter(tickets).take_while(|(index, _)| Some(*index) != first);
        assert!(
            skipped.all(|(_, ticket)| ticket.is_skipped(now)),
            "internal error: a waiter was skipped too early"
        );

        let Some(Indexes {
            sorted_places,
            returned,
            ..
        }) = self.indexes.as_deref()
        else {
            return;
        };
        let places = self.iter(tickets).map(|(_, ticket)| ticket.place());
        assert!(sorted_places.is_empty() || sorted_places.iter().copied().eq(places));
        let last_place = self.last_skipped.get().map_or(i64::MIN, |last| tickets[last].place());
        for (&place, &index) in returned {
            assert!(place <= last_place && tickets[index].place() == place);
        }
    }
}
