//! The lists, maps and heaps that keep the cost of a step independent of the number of locks. They contain no rules.

pub(crate) mod hash_index;
pub(crate) mod lookup;
pub(crate) mod occupancy;
pub(crate) mod queue;
pub(crate) mod spares;
pub(crate) mod ticket_list;
pub(crate) mod timer_heap;
