//! The `LockService` handlers, which validate each request, pass it to the service and convert the result.
//!
//! A single `Lock` stream reports the whole lifecycle of a request, from queueing until the lock is released or lost.
//! With separate RPCs, a client could miss a lock loss between two calls.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use prost::Message as _;
use ticketlock_core::command::{LockRequest, Renew, TryReply};
use ticketlock_core::types::Token;
use ticketlock_proto::v1::lock_service_server::LockService;
use ticketlock_proto::{SEEKS_ACTIVE_HEADER, v1};
use tonic::{Code, Request, Response, Status, Streaming};

use super::calls::{self, ListParameters, REPLY_OVERHEAD_BYTES, WAITERS_PER_READ};
use super::scope::{self, WatchedScope};
use super::server_info::{is_own_address, list_servers, server_info};
use super::session::SessionResponses;
use super::standby_gate::StandbyGate;
use super::streams::{CountedStream, LockResponses, QuietTimer, StreamLimits, WatchResponses};
use crate::access::{Caller, Permission};
use crate::grpc::convert::requests::{self, ValidatedRenewal};
use crate::grpc::convert::responses::{self, FIELD_OVERHEAD_BYTES};
use crate::grpc::net::connection::{Connection, RequestConnection};
use crate::grpc::net::deadline::CallDeadline;
use crate::grpc::net::proxy_headers::is_from_proxy;
use crate::http_api::FromHttpApi;
use crate::service::{DetachProbe, HistoryFilter, RenewedLease, Service};
use crate::status::{ApiError, ErrorReason, with_code};
use crate::telemetry::Telemetry;

/// The maximum number of keys that are read at once for a page.
const KEYS_PER_READ_MAX: usize = 64;
/// How long a grant may take to reach a client whose call has a deadline.
const GRANT_DELIVERY: Duration = Duration::from_millis(100);

/// Implements the calls of `LockService`.
pub struct LockApi {
    service: Service,
    gate: StandbyGate,
    telemetry: Arc<Telemetry>,
    /// The admin socket's path, which `GetServerInfo` reports to local clients.
    admin_socket: Option<PathBuf>,
}

impl LockApi {
    /// Creates the API of a service.
    #[must_use]
    pub fn new(service: Service, telemetry: Arc<Telemetry>, admin_socket: Option<PathBuf>) -> Self {
        Self {
            gate: StandbyGate::new(service.clone()),
            service,
            telemetry,
            admin_socket,
        }
    }

    /// Converts a result into a response or a status, and counts failures.
    fn respond<T>(&self, result: Result<T, ApiError>) -> Result<Response<T>, Status> {
        result
            .map(Response::new)
            .map_err(|error| self.telemetry.error_status(self.redirect_denial(error)))
    }

    /// Replaces a denial with a redirect if this standby has not read the stored rules yet, which may allow the call.
    fn redirect_denial(&self, error: ApiError) -> ApiError {
        let store = self.service.store().info();
        if error.reason() == ErrorReason::PermissionDenied && store.shares_access() && store.settings.access().is_none()
        {
            return self.service.require_active().err().unwrap_or(error);
        }
        error
    }

    /// Authorizes a lock request and records its client in it. With an access file, also qualifies the owner with the
    /// caller's identity.
    fn identify(&self, connection: &Connection, caller: &Caller, request: &mut LockRequest) -> Result<(), ApiError> {
        calls::admit_lock(&self.service, caller, request, connection)?;
        if !caller.is_unrestricted() {
            let owner = caller.full_owner(&request.spec.owner, self.service.limits().owner_bytes_max)?;
            Arc::make_mut(&mut request.spec).owner = owner;
        }
        Ok(())
    }

    /// Returns the owner for an unlock or renewal, qualified with the caller's identity. If the request has a token but
    /// no owner, uses the lock's actual owner, provided that it belongs to the caller.
    fn full_owner(
        &self,
        caller: &Caller,
        key: &str,
        token: Option<Token>,
        stated: Arc<str>,
    ) -> Result<Arc<str>, ApiError> {
        if caller.is_unrestricted() {
            return Ok(stated);
        }
        if stated.is_empty()
            && let Some(token) = token
            && let Some(owner) = self.service.owner_of_token(key, token)?
            && caller.owns(&owner)
        {
            return Ok(owner);
        }
        caller.full_owner(&stated, self.service.limits().owner_bytes_max)
    }

    /// Requests a lock, and returns the stream of its events.
    async fn open_lock(&self, request: Request<v1::LockRequest>) -> Result<LockResponses, ApiError> {
        let connection = connection_of(&request)?;
        let caller = caller_of(&request);
        // Plain gRPC clients may never read the empty keepalive messages, so send them half as often. That still stays
        // within the usual proxy idle timeout of 60 s.
        let is_reading = request.get_ref().client_renews || request.extensions().get::<FromHttpApi>().is_some();
        let quiet_max = self.service.config().quiet_max() * if is_reading { 1 } else { 2 };
        let limits = Arc::clone(&self.service.limits());
        let stream_limits = StreamLimits::new(&limits, &request);
        let deadline = request.extensions().get::<CallDeadline>().copied();
        let has_default_policy = request.get_ref().on_disconnect() == v1::OnDisconnect::Unspecified;
        let mut request = requests::lock_request(request.into_inner(), &limits)?;
        if let Some(deadline) = deadline
            && has_default_policy
        {
            end_wait_before(deadline, &mut request);
        }
        self.identify(&connection, &caller, &mut request)?;
        let mut stream = CountedStream::for_lock(&connection, &self.telemetry, stream_limits)?;
        stream.require(&caller, Permission::Acquire, Some(&request.spec.key));
        let shard = self.service.shards().shard_of(&request.spec.key);
        let mode = request.spec.mode;
        let leaves_queue_at = request.options.leaves_queue_at;
        let probe: DetachProbe = Arc::new(move || connection.detach_cause());
        let events = self.service.lock(request, probe).await?;
        let holder = caller.as_holder();
        let mut responses = LockResponses::new(events, self.service.store_id(), (shard, mode), stream, holder);
        responses.quiet = QuietTimer::new(self.service.clock(), quiet_max);
        responses.leaves_queue_at = leaves_queue_at;
        Ok(responses)
    }

    /// Acquires a lock at once, or returns the reason why that is not possible.
    async fn acquire_now(&self, request: Request<v1::TryLockRequest>) -> Result<v1::TryLockResponse, ApiError> {
        let connection = connection_of(&request)?;
        let caller = caller_of(&request);
        let mut request = requests::try_lock_request(request.into_inner(), &self.service.limits())?;
        self.identify(&connection, &caller, &mut request)?;
        let spec = Arc::clone(&request.spec);
        let reply = self.service.try_lock(request).await?;
        if let TryReply::Refused(refused) = &reply {
            self.telemetry.count_refusal(spec.mode, refused);
            self.telemetry
                .count_refused_try(&spec.key, refused.reason, refused.cause.as_deref());
        }
        Ok(v1::TryLockResponse {
            store_id: self.service.store_id().to_vec(),
            result: Some(responses::try_result(reply, &caller)),
        })
    }

    /// Releases a lock, or cancels a waiting request.
    async fn release(&self, request: Request<v1::UnlockRequest>) -> Result<v1::UnlockResponse, ApiError> {
        let caller = caller_of(&request);
        let mut unlock = requests::unlock_request(request.into_inner(), &self.service.limits())?;
        calls::admit_unlock(&self.service, &caller, &unlock)?;
        unlock.owner = self.full_owner(&caller, &unlock.key, unlock.token, Arc::clone(&unlock.owner))?;
        let reply = self.service.unlock(unlock).await?;
        Ok(calls::unlock_result(&self.telemetry, &reply))
    }

    /// Renews several leases, with a result for each. Items with an invalid `ttl` do not reach the service.
    async fn renew_leases(&self, request: Request<v1::RenewRequest>) -> Result<v1::RenewResponse, ApiError> {
        let caller = caller_of(&request);

        let items = requests::renew_request(request.into_inner(), &self.service.limits())?;
        let mut renewals = Vec::new();
        for item in &items {
            match calls::admit_renewal(&self.service, &caller, item) {
                // A key of another partition is simply reported as not held. Failing the whole request would cost the
                // client its other locks.
                Err(error) if items.len() > 1 && error.reason() == ErrorReason::WrongPartition => {}
                admitted => admitted?,
            }
            if let ValidatedRenewal::Valid(renew) = item {
                let stated = Arc::clone(&renew.owner);
                let owner = self.full_owner(&caller, &renew.key, Some(renew.token), stated)?;
                renewals.push(Renew { owner, ..renew.clone() });
            }
        }
        let mut leases = self.service.renew_leases(renewals).await?.into_iter();
        let result = |item| match item {
            ValidatedRenewal::Valid(_) => self.renew_result(leases.next().flatten()),
            ValidatedRenewal::InvalidTtl => calls::invalid_ttl_result(&self.telemetry),
        };
        let results = items.into_iter().map(result).collect();
        Ok(v1::RenewResponse { results })
    }

    fn renew_result(&self, lease: Option<RenewedLease>) -> v1::RenewResult {
        let mut result = calls::renew_result(&self.telemetry, lease.as_ref().map(|lease| lease.left));
        if let Some(pending) = lease.and_then(|lease| lease.revoke) {
            let left = pending.deadline.since(self.service.clock().now());
            let request = responses::revoke_requested(left, &pending.revoke.by, &pending.revoke.message);
            result.revoke_requested = Some(Box::new(request));
        }
        result
    }

    async fn read_key(&self, request: Request<v1::GetLockRequest>) -> Result<v1::GetLockResponse, ApiError> {
        let limits = &self.service.limits();
        let caller = caller_of(&request);
        let request = request.into_inner();
        let waiters_limit = calls::admit_get(&self.service, &caller, &request, limits)?;
        let owner = calls::owner_of_get(&caller, &request, limits)?;
        let read = self.service.read_key(&request.key, waiters_limit, owner.as_deref());
        let view = read.await?;
        Ok(calls::get_result(&view, limits))
    }

    /// Explains why requests for a key wait. Only names keys that the client may inspect.
    async fn explain_key(&self, request: Request<v1::ExplainWaitRequest>) -> Result<v1::ExplainWaitResponse, ApiError> {
        let limits = self.service.limits();
        let caller = caller_of(&request);
        let key = requests::key(&request.get_ref().key, &limits)?;
        calls::check_key(&self.service, &caller, Permission::Inspect, &key)?;
        let is_visible = |key: &str| caller.check(Permission::Inspect, key).is_ok();
        let chain = self.service.explain(&key, is_visible).await?;
        Ok(responses::wait_chain(chain, limits.reply_bytes_max))
    }

    async fn read_history(&self, request: Request<v1::GetHistoryRequest>) -> Result<v1::GetHistoryResponse, ApiError> {
        let limits = self.service.limits();
        let caller = caller_of(&request);
        let request = request.into_inner();
        let prefix = requests::prefix(&request.prefix, &limits)?;
        let key = match request.key.as_str() {
            "" => None,
            key => Some(requests::key(key, &limits)?),
        };
        match &key {
            Some(key) => calls::check_key(&self.service, &caller, Permission::Inspect, key)?,
            None => calls::check_prefix(&self.service, &caller, &prefix)?,
        }
        let limit = requests::result_limit("limit", request.limit, limits.page_default, &limits)?;

        let scope = match key {
            Some(_) => scope::of_own_key(&self.service),
            None => scope::of_prefix(&self.service, &prefix),
        };
        let scope_bytes = scope
            .as_ref()
            .map_or(0, |scope| scope.encoded_len() + FIELD_OVERHEAD_BYTES);

        let filter = HistoryFilter {
            key,
            prefix,
            limit,
            only_failures: request.only_failures,
            only_runs: request.only_runs,
        };
        let history = self.service.full_history(&filter).await?;

        let bytes_max = limits
            .reply_bytes_max
            .saturating_sub(scope_bytes + FIELD_OVERHEAD_BYTES);
        let response = responses::full_history(history, bytes_max);
        Ok(v1::GetHistoryResponse { scope, ..response })
    }

    async fn read_token_status(
        &self,
        request: Request<v1::CheckTokenRequest>,
    ) -> Result<v1::CheckTokenResponse, ApiError> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        let key = requests::key(&request.key, &self.service.limits())?;
        calls::check_key(&self.service, &caller, Permission::Check, &key)?;
        let token = requests::token("fencing_token", request.fencing_token)?;
        let view = self.service.read_token(&key, token).await?;
        Ok(responses::checked_token(view))
    }

    fn empty_page(&self, prefix: &str) -> v1::ListLocksResponse {
        v1::ListLocksResponse {
            scope: scope::of_prefix(&self.service, prefix),
            ..v1::ListLocksResponse::default()
        }
    }

    /// Reads the keys with the most waiters: up to `limit`, or as many as fit in a response.
    async fn read_most_contended(
        &self,
        prefix: &str,
        limit: usize,
        waiters_limit: usize,
    ) -> Result<v1::ListLocksResponse, ApiError> {
        // Bound: total waiters in the response. Each key may therefore list fewer than requested.
        let waiters_limit = waiters_limit.min(WAITERS_PER_READ / limit.max(1));
        let reply_bytes_max = self.service.limits().reply_bytes_max;
        let mut bytes_left = reply_bytes_max.saturating_sub(REPLY_OVERHEAD_BYTES);

        let mut page = self.empty_page(prefix);
        let contended = self.service.longest_queues(prefix, limit).await?;
        for keys in contended.chunks(KEYS_PER_READ_MAX) {
            // Each read waits for the store, so run them concurrently.
            let reads = Vec::from_iter(keys.iter().map(|key| self.service.read_key(key, waiters_limit, None)));
            for view in try_join_all(reads).await? {
                let info = responses::lock_info(view, bytes_left);
                let bytes = info.encoded_len() + FIELD_OVERHEAD_BYTES;
                if bytes > bytes_left {
                    return Ok(page);
                }
                bytes_left -= bytes;
                page.locks.push(info);
            }
        }
        Ok(page)
    }

    /// Reads a page with as many keys as requested, or as fit into a reply.
    async fn read_page(&self, request: Request<v1::ListLocksRequest>) -> Result<v1::ListLocksResponse, ApiError> {
        let limits = &self.service.limits();
        let caller = caller_of(&request);
        let request = request.into_inner();
        let ListParameters {
            prefix,
            page_size,
            waiters_limit,
        } = calls::admit_list(&self.service, &caller, &request, limits)?;
        if request.most_contended {
            return self.read_most_contended(&prefix, page_size, waiters_limit).await;
        }

        let mut after = requests::page_token(&request.page_token, limits)?;
        let bytes_max = limits.reply_bytes_max.saturating_sub(REPLY_OVERHEAD_BYTES);
        let keys_per_read = (WAITERS_PER_READ / waiters_limit.max(1)).clamp(1, KEYS_PER_READ_MAX);
        let mut page = self.empty_page(&prefix);
        let mut bytes = 0;

        loop {
            // Read one extra key to find out whether there is a next page.
            let wanted = (page_size + 1 - page.locks.len()).min(keys_per_read);
            let views = self
                .service
                .list_keys(&prefix, after.as_deref(), wanted, waiters_limit)
                .await?;
            let is_last_read = views.len() < wanted;

            for view in views {
                let info = responses::lock_info(view, bytes_max);
                bytes += info.encoded_len() + FIELD_OVERHEAD_BYTES;
                if page.locks.len() == page_size || (bytes > bytes_max && !page.locks.is_empty()) {
                    page.next_page_token = after.as_deref().map(requests::to_page_token).unwrap_or_default();
                    return Ok(page);
                }
                after = Some(info.key.clone());
                page.locks.push(info);
            }

            if is_last_read {
                return Ok(page);
            }
        }
    }

    /// Handles `GetServerInfo`. Only clients on the server's host are told the admin socket's path.
    fn describe_server<T>(&self, request: &Request<T>) -> Result<v1::GetServerInfoResponse, ApiError> {
        let connection = connection_of(request)?;
        let admin_socket = match self.admin_socket.as_deref() {
            Some(path) if connection.is_local() || is_own_address(connection.address()) => Some(path),
            _ => None,
        };
        let caller = caller_of(request);
        let may_know_reasons = caller.check(Permission::Inspect, "").is_ok();
        let mut info = v1::GetServerInfoResponse {
            warnings: responses::warnings(self.service.warnings(), may_know_reasons),
            ..server_info(&self.service, admin_socket)
        };
        // `health` and `drain` on the server's host need no access token.
        let is_local_operator = admin_socket.is_some() && !is_from_proxy(request.metadata().as_ref());
        if may_know_reasons || caller.has_identity() || is_local_operator {
            list_servers(&self.service, &mut info);
        }
        Ok(info)
    }

    fn open_session(&self, request: Request<Streaming<v1::SessionRequest>>) -> Result<SessionResponses, ApiError> {
        let connection = connection_of(&request)?;
        let limits = self.service.limits();
        let stream = CountedStream::for_session(&connection, &self.telemetry, StreamLimits::new(&limits, &request))?;
        self.service.require_active()?;
        let probe: DetachProbe = Arc::new(move || connection.detach_cause());
        let service = self.service.clone();
        let telemetry = Arc::clone(&self.telemetry);
        let session = service.session(probe);
        let caller = caller_of(&request);
        Ok(SessionResponses::new(
            request.into_inner(),
            session,
            service,
            telemetry,
            stream,
            caller,
        ))
    }

    fn open_watch(&self, request: &Request<v1::WatchLocksRequest>) -> Result<WatchResponses, ApiError> {
        let limits = &self.service.limits();
        let prefix = requests::prefix(&request.get_ref().prefix, limits)?;
        let caller = caller_of(request);
        calls::check_prefix(&self.service, &caller, &prefix)?;
        let connection = connection_of(request)?;
        let mut stream = CountedStream::for_watch(&connection, &self.telemetry, StreamLimits::new(limits, request))?;
        stream.require(&caller, Permission::Inspect, Some(&prefix));
        let bytes_max = limits.reply_bytes_max.saturating_sub(REPLY_OVERHEAD_BYTES);
        let events = self.service.open_watch(Arc::clone(&prefix))?;
        let mut responses = WatchResponses::new(events, stream, bytes_max);
        responses.scope = Some(WatchedScope::new(self.service.clone(), prefix));
        if request.get_ref().keepalive {
            responses.quiet = QuietTimer::new(self.service.clock(), self.service.config().quiet_max());
        }
        Ok(responses)
    }
}

/// Returns the caller that the middleware attached to the request.
pub(in crate::grpc) fn caller_of<T>(request: &Request<T>) -> Caller {
    request.extensions().get().cloned().unwrap_or_default()
}

pub(in crate::grpc) fn connection_of<T>(request: &Request<T>) -> Result<Arc<Connection>, ApiError> {
    match request.extensions().get() {
        Some(RequestConnection(connection)) => Ok(Arc::clone(connection)),
        None => Err(ApiError::new(
            ErrorReason::Bug,
            "internal error: the request has no connection",
        )),
    }
}

#[tonic::async_trait]
impl LockService for LockApi {
    type LockStream = LockResponses;
    type WatchLocksStream = WatchResponses;
    type SessionStream = SessionResponses;

    async fn lock(&self, request: Request<v1::LockRequest>) -> Result<Response<LockResponses>, Status> {
        self.gate
            .pass(request.extensions(), request.get_ref().encoded_len())
            .await;
        self.respond(self.open_lock(request).await)
    }

    async fn try_lock(&self, request: Request<v1::TryLockRequest>) -> Result<Response<v1::TryLockResponse>, Status> {
        self.gate
            .pass(request.extensions(), request.get_ref().encoded_len())
            .await;
        self.respond(self.acquire_now(request).await)
    }

    async fn session(
        &self,
        request: Request<Streaming<v1::SessionRequest>>,
    ) -> Result<Response<SessionResponses>, Status> {
        self.gate.pass(request.extensions(), 0).await;
        match self.open_session(request) {
            // The connection is full, and clients only try another one after `UNAVAILABLE`.
            Err(error) if error.reason() == ErrorReason::Overloaded => {
                Err(with_code(&self.telemetry.error_status(error), Code::Unavailable))
            }
            opened => self.respond(opened),
        }
    }

    async fn unlock(&self, request: Request<v1::UnlockRequest>) -> Result<Response<v1::UnlockResponse>, Status> {
        self.gate
            .pass(request.extensions(), request.get_ref().encoded_len())
            .await;
        self.respond(self.release(request).await)
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<v1::RenewResponse>, Status> {
        self.gate
            .pass(request.extensions(), request.get_ref().encoded_len())
            .await;
        self.respond(self.renew_leases(request).await)
    }

    async fn get_lock(&self, request: Request<v1::GetLockRequest>) -> Result<Response<v1::GetLockResponse>, Status> {
        self.service.note_client();
        self.respond(self.read_key(request).await)
    }

    async fn check_token(
        &self,
        request: Request<v1::CheckTokenRequest>,
    ) -> Result<Response<v1::CheckTokenResponse>, Status> {
        self.service.note_client();
        self.respond(self.read_token_status(request).await)
    }

    async fn explain_wait(
        &self,
        request: Request<v1::ExplainWaitRequest>,
    ) -> Result<Response<v1::ExplainWaitResponse>, Status> {
        self.service.note_client();
        self.respond(self.explain_key(request).await)
    }

    async fn get_history(
        &self,
        request: Request<v1::GetHistoryRequest>,
    ) -> Result<Response<v1::GetHistoryResponse>, Status> {
        self.service.note_client();
        self.respond(self.read_history(request).await)
    }

    async fn list_locks(
        &self,
        request: Request<v1::ListLocksRequest>,
    ) -> Result<Response<v1::ListLocksResponse>, Status> {
        self.service.note_client();
        self.respond(self.read_page(request).await)
    }

    async fn watch_locks(&self, request: Request<v1::WatchLocksRequest>) -> Result<Response<WatchResponses>, Status> {
        self.service.note_client();
        self.respond(self.open_watch(&request))
    }

    async fn get_server_info(
        &self,
        request: Request<v1::GetServerInfoRequest>,
    ) -> Result<Response<v1::GetServerInfoResponse>, Status> {
        // Without this header, the call may be a health check, which neither waits nor counts as a client.
        if request.metadata().contains_key(SEEKS_ACTIVE_HEADER) {
            self.gate.pass(request.extensions(), 0).await;
        }
        self.respond(self.describe_server(&request))
    }
}

/// Makes a waiter leave the queue shortly before its call's deadline. A later grant might never reach the client, and
/// would then block the key for a lease (T11).
fn end_wait_before(deadline: CallDeadline, request: &mut LockRequest) {
    let CallDeadline { start, timeout } = deadline;
    let wait_max = timeout.saturating_sub(GRANT_DELIVERY).max(timeout / 2);
    match request.spec.wait_timeout {
        // This client expects `WAIT_TIMEOUT` instead of an expired deadline.
        Some(wait) if wait < timeout => Arc::make_mut(&mut request.spec).wait_timeout = Some(wait.min(wait_max)),
        _ => request.options.leaves_queue_at = Some(start.after(wait_max)),
    }
}
