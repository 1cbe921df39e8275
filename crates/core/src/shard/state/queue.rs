//! The queue of a key, with the indexes that keep the work for one waiter independent of the length of the queue.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::{Arc, Weak};
use core::ops::Deref;

use slab::Slab;

use crate::session::ClientSession;
use crate::shard::state::ticket_list::{Link, TicketList};
use crate::shard::state::{Ticket, TicketIndex};
use crate::types::Time;

/// Bound: in a queue of up to this length, a position is found by counting. Longer queues use an index.
const COUNTED_MAX: u64 = 32;

type Tickets = Slab<Box<Ticket>>;

/// The waiters of a key, sorted by [`Ticket::place`].
#[derive(Debug, Default)]
pub(crate) struct Queue {
    list: TicketList,
    /// The waiter that has set `newest` (Q6).
    newest: Link,
    /// The queue is known to skip this waiter and all that are ahead of it, except those that have `returned` (Q2).
    last_skipped: Link,
    /// Created on first use, because few keys need them.
    indexes: Option<Box<Indexes>>,
}

#[derive(Debug, Default)]
struct Indexes {
    /// The place of each waiter. It is empty until the position of a waiter in a long queue is needed.
    orders: VecDeque<i64>,
    /// The waiters up to `last_skipped` whose clients have returned, by their places.
    returned: BTreeMap<i64, TicketIndex>,
    /// The closed sessions for which the queue has begun to wait, by their ids.
    awaited: BTreeMap<u64, AwaitedSession>,
    /// The size of `awaited` at which the sessions without requests are removed.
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

    /// Returns a ticket to its earlier place, or adds one that was promoted.
    pub(crate) fn insert_by_order(&mut self, tickets: &mut Tickets, index: TicketIndex) {
        self.list.insert_by_order(tickets, index);
        self.add_to_indexes(&tickets[index], index);
        self.stop_skipping(tickets, index);
    }

    #[inline]
    fn add_to_indexes(&mut self, ticket: &Ticket, index: TicketIndex) {
        if ticket.spec.newest {
            self.newest = Link::to(Some(index));
        }
        if let Some(Indexes { orders, .. }) = self.indexes.as_deref_mut()
            && !orders.is_empty()
        {
            let place = ticket.place();
            let position = orders.partition_point(|other| *other < place);
            orders.insert(position, place);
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
        if let Some(Indexes { orders, returned, .. }) = self.indexes.as_deref_mut() {
            let place = tickets[index].place();
            returned.remove(&place);
            let position = orders.partition_point(|other| *other < place);
            orders.remove(position);
        }

        self.list.remove(tickets, index);
    }

    pub(crate) fn newest(&self) -> Option<TicketIndex> {
        self.newest.get()
    }

    /// Returns the number of tickets ahead of a waiter.
    pub(crate) fn position(&mut self, tickets: &Tickets, index: TicketIndex) -> u64 {
        if self.len() <= COUNTED_MAX {
            return self.iter(tickets).take_while(|(at, _)| *at != index).count() as u64;
        }
        let orders = &mut self.indexes.get_or_insert_default().orders;
        if orders.is_empty() {
            orders.extend(self.list.iter(tickets).map(|(_, ticket)| ticket.place()));
        }
        let place = tickets[index].place();
        orders.partition_point(|other| *other < place) as u64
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

    /// Records that the queue skips one more waiter. `index` must be the result of
    /// [`after_skipped`](Self::after_skipped).
    pub(crate) fn skip(&mut self, index: TicketIndex) {
        // That waiter is either the first one whose client had returned, or the one behind `last_skipped`.
        let first_returned = self.indexes.as_mut().and_then(|indexes| indexes.returned.pop_first());
        if first_returned.is_none() {
            self.last_skipped = Link::to(Some(index));
        }
    }

    /// Returns the time until which the queue waits for the tickets of a closed session (Q2). The first call for a
    /// session sets that time to `until`.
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

    /// Makes the queue consider a skipped waiter again. Call this when its client has returned.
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

        let Some(Indexes { orders, returned, .. }) = self.indexes.as_deref() else {
            return;
        };
        let places = self.iter(tickets).map(|(_, ticket)| ticket.place());
        assert!(orders.is_empty() || orders.iter().copied().eq(places));
        let last_place = self.last_skipped.get().map_or(i64::MIN, |last| tickets[last].place());
        for (&place, &index) in returned {
            assert!(place <= last_place && tickets[index].place() == place);
        }
    }
}
