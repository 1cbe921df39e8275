//! The client's interfaces to the operating system: clock, random numbers and connections. Simulations replace them.
//!
//! Not part of the stable interface. The rest of this crate gets its random numbers only from here, and reads no other
//! clock.

use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

pub use crate::clock::BootClock;

/// A monotonic clock that measures the time since a fixed instant, including time during which the machine was
/// suspended.
pub trait Clock: Send + Sync + 'static {
    /// The current time, which never goes backwards.
    fn now(&self) -> Duration;

    /// The time since the Unix epoch, which only serves to make request IDs unique.
    fn wall_time(&self) -> Duration {
        self.now()
    }
}

/// The source of randomness for request IDs and jitter.
pub trait Random: Send + Sync + 'static {
    /// Fills `bytes` with random data. If two request IDs collide, the server treats the requests as one.
    fn fill(&self, bytes: &mut [u8]);
}

/// Returns a random number from 0 to 1.
pub(crate) fn random_fraction(random: &dyn Random) -> f64 {
    let mut bytes = [0; 4];
    random.fill(&mut bytes);
    f64::from(u32::from_le_bytes(bytes)) / f64::from(u32::MAX)
}

/// A bidirectional connection to a server.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// The future that a [`Dial`] function returns.
pub type DialFuture = Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send>>;

/// Opens a connection to the host and port of an endpoint.
pub type Dial = Arc<dyn Fn(String, u16) -> DialFuture + Send + Sync>;

/// Resolves a hostname to its IP addresses. The list is empty if the name is unknown.
pub type Resolve = fn(String) -> Pin<Box<dyn Future<Output = Vec<IpAddr>> + Send>>;

/// The default DNS resolver, which uses the operating system's hostname lookup.
pub const RESOLVE: Resolve = |host| {
    Box::pin(async move {
        match tokio::net::lookup_host((host, 0)).await {
            Ok(addresses) => addresses.map(|address| address.ip()).collect(),
            Err(_) => Vec::new(),
        }
    })
};

/// The operating system's random number generator.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsRandom;

impl Random for OsRandom {
    fn fill(&self, bytes: &mut [u8]) {
        // Invariant: request IDs are random. Otherwise, an ID could refer to another client's request, so the only
        // option is to panic.
        #[expect(clippy::expect_used, reason = "see the invariant above")]
        getrandom::fill(bytes).expect("failed to get random numbers from the operating system");
    }
}
