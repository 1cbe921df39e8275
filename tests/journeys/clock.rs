//! The one clock of all observations.

use std::sync::LazyLock;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use ticketlock_history::Time;

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

pub fn now() -> Time {
    START.elapsed()
}

/// Lets the time of some work or of a fault pass. The judge never assumes that something has happened meanwhile.
pub fn pause(milliseconds: u64) {
    let (_sender, never) = channel::<()>();
    let _ = never.recv_timeout(Duration::from_millis(milliseconds));
}
