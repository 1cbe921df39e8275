//! Makes the calls of the stubs guide (`docs/guides/stubs.md`) with tonic's generated client: `Lock`, which is cancelled after
//! `granted`, and `Unlock`.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use ticketlock_proto::v1::lock_response::Event;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use ticketlock_proto::v1::{
    Granted, LockRequest, OnDisconnect, RenewItem, RenewRequest, RenewStatus, UnlockRequest, UnlockResult,
};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::cycles::{Cycles, Load, Locker, work};

const OWNER: &str = "bench-host:12345";
const TTL: Duration = Duration::from_secs(60);
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// A grant that takes longer than this, or than a tenth of its lease, is confirmed with `Renew`.
const PROMPT_GRANT_MAX: Duration = Duration::from_secs(1);
const UNARY_TIMEOUT: Duration = Duration::from_secs(5);

/// When a worker calls `Renew` between the grant and the unlock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    AfterLateGrant,
    Always,
}

/// Measures the server at `endpoint`.
pub async fn run_cycles(endpoint: &str, renewal: Renewal, load: Load) -> anyhow::Result<Cycles> {
    let mut lockers = Vec::new();
    for _ in 0..load.connections {
        let channel = Endpoint::from_shared(endpoint.to_owned())?.connect().await?;
        let locks = LockServiceClient::new(channel);
        lockers.push(StubLocker { locks, renewal });
    }
    load.run(lockers).await
}

#[derive(Clone)]
struct StubLocker {
    locks: LockServiceClient<Channel>,
    renewal: Renewal,
}

impl Locker for StubLocker {
    async fn cycle(&mut self, key: &str, hold: Duration) -> anyhow::Result<()> {
        let mut request_id = [0; 16];
        getrandom::fill(&mut request_id).map_err(anyhow::Error::msg)?;

        let sent_at = Instant::now();
        let granted = self.lock(key, &request_id).await?;
        let ttl = Duration::try_from(granted.ttl.context("the grant has no ttl")?)?;
        let is_prompt = sent_at.elapsed() < PROMPT_GRANT_MAX.min(ttl / 10);
        if self.renewal == Renewal::Always || !is_prompt {
            self.renew(key, granted.fencing_token).await?;
        }

        work(hold).await;
        self.unlock(key, &request_id).await
    }
}

impl StubLocker {
    /// Waits for the grant. Returning drops the stream, which cancels it.
    async fn lock(&mut self, key: &str, request_id: &[u8]) -> anyhow::Result<Granted> {
        let request = LockRequest {
            key: key.to_owned(),
            owner: OWNER.to_owned(),
            request_id: request_id.to_vec(),
            ttl: Some(TTL.try_into()?),
            wait_timeout: Some(WAIT_TIMEOUT.try_into()?),
            on_disconnect: OnDisconnect::Lease.into(),
            ..LockRequest::default()
        };
        let request = with_timeout(request, WAIT_TIMEOUT + UNARY_TIMEOUT);
        let mut responses = self.locks.lock(request).await?.into_inner();
        let response = responses.message().await?;
        match response.and_then(|response| response.event) {
            Some(Event::Granted(granted)) => Ok(granted),
            other => anyhow::bail!("{key} was not granted, although no other worker uses it: {other:?}"),
        }
    }

    async fn renew(&mut self, key: &str, fencing_token: u64) -> anyhow::Result<()> {
        let item = RenewItem {
            key: key.to_owned(),
            fencing_token,
            ..RenewItem::default()
        };
        let request = RenewRequest {
            items: vec![item],
            ..RenewRequest::default()
        };
        let request = with_timeout(request, UNARY_TIMEOUT);
        let response = self.locks.renew(request).await?.into_inner();
        let status = response.results.first().map(|result| result.status());
        anyhow::ensure!(
            status == Some(RenewStatus::Renewed),
            "{key} was not renewed: {status:?}"
        );
        Ok(())
    }

    async fn unlock(&mut self, key: &str, request_id: &[u8]) -> anyhow::Result<()> {
        let request = UnlockRequest {
            key: key.to_owned(),
            owner: OWNER.to_owned(),
            request_id: request_id.to_vec(),
            ..UnlockRequest::default()
        };
        let request = with_timeout(request, UNARY_TIMEOUT);
        let result = self.locks.unlock(request).await?.into_inner().result();
        anyhow::ensure!(result == UnlockResult::Released, "{key} was not released: {result:?}");
        Ok(())
    }
}

fn with_timeout<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}
