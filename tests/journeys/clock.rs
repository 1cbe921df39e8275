//! The one clock of all observations.

use std::sync::LazyLock;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use jiff::{Timestamp, ZonedDateTime};
use ticketlock_history::Time;

/// The start of the run, in a zone in which it is about noon. So `--every day` has one id for eleven hours.
pub static NOON: LazyLock<ZonedDateTime> = LazyLock::new(|| {
    let start = Timestamp::now();
    let hour = start.in_tz("UTC").expect("a zone").hour();
    start.in_tz(&format!("Etc/GMT{:+}", hour - 12)).expect("a zone")
});

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

pub fn now() -> Time {
    START.elapsed()
}

/// Lets the time of some work or of a fault pass. The judge never assumes that something has happened meanwhile.
pub fn pause(milliseconds: u64) {
    let (_sender, never) = channel::<()>();
    let _ = never.recv_timeout(Duration::from_millis(milliseconds));
}
