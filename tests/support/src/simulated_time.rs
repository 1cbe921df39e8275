//! Lets the Rust client run on the paused clock of a test with `#[tokio::test(start_paused = true)]`.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_client::ClientBuilder;
use ticketlock_client::platform::Clock;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Makes a client use the current runtime and its clock, instead of its own thread and the clock of the system.
///
/// The server must be an embedded one in the same runtime, because a paused clock also advances while a task waits for a socket.
pub fn in_simulated_time(builder: ClientBuilder) -> ClientBuilder {
    let clock = RuntimeClock { start: Instant::now() };
    builder.clock(Arc::new(clock)).runtime(Handle::current())
}

struct RuntimeClock {
    start: Instant,
}

impl Clock for RuntimeClock {
    fn now(&self) -> Duration {
        self.start.elapsed()
    }
}
