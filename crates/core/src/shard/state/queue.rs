//! The queue of a key, with the indexes that keep the work for one waiter independent of the length of the queue.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use core::ops::Deref;

use slab::Slab;

use crate::shard::state::ticket_list::{Link, TicketList};
use crate::shard::state::{Ticket, TicketIndex};
use crate::types::Time;

/// Bound: positions in a queue of up to this length are counted.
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
    /// Few keys need them.
    indexes: Option<Box<Indexes>>,
}

#[derive(Debug, Default)]
struct Indexes {
    /// The place of each waiter. It is empty until the position of a waiter in a long queue is needed.
    orders: VecDeque<i64>,
    /// The waiters up to `last_skipped` whose clients have returned, by their places.
    returned: BTreeMap<i64, TicketIndex>,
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
        if let Some(Indexes { orders, .. }) = self.indexes.as_deref_mut().filter(|it| !it.orders.is_empty()) {
            orders.insert(orders.partition_point(|it| *it < ticket.place()), ticket.place());
        }
    }

    #[inline]
    pub(crate) fn remove(&mut self, tickets: &mut Tickets, index: TicketIndex) {
        if self.len() == 1 {
            self.list.remove(tickets, index);
            return *self = Self::default();
        }
        if self.newest.get() == Some(index) {
            self.newest = Link::default();
        }
        if self.last_skipped.get() == Some(index) {
            self.last_skipped = Link::to(TicketList::previous(tickets, index));
        }
        if let Some(Indexes { orders, returned }) = self.indexes.as_deref_mut() {
            returned.remove(&tickets[index].place());
            orders.remove(orders.partition_point(|it| *it < tickets[index].place()));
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
            orders.extend(self.list.iter(tickets).map(|(_, it)| it.place()));
        }
        orders.partition_point(|it| *it < tickets[index].place()) as u64
    }

    /// Returns the first waiter that is not known to be skipped.
    #[inline]
    pub(crate) fn after_skipped(&self, tickets: &Tickets) -> Option<TicketIndex> {
        let Some(last) = self.last_skipped.get() else {
            return self.head();
        };
        let returned = self.indexes.as_ref().and_then(|it| it.returned.values().next());
        returned.copied().or(TicketList::next(tickets, last))
    }

    /// Records that the waiter that [`after_skipped`](Self::after_skipped) has returned is skipped, too.
    pub(crate) fn skip(&mut self, index: TicketIndex) {
        if self.indexes.as_mut().and_then(|it| it.returned.pop_first()).is_none() {
            self.last_skipped = Link::to(Some(index));
        }
    }

    /// Call this when the client of a waiter has returned.
    pub(crate) fn stop_skipping(&mut self, tickets: &Tickets, index: TicketIndex) {
        let (last, order) = (self.last_skipped.get(), tickets[index].place());
        if last.is_some_and(|last| order <= tickets[last].place()) {
            self.indexes.get_or_insert_default().returned.insert(order, index);
        }
    }

    /// Panics if an index does not match the list.
    pub(crate) fn check_indexes(&self, tickets: &Tickets, now: Time) {
        let newest = self.iter(tickets).filter(|(_, it)| it.spec.newest).map(|it| it.0);
        assert!(newest.eq(self.newest()), "only one request with `newest` may wait (Q6)");
        let first = self.after_skipped(tickets);
        let mut skipped = self.iter(tickets).take_while(|it| Some(it.0) != first);
        assert!(skipped.all(|it| it.1.is_skipped(now)), "a waiter is skipped too early");
        let Some(Indexes { orders, returned }) = self.indexes.as_deref() else {
            return;
        };
        assert!(orders.is_empty() || orders.iter().copied().eq(self.iter(tickets).map(|it| it.1.place())));
        let last = self.last_skipped.get().map_or(i64::MIN, |it| tickets[it].place());
        assert!(
            returned
                .iter()
                .all(|(order, it)| *order <= last && tickets[*it].place() == *order)
        );
    }
}
