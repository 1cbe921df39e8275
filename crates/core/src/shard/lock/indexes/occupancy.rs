//! Running totals that tell whether a request is compatible with a key's holders (rule G2).

use crate::types::Mode;

/// How much of a key is in use by holders and lock delays, per lock mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Occupancy {
    /// The number of exclusive holds and delays.
    pub exclusive: u64,
    /// The number of shared holds and delays.
    pub shared: u64,
    /// The total number of permits in use.
    pub permits: u64,
}

impl Occupancy {
    /// Returns true if a request in `mode` is compatible with the current use and, for a semaphore, fits within the
    /// capacity. Only valid for a key without a pool, where all permit requests have the same capacity.
    #[inline]
    pub(crate) fn admits(&self, mode: Mode) -> bool {
        let has_room = match mode {
            Mode::Permits { permits, capacity } => self.permits + u64::from(permits) <= u64::from(capacity),
            Mode::Exclusive | Mode::Shared => true,
        };
        has_room && self.is_compatible(mode)
    }

    /// Like [`admits`](Self::admits), but ignores the capacity.
    #[inline]
    pub(crate) fn is_compatible(&self, mode: Mode) -> bool {
        match mode {
            Mode::Exclusive => self.exclusive == 0 && self.shared == 0 && self.permits == 0,
            Mode::Shared => self.exclusive == 0 && self.permits == 0,
            Mode::Permits { .. } => self.exclusive == 0 && self.shared == 0,
        }
    }

    pub(crate) fn add(&mut self, mode: Mode) {
        match mode {
            Mode::Exclusive => self.exclusive += 1,
            Mode::Shared => self.shared += 1,
            Mode::Permits { permits, .. } => self.permits += u64::from(permits),
        }
    }

    pub(crate) fn remove(&mut self, mode: Mode) {
        match mode {
            Mode::Exclusive => self.exclusive -= 1,
            Mode::Shared => self.shared -= 1,
            Mode::Permits { permits, .. } => self.permits -= u64::from(permits),
        }
    }
}
