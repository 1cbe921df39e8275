//! The clock that times leases. This is the only file in the client that reads a clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::platform::Clock;

/// A monotonic clock that keeps counting during system suspend (`CLOCK_BOOTTIME` on Linux, where `Instant` does not).
/// Leases keep running on the server while the client's machine is suspended.
#[derive(Clone, Copy, Debug, Default)]
pub struct BootClock;

impl Clock for BootClock {
    fn now(&self) -> Duration {
        system_time()
    }

    fn wall_time(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

#[cfg(unix)]
fn system_time() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let id = rustix::time::ClockId::Boottime;
    // On macOS, `CLOCK_MONOTONIC` keeps counting during suspend.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let id = rustix::time::ClockId::Monotonic;
    Duration::try_from(rustix::time::clock_gettime(id)).unwrap_or_default()
}

/// On Windows, `Instant` keeps counting while the machine sleeps.
#[cfg(windows)]
fn system_time() -> Duration {
    static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    START.elapsed()
}
