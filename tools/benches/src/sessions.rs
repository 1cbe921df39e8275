//! Locks and unlocks with the Rust client.

use std::convert::Infallible;
use std::time::Duration;

use ticketlock_client::{Client, Outcome};
use tokio::runtime::Handle;

use crate::cycles::{Cycles, Load, Locker, work};

const SECOND: Duration = Duration::from_secs(1);

/// Where each client runs its session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SessionRuntime {
    /// The client's default.
    OwnThread,
    /// The workers' runtime, on which the echo, Redis and etcd clients run too.
    Shared,
}

/// The API that a cycle uses.
#[derive(Clone, Copy)]
pub enum Call {
    Guard,
    Run,
    /// `run` with the options of the handler in the client's README.
    Handler,
}

/// Measures the server at `endpoint`, with one client per connection.
pub async fn run_cycles(endpoint: &str, call: Call, runtime: SessionRuntime, load: Load) -> anyhow::Result<Cycles> {
    let mut lockers = Vec::new();
    for _ in 0..load.connections {
        let mut builder = Client::builder().endpoint(endpoint);
        if runtime == SessionRuntime::Shared {
            builder = builder.runtime(Handle::current());
        }
        let client = builder.connect().await?;
        lockers.push(SessionLocker { client, call });
    }
    load.run(lockers).await
}

#[derive(Clone)]
struct SessionLocker {
    client: Client,
    call: Call,
}

impl Locker for SessionLocker {
    async fn cycle(&mut self, key: &str, hold: Duration) -> anyhow::Result<()> {
        let request = self.client.lock(key);
        let request = match self.call {
            Call::Guard => {
                let guard = request.await?;
                work(hold).await;
                guard.unlock(Outcome::success()).await?;
                return Ok(());
            }
            Call::Run => request,
            Call::Handler => request.timeout(5 * SECOND).ttl(10 * SECOND).max_hold(30 * SECOND),
        };
        let run = request.run(async move |_, _| {
            work(hold).await;
            Ok::<_, Infallible>(())
        });
        Ok(run.await?)
    }
}
