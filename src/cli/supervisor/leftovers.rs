//! Decides how long the supervisor waits for the processes that a failed command has left behind.
//!
//! They would run beside a retry on another host, so they must exit before the lock is released. But one of them may be
//! uploading the log of the failure, so they first get some time to finish.
//!
//! All times are on the boot clock. `signalled_at` is when `ticketlock lock` received its first termination signal.

use std::time::Duration;

use super::ipc::Deadline;

/// The time that leftover processes get even after a signal or a loss, to call `setsid` or to flush their output.
const SETTLING_TIME: Duration = Duration::from_millis(500);

/// The wait for the leftover processes of a command that has exited with a nonzero status.
pub struct LeftoverWait {
    /// [`SETTLING_TIME`] after the failure.
    settled_at: Duration,
    /// When the time to finish runs out.
    end: Duration,
}

impl LeftoverWait {
    /// Call this when the command fails.
    pub fn start(now: Duration, finish_time: Duration) -> Self {
        Self {
            settled_at: now + SETTLING_TIME,
            end: now.saturating_add(finish_time.max(SETTLING_TIME)),
        }
    }

    /// Leaves the processes only their settling time.
    pub fn cut_short(&mut self) {
        self.end = self.settled_at;
    }

    /// Returns when to terminate the processes that have not finished.
    pub fn finish_by(&self, signalled_at: Option<Duration>, deadline: Option<Deadline>) -> Duration {
        let end = match signalled_at {
            Some(_) => self.settled_at,
            None => self.end,
        };
        deadline.map_or(end, |deadline| end.min(deadline.ask_at))
    }

    /// Returns true if the signal was meant for this wait, and not for the command. One that is reported just after the
    /// failure may have caused it, because a signal to the process group reaches the command directly.
    pub fn is_interrupted(&self, signalled_at: Option<Duration>) -> bool {
        signalled_at.is_some_and(|time| time > self.settled_at)
    }
}
