//! A minimal etcd client with transactions, leases, watches and authentication.
//!
//! This crate is an internal dependency of the Ticketlock server and `ticketlock-recipes`, not intended for
//! applications.
//!
//! The client keeps one connection per configured endpoint. If it is unresponsive, the client fails over to the next
//! endpoint, and tries to replace the connection. It retries a request only when its authentication token has expired,
//! or when etcd's users or roles have just changed. In all other cases, only the caller knows whether a retry is
//! safe.

mod cause;
mod cluster;
mod hedging;
mod hints;
mod maintenance;
mod member;
mod messages;
mod route;
mod socket;
mod target;
mod tls;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use cause::{Cause, cause_of};
use cluster::{Cluster, Token, with_token};
use hints::{explain_login, with_hint};
use http::uri::PathAndQuery;
use member::Member;
pub use messages::*;
use prost::Message;
use target::Target;
use ticketlock_input::credentials::{Credentials, Password, PasswordBytes};
use ticketlock_input::lookup::{KnownStore, LOOKUP_TIMEOUT};
pub use tls::load_client_certificate;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_stream::{Stream, StreamExt as _};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// The usual timeout for connecting, and for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bound: how often a request is retried with a new token. A change of the password also invalidates a token that was
/// issued a moment ago, for example after a restart of etcd.
const STALE_RETRIES_MAX: u8 = 3;

/// The error of a failed request.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The request was not sent, or etcd was not able to execute it. It has no effect.
    #[error("{0}")]
    Unavailable(String),
    /// The connection failed, or no response arrived in time. The request may have been executed.
    #[error("{0}")]
    Unknown(String),
    /// The lease or key does not exist, or not any more.
    #[error("{0}")]
    NotFound(String),
    /// etcd refused the request, and repeating it does not help.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    /// Returns true if etcd has rejected the password, or if either side has rejected the other's certificate.
    #[must_use]
    pub fn is_credential_error(&self) -> bool {
        let cause = cause_of(&self.to_string());
        matches!(cause, Some(Cause::PasswordRejected | Cause::CertificateRejected))
    }

    /// Returns true if another member may succeed. A full cluster is full on every member.
    fn is_member_failure(&self) -> bool {
        match self {
            Self::Unavailable(problem) | Self::Unknown(problem) => cause_of(problem) != Some(Cause::Full),
            Self::NotFound(_) | Self::Refused(_) => false,
        }
    }

    /// Returns one error that describes the failures of all members.
    fn combine(failures: &[Self]) -> Self {
        let problems: BTreeSet<_> = failures.iter().map(Self::to_string).collect();
        let problems = Vec::from_iter(problems).join("; ");
        if failures.iter().any(|error| matches!(error, Self::Unknown(_))) {
            Self::Unknown(problems)
        } else {
            Self::Unavailable(problems)
        }
    }
}

/// The configuration of a [`Client`].
#[derive(Clone, Default)]
pub struct Config {
    /// The members of the cluster, as `HOST:PORT`.
    pub endpoints: Vec<String>,
    /// Name and password, if the cluster requires authentication.
    pub user: Option<(String, String)>,
    /// Encrypts the connections if this is set.
    pub tls: Option<Tls>,
    /// The timeout for connecting, and for a response. Default: 2.5 s.
    pub response_timeout: Option<Duration>,
}

impl Config {
    /// Returns credentials with this configuration's password and no files.
    fn fixed_credentials(&self) -> Arc<Credentials> {
        let password = self.user.as_ref().map(|(_, password)| password.clone().into_bytes());
        Arc::new(Credentials::new(Password::fixed(password), None))
    }
}

/// The settings of an encrypted connection.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    /// The accepted certificate authorities in PEM format. `None`: those of the operating system.
    pub ca_certificates: Option<Vec<u8>>,
}

/// A client for an etcd cluster. It is cheap to clone, and all clones use the same connections.
#[derive(Clone)]
pub struct Client {
    shared: Arc<ClientInner>,
    /// Overrides the current member for one attempt of a hedged request.
    pinned_member: Option<usize>,
}

struct ClientInner {
    members: Vec<Member>,
    /// The addresses of the members, for errors.
    endpoints: Vec<String>,
    cluster: Arc<Cluster>,
    /// The number of the member that gets the next request. It is not wrapped, so take it modulo the member count.
    current_member: AtomicUsize,
}

impl Client {
    /// Creates a client, which connects to the members of the cluster when it sends the first request.
    ///
    /// # Errors
    /// [`Error::Refused`] if an endpoint is not `HOST:PORT`, or there are no endpoints.
    pub fn new(config: Config) -> Result<Self, Error> {
        let credentials = config.fixed_credentials();
        Self::with_credentials(config, credentials, None)
    }

    /// As [`new`](Self::new), but the password comes from `credentials` instead of `config`, and so do the CAs and the
    /// client certificate if it has them.
    ///
    /// If there is a `store` and DNS is slow or fails, the client uses a remembered address that shows this store. It
    /// then waits at least 2.5 s for a response, so a shorter timeout only applies to connecting and to hedging.
    pub fn with_credentials(
        config: Config,
        credentials: Arc<Credentials>,
        store: Option<Arc<KnownStore>>,
    ) -> Result<Self, Error> {
        let timeout = config.response_timeout.unwrap_or(RESPONSE_TIMEOUT);
        let mut targets = Vec::new();
        for address in &config.endpoints {
            targets.push(Target::parse(address, config.tls.as_ref(), &credentials, timeout)?);
        }
        if targets.is_empty() {
            return Err(Error::Refused("at least one endpoint is required".to_owned()));
        }

        let response_timeout = match store {
            Some(_) => timeout.max(RESPONSE_TIMEOUT),
            None => timeout,
        };
        let cluster = Arc::new(Cluster {
            timeout,
            response_timeout,
            user: config.user.map(|(name, _)| name),
            credentials,
            store,
            names: targets.iter().filter_map(Target::host_name).collect(),
            token: Mutex::default(),
            replaced: Notify::new(),
        });
        let members = targets
            .into_iter()
            .map(|target| Member::new(Arc::new(target), None, &cluster));
        Ok(Self::of_members(members.collect(), config.endpoints, cluster))
    }

    fn of_members(members: Vec<Member>, endpoints: Vec<String>, cluster: Arc<Cluster>) -> Self {
        let shared = ClientInner {
            members,
            endpoints,
            cluster,
            current_member: AtomicUsize::new(0),
        };
        Self {
            shared: Arc::new(shared),
            pinned_member: None,
        }
    }

    /// Repeats a request until a member responds, at most once per member. The request must be safe to repeat.
    ///
    /// # Errors
    /// If etcd refused the request, or if no member responded. The error then describes each member.
    pub async fn try_members<T, F>(&self, request: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut failures = Vec::new();
        let lookup_deadline = Instant::now() + LOOKUP_TIMEOUT;
        let mut attempts = 0;
        while attempts < self.shared.members.len() {
            match request().await {
                Err(error) if error.is_member_failure() => failures.push(error),
                result => return result,
            }
            attempts += 1;
            if self.has_awaited_first_lookup() && Instant::now() < lookup_deadline {
                attempts = 0;
            }
        }
        Err(Error::combine(&failures))
    }

    /// Returns the number of the member that gets the next request.
    fn member_number(&self) -> usize {
        let current = || self.shared.current_member.load(Ordering::Relaxed);
        self.pinned_member.unwrap_or_else(current)
    }

    /// Returns true if a connection has had to wait for slow DNS resolution since the last call, and the store ID is
    /// still unknown, so no remembered address could be used instead. Callers then retry all members.
    fn has_awaited_first_lookup(&self) -> bool {
        let store = self.shared.cluster.store.as_ref();
        store.is_some_and(|store| store.id().is_none()) && self.shared.members.iter().any(Member::take_delay)
    }

    /// Executes a transaction.
    ///
    /// # Errors
    /// If the transaction was not executed, or if that is unknown.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.unary("/etcdserverpb.KV/Txn", request).await
    }

    /// Reads keys. The result includes all writes that were acknowledged before.
    ///
    /// # Errors
    /// If etcd did not respond, or refused the request.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.unary("/etcdserverpb.KV/Range", request).await
    }

    /// Reads up to `limit` keys from a member's local state, without waiting for the leader. Returns `None` if the member
    /// has not applied `revision_min` yet.
    ///
    /// # Errors
    /// If etcd did not respond, or rejected the request.
    pub async fn local_range(
        &self,
        keys: Range<Vec<u8>>,
        limit: i64,
        revision_min: i64,
    ) -> Result<Option<Vec<KeyValue>>, Error> {
        let request = LocalRangeRequest {
            key: keys.start,
            range_end: keys.end,
            limit,
            serializable: true,
        };
        let response: LocalRangeResponse = self.unary("/etcdserverpb.KV/Range", request).await?;
        let is_recent = response.header.is_some_and(|header| header.revision >= revision_min);
        Ok(is_recent.then_some(response.kvs))
    }

    /// Creates a lease. etcd may choose a longer TTL.
    ///
    /// # Errors
    /// If the lease was not created, or if that is unknown.
    pub async fn grant_lease(&self, seconds: i64) -> Result<Lease, Error> {
        let request = LeaseGrantRequest { ttl: seconds, id: 0 };
        self.unary("/etcdserverpb.Lease/LeaseGrant", request).await
    }

    /// Revokes a lease, which deletes its keys. Returns false if the lease did not exist.
    ///
    /// # Errors
    /// If etcd did not respond, or refused the request.
    pub async fn revoke_lease(&self, id: i64) -> Result<bool, Error> {
        match self.unary("/etcdserverpb.Lease/LeaseRevoke", LeaseId { id }).await {
            Ok(Empty {}) => Ok(true),
            Err(Error::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reads a lease. Its TTL is the remaining time, which is 0 or less if the lease has ended.
    ///
    /// # Errors
    /// If etcd did not respond, or refused the request.
    pub async fn lease(&self, id: i64) -> Result<Lease, Error> {
        self.unary("/etcdserverpb.Lease/LeaseTimeToLive", LeaseId { id }).await
    }

    /// Extends a lease to its full TTL. Returns the TTL in seconds, or `None` if the lease has ended.
    ///
    /// # Errors
    /// If etcd did not respond, or refused the request.
    pub async fn keep_alive(&self, id: i64) -> Result<Option<i64>, Error> {
        let path = "/etcdserverpb.Lease/LeaseKeepAlive";
        let number = self.member_number();
        let mut responses = self
            .stream::<_, Lease, _>(path, || tokio_stream::once(LeaseId { id }))
            .await?;
        let lease = with_timeout(self.shared.cluster.response_timeout, responses.message())
            .await
            .map_err(|status| self.member_error(number, status))?;
        // Read the end of the stream. Otherwise, it would be reset, and the number of resets per connection is limited.
        let _ = with_timeout(self.shared.cluster.response_timeout, responses.message()).await;
        let Some(lease) = lease else {
            return Err(Error::Unknown(
                "the lease keep-alive stream ended without a response".to_owned(),
            ));
        };
        Ok((lease.ttl > 0).then_some(lease.ttl))
    }

    /// Waits until `key` is deleted in `revision` or later. Also returns if etcd cancels the watch or ends the stream.
    ///
    /// # Errors
    /// If etcd did not respond, or refused the request.
    pub async fn wait_until_deleted(&self, key: Vec<u8>, revision: i64) -> Result<(), Error> {
        let create = WatchCreateRequest {
            key,
            start_revision: revision,
            filters: vec![NO_PUT],
        };
        let request = WatchRequest { create: Some(create) };
        // The request stream must stay open for the duration of the watch.
        let requests = || tokio_stream::once(request.clone()).chain(tokio_stream::pending());
        let mut events = self
            .stream::<_, WatchResponse, _>("/etcdserverpb.Watch/Watch", requests)
            .await?;
        while let Some(event) = events.message().await.map_err(to_error)? {
            if event.canceled || !event.events.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Sends a request to the current member. It is only retried if its authentication was stale.
    async fn unary<I, O>(&self, path: &'static str, message: I) -> Result<O, Error>
    where
        I: Message + Clone + 'static,
        O: Message + Default + 'static,
    {
        let mut retries_left = STALE_RETRIES_MAX;
        loop {
            let token = self.token().await?;
            let number = self.member_number();
            let response = match self.member(number).await {
                Ok(mut member) => {
                    let request = with_token(message.clone(), token);
                    let codec = ProstCodec::<I, O>::default();
                    let call = member.unary(request, PathAndQuery::from_static(path), codec);
                    with_timeout(self.shared.cluster.response_timeout, call).await
                }
                Err(status) => Err(status),
            };
            if let Some(response) = self.check_response(number, response, &mut retries_left) {
                return response.map(tonic::Response::into_inner);
            }
        }
    }

    /// Opens a stream to the current member. It is only retried if its authentication was stale.
    async fn stream<I, O, S>(&self, path: &'static str, requests: impl Fn() -> S + Send) -> Result<Streaming<O>, Error>
    where
        I: Message + 'static,
        O: Message + Default + 'static,
        S: Stream<Item = I> + Send + 'static,
    {
        let mut retries_left = STALE_RETRIES_MAX;
        loop {
            let token = self.token().await?;
            let number = self.member_number();
            let response = match self.member(number).await {
                Ok(mut member) => {
                    let request = with_token(requests(), token);
                    let codec = ProstCodec::<I, O>::default();
                    let call = member.streaming(request, PathAndQuery::from_static(path), codec);
                    with_timeout(self.shared.cluster.response_timeout, call).await
                }
                Err(status) => Err(status),
            };
            if let Some(response) = self.check_response(number, response, &mut retries_left) {
                return response.map(tonic::Response::into_inner);
            }
        }
    }

    /// Returns a gRPC client for member `number` (modulo the member count), once it is ready for a request.
    async fn member(&self, number: usize) -> Result<Grpc<Channel>, Status> {
        let Some(member) = self.shared.members.get(number % self.shared.members.len()) else {
            return Err(Status::unavailable("at least one endpoint is required"));
        };
        let mut grpc = Grpc::new(member.channel()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        with_timeout(self.shared.cluster.response_timeout, async {
            grpc.ready()
                .await
                .map_err(|error| Status::unavailable(error_with_causes(&error)))
        })
        .await?;
        Ok(grpc)
    }

    /// Converts the response to the result of a request. Returns `None` if the request has to be authenticated again
    /// and retried.
    fn check_response<T>(
        &self,
        number: usize,
        response: Result<T, Status>,
        retries_left: &mut u8,
    ) -> Option<Result<T, Error>> {
        let Err(status) = &response else {
            return Some(response.map_err(to_error));
        };
        let cause = cause_of(status.message());
        let needs_token =
            status.code() == Code::Unauthenticated || matches!(cause, Some(Cause::TokenExpired | Cause::UserMissing));
        // A change of users or roles also fails requests that have no token, because their certificate names the user.
        let is_stale = cause == Some(Cause::AuthChanged) || (needs_token && self.shared.cluster.user.is_some());
        if is_stale && *retries_left > 0 {
            *retries_left -= 1;
            self.shared.cluster.set_token(None);
            return None;
        }
        Some(response.map_err(|status| self.member_error(number, status)))
    }

    /// Converts the error of a member. If the member did not respond, the error names it, and the next request goes to another one.
    fn member_error(&self, number: usize, status: Status) -> Error {
        let status = explain_login(status, &self.shared.cluster);
        let failures = [
            Code::Unavailable,
            Code::DeadlineExceeded,
            Code::Cancelled,
            Code::Unknown,
            Code::Internal,
        ];
        if !failures.contains(&status.code()) {
            return to_error(status);
        }
        let current = &self.shared.current_member;
        let endpoints = &self.shared.endpoints;
        // This fails if another request has already changed to the next member.
        let _ = current.compare_exchange(number, number + 1, Ordering::Relaxed, Ordering::Relaxed);
        let endpoint = endpoints.get(number % endpoints.len()).map_or("", String::as_str);
        let member = self.shared.members.get(number % endpoints.len());
        // A request that could not connect has already tried every address.
        if let Some(member) = member.filter(|_| !has_no_connection(&status)) {
            member.replace_if_unresponsive();
        }

        let hint = member
            .filter(|_| is_closed_connection(&status))
            .and_then(Member::close_hint);
        match to_error(status) {
            Error::Unavailable(problem) => Error::Unavailable(format!("{endpoint}: {problem}")),
            error => Error::Unknown(with_hint(&format!("{endpoint}: {error}"), hint)),
        }
    }

    /// Returns the authentication token, and requests a new one if necessary.
    async fn token(&self) -> Result<Option<Token>, Error> {
        let Some(name) = &self.shared.cluster.user else {
            return Ok(None);
        };
        let known = self.shared.cluster.token();
        if known.is_some() {
            return Ok(known);
        }

        let number = self.member_number();
        let attempt = |password| self.authenticate(number, name, password);
        let is_rejection = |status: &Status| cause_of(status.message()) == Some(Cause::PasswordRejected);
        let token = self
            .shared
            .cluster
            .credentials
            .password
            .log_in(attempt, is_rejection)
            .await;
        let token = token.map_err(|status| self.member_error(number, status))?;
        self.shared.cluster.set_token(token.clone());
        Ok(token)
    }

    /// Requests a token from a member. Returns `None` if the cluster does not require authentication.
    async fn authenticate(&self, number: usize, name: &str, password: PasswordBytes) -> Result<Option<Token>, Status> {
        let request = AuthenticateRequest {
            name: name.to_owned(),
            password: String::from_utf8_lossy(&password.unwrap_or_default()).into_owned(),
        };
        let path = PathAndQuery::from_static("/etcdserverpb.Auth/Authenticate");
        let codec = ProstCodec::<AuthenticateRequest, AuthenticateResponse>::default();
        let mut member = self.member(number).await?;
        let call = member.unary(Request::new(request), path, codec);
        match with_timeout(self.shared.cluster.response_timeout, call).await {
            Ok(response) => Ok(response.into_inner().token.parse().ok()),
            Err(status) if cause_of(status.message()) == Some(Cause::AuthDisabled) => Ok(None),
            Err(status) => Err(status),
        }
    }
}

/// Returns an error if there is no response in time.
async fn with_timeout<T>(timeout: Duration, response: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = || Status::deadline_exceeded(format!("no response within {timeout:?}"));
    tokio::time::timeout(timeout, response)
        .await
        .unwrap_or_else(|_| Err(late()))
}

fn to_error(status: Status) -> Error {
    let message = status.message().trim_start_matches("etcdserver: ").to_owned();
    match status.code() {
        Code::NotFound => Error::NotFound(message),
        Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument | Code::Unimplemented => {
            Error::Refused(message)
        }
        // For example, "database space exceeded".
        Code::ResourceExhausted => Error::Unavailable(message),
        _ if has_no_connection(&status) => Error::Unavailable(message_with_cause(&status)),
        _ => Error::Unknown(message_with_cause(&status)),
    }
}

/// Returns true if the request was not sent, because the connection failed.
fn has_no_connection(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Returns true if an established connection failed. That excludes timeouts, and errors that etcd has sent.
fn is_closed_connection(status: &Status) -> bool {
    let is_transport_error = std::error::Error::source(status).is_some();
    is_transport_error && !has_no_connection(status) && !message_with_cause(status).contains("timed out")
}

/// Returns the message of a status and its innermost cause, such as "tcp connect error: Connection refused".
fn message_with_cause(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut innermost = std::error::Error::source(status);
    while let Some(next) = innermost.and_then(std::error::Error::source) {
        innermost = Some(next);
    }
    if let Some(cause) = innermost.map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    text
}

/// Returns the text of an error and its causes.
fn error_with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}
