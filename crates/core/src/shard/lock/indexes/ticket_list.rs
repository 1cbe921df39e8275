//! An intrusive doubly linked list of tickets. Appending and removing a ticket take constant time and do not allocate.

use alloc::boxed::Box;

use slab::Slab;

use crate::shard::lock::state::{Ticket, TicketIndex};

/// The index in [`Ticket::links`] for a key's queue or holder list. A ticket is never in both.
pub(crate) const OF_KEY: usize = 0;
/// The index in `Ticket::links` for the shard-wide holder list.
pub(crate) const ALL_HOLDS: usize = 1;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Links {
    prev: Link,
    next: Link,
}

/// An optional [`TicketIndex`] in four bytes: the index plus one, or 0 for none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Link(u32);

impl Link {
    pub(crate) fn to(index: Option<TicketIndex>) -> Self {
        let link = index.map_or(0, |index| index + 1);
        Self(u32::try_from(link).expect("a shard cannot have more than 2^32 - 1 tickets"))
    }

    pub(crate) fn get(self) -> Option<TicketIndex> {
        (self.0 as TicketIndex).checked_sub(1)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TicketList<const LINKS: usize = OF_KEY> {
    head: Link,
    tail: Link,
    len: u32,
}

impl<const LINKS: usize> TicketList<LINKS> {
    pub(crate) fn len(&self) -> u64 {
        u64::from(self.len)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn head(&self) -> Option<TicketIndex> {
        self.head.get()
    }

    pub(crate) fn push_back(&mut self, tickets: &mut Slab<Box<Ticket>>, index: TicketIndex) {
        self.insert_after(tickets, self.tail.get(), index);
    }

    /// Inserts the ticket in `Ticket::place` order. A ticket that was promoted or whose grant was withdrawn belongs
    /// near the head, so the scan only visits a few tickets.
    pub(crate) fn insert_by_place(&mut self, tickets: &mut Slab<Box<Ticket>>, index: TicketIndex) {
        let ahead = self
            .iter(tickets)
            .take_while(|(_, ticket)| ticket.place() < tickets[index].place());
        let before = ahead.last().map(|(index, _)| index);
        self.insert_after(tickets, before, index);
    }

    #[inline]
    pub(crate) fn remove(&mut self, tickets: &mut Slab<Box<Ticket>>, index: TicketIndex) {
        let links = core::mem::take(&mut tickets[index].links[LINKS]);
        match links.prev.get() {
            Some(prev) => tickets[prev].links[LINKS].next = links.next,
            None => self.head = links.next,
        }
        match links.next.get() {
            Some(next) => tickets[next].links[LINKS].prev = links.prev,
            None => self.tail = links.prev,
        }
        self.len -= 1;
    }

    pub(crate) fn iter<'a>(
        &self,
        tickets: &'a Slab<Box<Ticket>>,
    ) -> impl Iterator<Item = (TicketIndex, &'a Ticket)> + use<'a, LINKS> {
        Self::iter_from(tickets, self.head())
    }

    pub(crate) fn iter_from(
        tickets: &Slab<Box<Ticket>>,
        mut cursor: Option<TicketIndex>,
    ) -> impl Iterator<Item = (TicketIndex, &Ticket)> {
        core::iter::from_fn(move || {
            let index = cursor?;
            let ticket: &Ticket = &tickets[index];
            cursor = ticket.links[LINKS].next.get();
            Some((index, ticket))
        })
    }

    /// Inserts a ticket after `before`, or at the head if `before` is `None`.
    #[inline]
    fn insert_after(&mut self, tickets: &mut Slab<Box<Ticket>>, before: Option<TicketIndex>, index: TicketIndex) {
        let link = Link::to(Some(index));
        let forward_link = match before {
            Some(before) => &mut tickets[before].links[LINKS].next,
            None => &mut self.head,
        };
        let next = forward_link.get();
        *forward_link = link;

        match next {
            Some(next) => tickets[next].links[LINKS].prev = link,
            None => self.tail = link,
        }

        tickets[index].links[LINKS] = Links {
            prev: Link::to(before),
            next: Link::to(next),
        };
        self.len += 1;
    }
}

impl TicketList {
    pub(crate) fn next(tickets: &Slab<Box<Ticket>>, index: TicketIndex) -> Option<TicketIndex> {
        tickets[index].links[OF_KEY].next.get()
    }

    pub(crate) fn previous(tickets: &Slab<Box<Ticket>>, index: TicketIndex) -> Option<TicketIndex> {
        tickets[index].links[OF_KEY].prev.get()
    }
}
