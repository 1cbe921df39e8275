//! Runs the obvious program on generated stubs: it sets no disconnect policy, takes the token, drops the stream, works and
//! unlocks. Checks that no two of these programs rely on their lease at the same time (T2, T11).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail};
use hyper_util::rt::TokioIo;
use ticketlock_client::platform::Clock as _;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use ticketlock_verify::Random;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint, Uri};

use crate::clock::SimClock;
use crate::net::dial;

const KEY: &str = "sim/stubs";
const LEASE: Duration = Duration::from_secs(2);
/// Limits one acquisition with its critical section, because the program has no other way to notice a hung server.
const ROUND_MAX: Duration = Duration::from_secs(8);

/// The stub programs of all clients.
#[derive(Default)]
pub struct StubPrograms {
    /// Until when each program in its critical section relies on its token. A killed client's entry simply expires.
    lease_ends: RefCell<BTreeMap<u64, Duration>>,
    grants: Cell<usize>,
}

impl StubPrograms {
    /// The number of grants that reached a program.
    #[must_use]
    pub fn grants(&self) -> usize {
        self.grants.get()
    }

    /// Runs the program of one client until `is_stopping` returns true. Each round picks one of the servers.
    pub async fn run(&self, urls: &[String], random: Random, is_stopping: impl Fn() -> bool) {
        for url in urls.iter().cycle().take_while(|_| !is_stopping()) {
            // A fault or a standby can end a round at any point.
            drop(timeout(ROUND_MAX, self.run_round(url, &random)).await);
            sleep(random.duration_below(LEASE / 2)).await;
        }
    }

    async fn run_round(&self, url: &str, random: &Random) -> anyhow::Result<()> {
        let mut locks = connect(url).await?;
        let sent_at = SimClock.now();
        let token = acquire(&mut locks, random).await?;
        self.grants.set(self.grants.get() + 1);
        self.rely_on(token, sent_at + LEASE);

        for _ in 0..random.below(3) {
            sleep(random.duration_below(LEASE / 2)).await;
            let sent_at = SimClock.now();
            renew(&mut locks, token).await?;
            self.rely_on(token, sent_at + LEASE);
        }

        sleep(random.duration_below(LEASE / 4)).await;
        self.lease_ends.borrow_mut().remove(&token);
        let unlock = v1::UnlockRequest {
            key: KEY.to_owned(),
            fencing_token: token,
            ..Default::default()
        };
        locks.unlock(unlock).await?;
        Ok(())
    }

    /// Invariant: when a program learns of a lease that has not expired yet, all other leases have.
    fn rely_on(&self, token: u64, lease_end: Duration) {
        let now = SimClock.now();
        let mut lease_ends = self.lease_ends.borrow_mut();
        lease_ends.insert(token, lease_end);
        lease_ends.retain(|_, end| *end > now);
        assert!(
            lease_ends.len() <= 1,
            "at {now:?}, stub programs rely on several tokens, each until the given time: {lease_ends:?}"
        );
    }
}

async fn connect(url: &str) -> anyhow::Result<LockServiceClient<Channel>> {
    let connector = tower::service_fn(|uri: Uri| async move {
        let host = uri.host().unwrap_or_default().to_owned();
        let stream = dial()(host, uri.port_u16().unwrap_or_default()).await;
        stream.map(TokioIo::new)
    });
    let endpoint = Endpoint::from_shared(url.to_owned())?;
    Ok(LockServiceClient::new(
        endpoint.connect_with_connector(connector).await?,
    ))
}

/// Waits for the lock until a random gRPC deadline, and returns its token. The stream closes on return.
async fn acquire(locks: &mut LockServiceClient<Channel>, random: &Random) -> anyhow::Result<u64> {
    let mut request = tonic::Request::new(v1::LockRequest {
        key: KEY.to_owned(),
        owner: "stub".to_owned(),
        ttl: Some(LEASE.try_into()?),
        client_renews: random.below(4) == 0,
        ..Default::default()
    });
    request.set_timeout(random.duration_below(LEASE * 2));

    let mut events = locks.lock(request).await?.into_inner();
    loop {
        if let Some(Event::Granted(granted)) = events.message().await?.context("the stream ended")?.event {
            return Ok(granted.fencing_token);
        }
    }
}

async fn renew(locks: &mut LockServiceClient<Channel>, token: u64) -> anyhow::Result<()> {
    let item = v1::RenewItem {
        key: KEY.to_owned(),
        fencing_token: token,
        ..Default::default()
    };
    let request = v1::RenewRequest {
        items: vec![item],
        ..Default::default()
    };
    let results = locks.renew(request).await?.into_inner().results;
    if results.first().map(v1::RenewResult::status) != Some(v1::RenewStatus::Renewed) {
        bail!("the lock was lost");
    }
    Ok(())
}
