//! The clock that the client uses for leases. No other file of the client reads a clock.

use std::time::Duration;

use crate::platform::Clock;

/// CLOCK_BOOTTIME, which unlike `Instant` includes the time during which the machine is suspended. The server's leases
/// continue during that time, too.
#[derive(Clone, Copy, Debug, Default)]
pub struct BootClock;

impl Clock for BootClock {
    fn now(&self) -> Duration {
        system_time()
    }
}

#[cfg(unix)]
fn system_time() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let id = rustix::time::ClockId::Boottime;
    // On macOS, this clock includes suspend.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let id = rustix::time::ClockId::Monotonic;
    Duration::try_from(rustix::time::clock_gettime(id)).unwrap_or_default()
}

/// On Windows, `Instant` includes the time during which the machine sleeps.
#[cfg(windows)]
fn system_time() -> Duration {
    static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    START.elapsed()
}
