//! Counts the days on which a key is used, which decide how long its IDs are protected (rule R7).

pub const DAY_SECONDS: u32 = 24 * 60 * 60;

/// A key's last three days of use.
///
/// A day starts with the first use after the previous day's 24 hours. With calendar days, one pass over a list of IDs
/// would count twice if it crossed midnight. If the wall clock is set back by a day or more, that starts a day too.
/// Otherwise, a clock that was once a year ahead would keep every ID protected for that year.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DaysOfUse {
    /// When the days started, latest first, or zero where there was none. These are Unix times in seconds, except that
    /// they keep increasing when the wall clock is set back.
    pub starts: [u32; 3],
    /// What the wall clock showed when the latest day started.
    pub clock: u32,
}

impl DaysOfUse {
    #[must_use]
    pub fn latest(self) -> u32 {
        let [latest, ..] = self.starts;
        latest
    }

    /// Returns the start of the earliest day. An ID that was last requested before it has lost its protection. The
    /// latest day does not count as a day without a request, because the request may still come.
    pub(crate) fn oldest(self) -> u32 {
        let [.., oldest] = self.starts;
        oldest
    }

    pub(crate) fn with_use_at(self, clock: u32) -> Self {
        if clock.abs_diff(self.clock) < DAY_SECONDS {
            return self;
        }
        let [latest, previous, _] = self.starts;
        let passed = clock.checked_sub(self.clock).unwrap_or(DAY_SECONDS);
        Self {
            starts: [latest.saturating_add(passed), latest, previous],
            clock,
        }
    }

    /// Converts the start of a day to the wall clock.
    pub(crate) fn to_clock(self, start: u32) -> u32 {
        self.clock.saturating_sub(self.latest().saturating_sub(start))
    }
}

/// Shortens a Unix time in seconds to the 32 bits that each retained ID has for it, which last until 2106.
#[must_use]
pub fn short_time(unix_seconds: u64) -> u32 {
    u32::try_from(unix_seconds).unwrap_or(u32::MAX)
}
