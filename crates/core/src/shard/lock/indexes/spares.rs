//! Reuses the allocations of tickets and holds.

use alloc::boxed::Box;

use smallvec::SmallVec;

/// A small free list of boxes, so that most locks do not need to allocate new ones.
#[derive(Debug)]
pub(crate) struct Spares<T>(SmallVec<Box<T>, 4>);

impl<T> Spares<T> {
    pub(crate) fn new() -> Self {
        Self(SmallVec::new())
    }

    /// Puts the value into a spare box, or into a new one if there is none.
    #[inline]
    pub(crate) fn boxed(&mut self, value: T) -> Box<T> {
        let Some(mut spare) = self.0.pop() else {
            return Box::new(value);
        };
        *spare = value;
        spare
    }

    /// Keeps a box for reuse, or drops it if the list is full.
    pub(crate) fn keep(&mut self, unused: Box<T>) {
        if self.0.len() < self.0.capacity() {
            self.0.push(unused);
        }
    }
}
