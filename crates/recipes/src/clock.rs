//! The clock that measures leases, and the source of random numbers.

use std::time::Duration;

/// Returns the time since the machine started, including the time that it was suspended. Leases are measured on this clock.
/// `Instant` does not count suspended time on Linux, so a lock would still look valid after its lease ended in the store.
#[cfg(unix)]
pub fn now() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let id = ClockId::Boottime;
    // On macOS this clock includes suspended time.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let id = ClockId::Monotonic;
    let time = clock_gettime(id);
    Duration::new(
        u64::try_from(time.tv_sec).unwrap_or(0),
        u32::try_from(time.tv_nsec).unwrap_or(0),
    )
}

/// On Windows, `Instant` includes the time during which the machine sleeps.
#[cfg(windows)]
pub fn now() -> Duration {
    static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    START.elapsed()
}

/// Returns random bytes for ids and jitter.
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    // Invariant: two requests with the same id would share a lock, so there is no way to continue without random numbers.
    #[expect(clippy::expect_used, reason = "see the invariant above")]
    getrandom::fill(&mut bytes).expect("failed to get random numbers from the operating system");
    bytes
}

/// Randomly shortens or extends `duration` by up to 50 %, so that clients do not retry at the same moment.
pub(crate) fn with_jitter(duration: Duration) -> Duration {
    let [byte] = random_bytes();
    duration / 2 + duration * u32::from(byte) / 255
}
