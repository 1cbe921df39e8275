//! RPCs that do not wait for a lock: operations by fencing token, queries, backups and shutdown. Each call runs to
//! completion on the client's own runtime, even if the caller drops its future. Most calls are safe to retry, and are
//! retried if the connection fails.
//!
//! Operator calls are in [`operator`] and [`control`]. [`watch`] and [`follower`] stream changes.

mod admin_socket;
mod control;
pub(crate) mod follower;
pub(crate) mod history;
pub(crate) mod operator;
mod reads;
mod stored_access;
pub(crate) mod watch;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_proto::v1;
use ticketlock_proto::v1::admin_service_client::AdminServiceClient;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::{Request, Response, Status, Streaming};

use crate::client::Client;
use crate::client::runtime::Background;
use crate::client::state::ClientState;
use crate::net::channel::Channel;
use crate::types::explanation::Explanation;
use crate::types::key_state::{Holder, LockInfo};
use crate::types::{Drained, Outcome, PartitionScope, RenewResult, ServerInfo, Takeover, TokenCheck, UnlockResult};
use crate::{Error, convert};

/// How long a detach is retried after retryable errors, such as an outage. Same as the timeout of an unlock.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of [`Client::unlock_without_outcome`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnlockReport {
    /// Whether the lock was released.
    pub result: UnlockResult,
    /// True if a failure was recorded because the lock belongs to a job, whose success has to be explicit.
    pub outcome_was_required: bool,
}

impl ClientState {
    pub(crate) async fn get_server_info(&self) -> Result<v1::GetServerInfoResponse, Error> {
        let call = |channel, request| async move { LockServiceClient::new(channel).get_server_info(request).await };
        self.unary(v1::GetServerInfoRequest {}, call).await
    }

    /// Returns an `AdminService` stub for the current server.
    async fn admin_client(&self) -> Result<AdminServiceClient<Channel>, Error> {
        let info = self.get_server_info().await?;
        Ok(AdminServiceClient::new(self.admin_channel(&info).await?))
    }

    /// Marks one of this client's locks as detached on the server, which also renews its lease.
    pub(crate) async fn send_detach(self: Arc<Self>, key: String, fencing_token: u64) -> Result<RenewResult, Error> {
        let item = v1::RenewItem {
            key,
            fencing_token,
            ttl: None,
            detach: true,
        };
        let give_up_at = self.clock.now() + DETACH_TIMEOUT;
        loop {
            match self.send_renew(self.owner.clone(), item.clone()).await {
                Err(error) if error.is_retryable() && self.clock.now() < give_up_at => {
                    tokio::time::sleep(error.retry_after().unwrap_or(RETRY_DELAY)).await;
                }
                answer => return convert::renew(&answer?),
            }
        }
    }

    async fn send_renew(&self, owner: String, item: v1::RenewItem) -> Result<v1::RenewResult, Error> {
        let request = v1::RenewRequest {
            owner,
            items: vec![item],
        };
        let call = |channel, request| async move { LockServiceClient::new(channel).renew(request).await };
        convert::only_renewal(self.unary(request, call).await?)
    }
}

impl Client {
    /// Runs `call` to completion on the client's own runtime.
    async fn run<T, F>(&self, call: impl FnOnce(Arc<ClientState>) -> F) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.inner.background.run(call(Arc::clone(&self.inner))).await
    }

    /// Like [`run`](Self::run), but routed to the partition that owns `key`, which can also be a prefix.
    pub(crate) async fn run_for<Q, T, F>(
        &self,
        key: &str,
        request: Q,
        call: impl Fn(Arc<ClientState>, Q) -> F,
    ) -> Result<T, Error>
    where
        Q: Clone,
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let run = |inner| self.inner.background.run(call(inner, request.clone()));
        self.inner.in_partition(key, run).await
    }

    /// Sends a unary RPC to the partition that owns `key`, which can also be a prefix.
    pub(crate) async fn unary<Q, A, F>(
        &self,
        key: &str,
        request: Q,
        call: fn(Channel, Request<Q>) -> F,
    ) -> Result<A, Error>
    where
        Q: Clone + Send + 'static,
        A: Send + 'static,
        F: Future<Output = Result<Response<A>, Status>> + Send + 'static,
    {
        self.run_for(key, request, move |inner, request| async move {
            inner.unary(request, call).await
        })
        .await
    }

    /// Renews a lock's lease by its fencing token. Any client that knows the token can do this. If `ttl` is `None`, the
    /// lease keeps its current TTL.
    ///
    /// # Errors
    /// Fails if the server does not respond. It is not an error if the lock is not held.
    pub async fn renew(&self, key: &str, token: u64, ttl: Option<Duration>) -> Result<RenewResult, Error> {
        let (result, _revoke) = self.renew_and_check_revoke(key, token, ttl).await?;
        Ok(result)
    }

    /// Implements [`renew`](Self::renew), and also returns an operator's request to release the lock, for the CLI.
    #[doc(hidden)]
    pub async fn renew_and_check_revoke(
        &self,
        key: &str,
        token: u64,
        ttl: Option<Duration>,
    ) -> Result<(RenewResult, Option<operator::PendingRevoke>), Error> {
        let item = v1::RenewItem {
            key: key.to_owned(),
            fencing_token: token,
            ttl: ttl.map(convert::duration_to_wire),
            detach: false,
        };
        let renewing = self.run_for(key, item, move |inner, item| async move {
            inner.send_renew(String::new(), item).await
        });
        let renewed = renewing.await?;
        let result = convert::renew(&renewed)?;
        let revoke = renewed.revoke_requested.map(|request| operator::PendingRevoke {
            fencing_token: token,
            by: request.by,
            left: request.time_left.map(convert::duration).unwrap_or_default(),
        });
        Ok((result, revoke))
    }

    /// Releases a lock by its fencing token. Any client that knows the token can do this. The holder sees it as lock
    /// loss, unless it has [detached](crate::Guard::detach) the lock.
    ///
    /// # Errors
    /// Fails if the server does not respond. It is not an error if the lock is not held.
    pub async fn unlock_token(&self, key: &str, token: u64, outcome: Outcome) -> Result<UnlockResult, Error> {
        convert::unlock(self.send_unlock(self.unlock_request(key, token, outcome)).await?)
    }

    /// Releases another process's lock by its fencing token, for a caller that has not said whether the work succeeded.
    ///
    /// The server records no outcome, except that a job with [`once`](crate::LockBuilder::once) or
    /// [`sequence`](crate::LockBuilder::sequence) is recorded as failed.
    ///
    /// # Errors
    /// The same errors as [`unlock_token`](Self::unlock_token).
    pub async fn unlock_without_outcome(&self, key: &str, token: u64) -> Result<UnlockReport, Error> {
        let request = v1::UnlockRequest {
            outcome_is_default: true,
            ..self.unlock_request(key, token, Outcome::default())
        };
        let response = self.send_unlock(request).await?;
        Ok(UnlockReport {
            outcome_was_required: response.outcome_was_required,
            result: convert::unlock(response)?,
        })
    }

    /// Tries again to release a lock of this client after [`Guard::unlock`](crate::Guard::unlock) returned an error.
    ///
    /// `unlock` consumes the guard, so save its key, fencing token and [`request_id`](crate::Guard::request_id) first.
    /// The request ID lets the result distinguish your earlier attempt from a release by someone else.
    ///
    /// # Errors
    /// The same errors as [`unlock_token`](Self::unlock_token).
    pub async fn repeat_unlock(
        &self,
        key: &str,
        token: u64,
        request_id: [u8; 16],
        outcome: Outcome,
    ) -> Result<UnlockResult, Error> {
        let request = v1::UnlockRequest {
            owner: self.inner.owner.clone(),
            request_id: request_id.to_vec(),
            unlock_id: Vec::new(),
            ..self.unlock_request(key, token, outcome)
        };
        convert::own_unlock(self.send_unlock(request).await?)
    }

    fn unlock_request(&self, key: &str, token: u64, outcome: Outcome) -> v1::UnlockRequest {
        v1::UnlockRequest {
            key: key.to_owned(),
            fencing_token: token,
            outcome: Some(convert::outcome_to_wire(outcome)),
            unlock_id: self.inner.request_id().to_vec(),
            ..Default::default()
        }
    }

    /// Sends an `Unlock` RPC, which releases a held lock or cancels a queued request.
    async fn send_unlock(&self, request: v1::UnlockRequest) -> Result<v1::UnlockResponse, Error> {
        let key = request.key.clone();
        let call = |channel, request| async move { LockServiceClient::new(channel).unlock(request).await };
        self.unary(&key, request, call).await
    }

    /// Cleans up after a crashed process: frees its lock without waiting for the lease to expire, or removes its
    /// request from the queue.
    ///
    /// This client must have the same owner name as that process, and `request_id` must be the
    /// [ID](crate::LockBuilder::request_id) of its request. The lock counts as lost, so the key stays blocked for any
    /// [`lock_delay`](crate::LockBuilder::lock_delay) that the request set.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn abandon(&self, key: &str, request_id: [u8; 16]) -> Result<UnlockResult, Error> {
        let request = v1::UnlockRequest {
            key: key.to_owned(),
            owner: self.inner.owner.clone(),
            request_id: request_id.to_vec(),
            abandoned: true,
            ..Default::default()
        };
        convert::unlock(self.send_unlock(request).await?)
    }

    /// Asks the server whether a fencing token belongs to a current holder of `key`, so that you can reject writes from
    /// a client that has lost its lock.
    ///
    /// The lock can still be lost right after the check. If the protected resource can store tokens, it is safer to
    /// compare them there.
    ///
    /// # Errors
    /// Fails if the key is malformed, the token is not between 1 and 2^53 - 1, or the server does not respond.
    pub async fn check_token(&self, key: &str, token: u64) -> Result<TokenCheck, Error> {
        let request = v1::CheckTokenRequest {
            key: key.to_owned(),
            fencing_token: token,
        };
        let call = |channel, request| async move { LockServiceClient::new(channel).check_token(request).await };
        Ok(convert::token_check(self.unary(key, request, call).await?))
    }

    /// Returns the state of a key: its holders and waiters, its job results, and whether it is frozen. Both lists are
    /// empty for an unused key.
    ///
    /// # Errors
    /// Fails if the key is malformed or the server does not respond.
    pub async fn get(&self, key: &str) -> Result<LockInfo, Error> {
        with_largest_page(|size| self.get_with_limit(key, size)).await
    }

    /// Returns the holders of a key. This is cheaper than [`get`](Self::get) if many clients wait.
    ///
    /// # Errors
    /// Fails if the key is malformed or the server does not respond.
    pub async fn holders(&self, key: &str) -> Result<Vec<Holder>, Error> {
        Ok(self.get_with_limit(key, 1).await?.holders)
    }

    /// Implements [`get`](Self::get) with a limit for the listed waiters. For the CLI, whose waiters must not each read
    /// the whole queue.
    #[doc(hidden)]
    pub async fn get_with_limit(&self, key: &str, waiters_limit: u32) -> Result<LockInfo, Error> {
        let request = v1::GetLockRequest {
            key: key.to_owned(),
            owner: self.inner.owner.clone(),
            waiters_limit,
        };
        let call = |channel, request| async move { LockServiceClient::new(channel).get_lock(request).await };
        let answer: v1::GetLockResponse = self.query(key, request, call).await?;
        Ok(convert::keys::lock_info(answer.lock.unwrap_or_default()))
    }

    /// Returns the wait-for graph of a key: who holds it, which keys those holders are waiting for, and so on.
    ///
    /// # Errors
    /// Fails if the key is malformed or the server does not respond.
    pub async fn explain_wait(&self, key: &str) -> Result<Explanation, Error> {
        let request = v1::ExplainWaitRequest { key: key.to_owned() };
        let call = |channel, request| async move { LockServiceClient::new(channel).explain_wait(request).await };
        Ok(convert::keys::explanation(self.query(key, request, call).await?))
    }

    /// Returns all keys under `prefix` that have holders or waiters, in byte order. The server reads the keys in pages,
    /// so the result is not a snapshot of a single point in time.
    ///
    /// # Errors
    /// Fails if the server does not respond to the request for one of the pages.
    pub async fn list(&self, prefix: &str) -> Result<Vec<LockInfo>, Error> {
        let (locks, _) = self.list_with_scope(prefix).await?;
        Ok(locks)
    }

    /// Returns the keys under `prefix` that have holders or waiters, like [`list`](Self::list), and tells you whether
    /// other servers may have more.
    ///
    /// If the keyspace is split across servers, the list covers only one partition, and the [`PartitionScope`] names
    /// the partitions that are missing.
    ///
    /// # Errors
    /// The same errors as `list`.
    pub async fn list_with_scope(&self, prefix: &str) -> Result<(Vec<LockInfo>, Option<PartitionScope>), Error> {
        with_largest_page(|size| self.list_pages(prefix, size)).await
    }

    async fn list_pages(&self, prefix: &str, page_size: u32) -> Result<(Vec<LockInfo>, Option<PartitionScope>), Error> {
        let mut request = v1::ListLocksRequest {
            prefix: prefix.to_owned(),
            page_size,
            ..v1::ListLocksRequest::default()
        };
        let mut found = Vec::new();
        loop {
            let call = |channel, request| async move { LockServiceClient::new(channel).list_locks(request).await };
            let page: v1::ListLocksResponse = self.query(prefix, request.clone(), call).await?;
            found.extend(page.locks.into_iter().map(convert::keys::lock_info));
            if page.next_page_token.is_empty() {
                return Ok((found, page.scope.map(convert::scope)));
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Returns the URL of the server that this client is currently using.
    #[must_use]
    pub fn server_url(&self) -> String {
        self.inner.connections.url()
    }

    /// Returns true if this client appears to run on the server's machine, and the server offers a Unix socket for
    /// administrative calls there. Both facts are as reported by the current server.
    #[must_use]
    pub fn is_server_local(&self) -> bool {
        self.inner.connections.is_local()
    }

    /// Returns the server's version, role, warnings and limits.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn server_info(&self) -> Result<ServerInfo, Error> {
        self.run(|inner| async move { Ok(convert::server_info(inner.get_server_info().await?)) })
            .await
    }

    /// Streams a point-in-time backup of the server's store. Concatenate the chunks into a file for
    /// `ticketlock restore`.
    ///
    /// # Errors
    /// Fails if the store does not support backups or the server does not respond.
    pub async fn backup(&self) -> Result<Backup, Error> {
        self.run(|inner| async move {
            let mut admin = inner.admin_client().await?;
            let parts = admin.backup(v1::BackupRequest {}).await?.into_inner();
            Ok(Backup {
                parts,
                _admin: admin,
                _background: Arc::clone(&inner.background),
            })
        })
        .await
    }

    /// Shuts the server down gracefully, like SIGTERM, and waits until it has closed its store.
    ///
    /// This takes at most the server's shutdown timeout, 10 s by default. The server logs `reason` and the operator
    /// name `by`. The call is never retried: the shutdown may have happened despite an error, and a retry could shut
    /// down the server at the next endpoint.
    ///
    /// # Errors
    /// Fails if an argument is malformed or the server does not respond.
    pub async fn drain(&self, reason: &str, by: &str) -> Result<Drained, Error> {
        let request = v1::DrainRequest {
            reason: reason.to_owned(),
            by: by.to_owned(),
        };
        self.run(|inner| async move {
            let mut admin = inner.admin_client().await?;
            let answer = admin.drain(request).await?.into_inner();
            let server = answer.successor.clone();
            let takeover = match answer.takeover() {
                v1::TakeoverState::Unspecified => None,
                v1::TakeoverState::NotStarted => Some(Takeover::NotStarted),
                v1::TakeoverState::Started => Some(Takeover::Started { server }),
                v1::TakeoverState::Completed => Some(Takeover::Completed { server }),
            };
            Ok(Drained {
                takeover,
                kept: answer.kept,
                pid: answer.pid,
                pid_space: answer.pid_space,
            })
        })
        .await
    }

    /// Returns true if the server's standard gRPC health check reports `SERVING`.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn health(&self) -> Result<bool, Error> {
        let call = |channel: Channel, request| channel.unary("/grpc.health.v1.Health/Check", request);
        let answer: HealthCheckResponse = self
            .run(|inner| async move { inner.unary(HealthCheckRequest::default(), call).await })
            .await?;
        Ok(answer.status == HEALTH_SERVING)
    }
}

/// Calls `read` with the default maximum page size. If the server is configured with a lower limit, retries once with
/// the limit reported in the error.
async fn with_largest_page<T, F: Future<Output = Result<T, Error>>>(read: impl Fn(u32) -> F) -> Result<T, Error> {
    let limit = match read(1_000).await {
        Err(Error::Failed(failure)) if failure.reason == "INVALID_PAGE" => failure.metadata.get("limit").cloned(),
        result => return result,
    };
    // A page size of 0 selects the server's default.
    let page_size = limit.and_then(|limit| limit.parse().ok()).unwrap_or(0);
    read(page_size).await
}

/// A backup of the server's store, streamed in chunks.
#[derive(Debug)]
pub struct Backup {
    parts: Streaming<v1::BackupResponse>,
    /// Keeps the admin socket connection open.
    _admin: AdminServiceClient<Channel>,
    /// Keeps the client's runtime, and with it the stream, alive after the client is dropped.
    _background: Arc<Background>,
}

impl Backup {
    /// Returns the next chunk, or `None` after the last one.
    ///
    /// # Errors
    /// Fails if the connection is lost or the server's disk fails. The chunks read so far are not a valid backup.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.parts.message().await?.map(|part| part.data))
    }
}

/// `grpc.health.v1.HealthCheckRequest`. An empty service name checks the whole server.
#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

/// `grpc.health.v1.HealthCheckResponse`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// The value of grpc.health.v1.HealthCheckResponse.ServingStatus.SERVING.
const HEALTH_SERVING: i32 = 1;
