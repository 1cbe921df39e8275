//! The `AdminService` of the API, for operators.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use serde_json::{Value, json};
use ticketlock_core::command::ForceReply;
use ticketlock_core::output::PendingRevoke;
use ticketlock_core::types::Token;
use ticketlock_input::without_secrets;
use ticketlock_proto::v1;
use ticketlock_proto::v1::admin_service_server::AdminService;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use super::audit::{AuditLog, AuditedOperation};
use crate::access::Access;
use crate::grpc::convert::admin_requests::{self, OperatorRequest};
use crate::grpc::convert::requests::revoke_within;
use crate::grpc::convert::responses;
use crate::grpc::locks::calls::check_own_key;
use crate::service::{Clock, Service};
use crate::status::{ApiError, ErrorReason};
use crate::store::journal::backup_with_pause;
use crate::store::{StoreError, Successor};
use crate::sync::Mutex;
use crate::telemetry::Telemetry;

/// The maximum size of one message of a backup.
const PART_BYTES_MAX: usize = 64 * 1024;
/// A backup is aborted if its client reads nothing for this long.
const BACKUP_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Implements the calls of `AdminService`.
pub struct AdminApi {
    pub(super) service: Service,
    pub(super) telemetry: Arc<Telemetry>,
    pub(in crate::grpc) audit_log: Arc<AuditLog>,
    pub(super) access: Option<Arc<Access>>,
    /// Has a single permit, for the backup in progress.
    backups: Arc<Semaphore>,
}

impl AdminApi {
    /// Creates the API of a service.
    #[must_use]
    pub fn new(service: Service, telemetry: Arc<Telemetry>, audit_log: AuditLog, access: Option<Arc<Access>>) -> Self {
        let audit_log = Arc::new(audit_log);
        let own_service = service.clone();
        let own_log = Arc::clone(&audit_log);
        service.enforce_revokes(move |due| revoke_now(own_service.clone(), Arc::clone(&own_log), due));
        Self {
            service,
            telemetry,
            audit_log,
            access,
            backups: Arc::new(Semaphore::new(1)),
        }
    }

    pub(super) async fn revoke_lock(
        &self,
        request: &Request<v1::ForceUnlockRequest>,
    ) -> Result<v1::ForceUnlockResponse, ApiError> {
        let limits = self.service.limits();
        let force = admin_requests::force_request(request.get_ref(), &limits)?;
        check_own_key(&self.service, &force.key)?;
        let within = revoke_within(request.get_ref().within.as_ref(), &limits)?;
        let operation = self
            .audit_log
            .start(request, "ForceUnlock", force_details(&force, within))?;
        force_unlock(&self.service, &force, within, operation).await
    }

    pub(super) async fn remove_ticket(
        &self,
        request: &Request<v1::CancelTicketRequest>,
    ) -> Result<v1::CancelTicketResponse, ApiError> {
        let OperatorRequest {
            key,
            target: ticket,
            by,
            reason,
        } = admin_requests::cancel_request(request.get_ref(), &self.service.limits())?;
        check_own_key(&self.service, &key)?;
        let details = json!({ "key": *key, "ticket": ticket.0, "by": *by, "reason": *reason });
        let operation = self.audit_log.start(request, "CancelTicket", details)?;
        let owner = self.service.remove_ticket(key, ticket, by, reason).await;
        let owner = operation.finish(owner, |owner| json!({ "owner": owner.as_deref() }))?;
        Ok(v1::CancelTicketResponse {
            cancelled: owner.is_some(),
            owner: owner.map(|owner| owner.to_string()).unwrap_or_default(),
        })
    }

    /// Copies the store into memory, and returns the stream that sends this copy. Waits while another backup is in
    /// progress.
    async fn start_backup(&self, request: &Request<v1::BackupRequest>) -> Result<BackupParts, ApiError> {
        if !self.service.store().info().is_persistent {
            let text = format!(
                "the {} store does not support backups",
                self.service.store().info().name
            );
            return Err(ApiError::new(ErrorReason::Unimplemented, text));
        }
        self.service.require_active()?;
        let operation = self.audit_log.start(request, "Backup", json!({}))?;
        let failed = |error: String| ApiError::new(ErrorReason::StoreUnavailable, error);
        let permit = Arc::clone(&self.backups).acquire_owned().await;
        let permit = permit.map_err(|error| failed(error.to_string()))?;
        // Order: a pause that ends during the backup must still be recorded.
        let pause = self.service.paused_for();
        let backup = self.service.store().backup().await;
        let mut backup = backup.map_err(|error: StoreError| failed(error.to_string()));
        if let (Ok(bytes), Some(left)) = (&backup, pause) {
            backup = backup_with_pause(bytes, left).map_err(|error| failed(error.to_string()));
        }
        let bytes = operation.finish(backup, |bytes| json!({ "bytes": bytes.len() }))?;
        let copy = Arc::new(Mutex::new(Some(StoreCopy {
            bytes,
            sent: 0,
            _permit: permit,
        })));
        tokio::spawn(end_if_unread(Arc::downgrade(&copy), self.service.clock()));
        Ok(BackupParts { copy })
    }

    async fn stop_server(&self, request: &Request<v1::DrainRequest>) -> Result<v1::DrainResponse, ApiError> {
        let (reason, by) = admin_requests::drain_request(request.get_ref(), &self.service.limits())?;
        let operation = self
            .audit_log
            .start(request, "Drain", json!({ "by": *by, "reason": *reason }))?;
        let (takeover, successor) = match self.service.drain_to_successor().await {
            Successor::Unknown => (v1::TakeoverState::Unspecified, String::new()),
            Successor::Missing => (v1::TakeoverState::NotStarted, String::new()),
            Successor::Loading(address) => (v1::TakeoverState::Started, address),
            Successor::Active(address) => (v1::TakeoverState::Completed, address),
        };
        let response = v1::DrainResponse {
            takeover: takeover.into(),
            successor: without_secrets(&successor),
            kept: self.service.store().info().is_persistent,
            pid: std::process::id(),
            pid_space: crate::system::process::pid_space().unwrap_or_default(),
        };
        operation.finish(Ok::<_, ApiError>(response), |response| json!({ "kept": response.kept }))
    }

    /// Converts a result into a response or a status, and counts failures.
    pub(super) fn respond<T>(&self, result: Result<T, ApiError>) -> Result<Response<T>, Status> {
        result
            .map(Response::new)
            .map_err(|error| self.telemetry.error_status(error))
    }
}

/// Describes a `ForceUnlock` request for the audit log.
fn force_details(force: &OperatorRequest<Token>, within: Duration) -> Value {
    let within = within.as_secs_f64();
    json!({ "key": *force.key, "token": force.target.0, "by": *force.by, "reason": *force.reason, "within_seconds": within })
}

/// Revokes a lock at once, or asks its holder to release it if `within` is not zero. Records the result in the audit
/// log.
async fn force_unlock(
    service: &Service,
    force: &OperatorRequest<Token>,
    within: Duration,
    operation: AuditedOperation<'_>,
) -> Result<v1::ForceUnlockResponse, ApiError> {
    let key = Arc::clone(&force.key);
    let by = Arc::clone(&force.by);
    let reason = Arc::clone(&force.reason);
    let reply = if within.is_zero() {
        service.revoke_hold(key, force.target, by, reason).await
    } else {
        service.request_revoke(&key, force.target, by, reason, within).await
    };
    finish_force(operation, reply)
}

fn finish_force(
    operation: AuditedOperation<'_>,
    reply: Result<ForceReply, ApiError>,
) -> Result<v1::ForceUnlockResponse, ApiError> {
    let result = reply.map(|reply| responses::force_response(&reply));
    operation.finish(result, |response| json!(response.result().as_str_name()))
}

/// Revokes a lock that its holder did not release by the revoke deadline. Returns false if it must be retried.
async fn revoke_now(service: Service, audit_log: Arc<AuditLog>, due: PendingRevoke) -> bool {
    let force = OperatorRequest {
        key: Arc::clone(&due.key),
        target: due.revoke.token,
        by: Arc::clone(&due.revoke.by),
        reason: Arc::clone(&due.revoke.message),
    };
    let details = force_details(&force, Duration::ZERO);
    let result = match audit_log.start_for("server", "ForceUnlock", details) {
        Ok(operation) => finish_force(operation, service.end_revoked_hold(&due).await),
        Err(failure) => Err(failure),
    };
    if let Err(error) = &result {
        tracing::error!(
            key = &*force.key,
            error = error.to_string(),
            "failed to revoke a lock whose holder had been asked to release it; retrying"
        );
    }
    result.is_ok()
}

/// The messages of a backup.
pub struct BackupParts {
    /// `None` once the backup has timed out because the client stopped reading.
    copy: Arc<Mutex<Option<StoreCopy>>>,
}

struct StoreCopy {
    bytes: Vec<u8>,
    /// The number of parts that were sent.
    sent: usize,
    /// Bound: one copy at a time, because it can be large.
    _permit: OwnedSemaphorePermit,
}

/// Frees the backup's in-memory copy once no part has been sent for `BACKUP_READ_TIMEOUT`.
async fn end_if_unread(copy: Weak<Mutex<Option<StoreCopy>>>, clock: Clock) {
    let mut sent = 0;
    loop {
        clock.sleep(BACKUP_READ_TIMEOUT).await;
        let Some(copy) = copy.upgrade() else { return };
        let mut copy = copy.lock();
        match &*copy {
            Some(current) if current.sent > sent => sent = current.sent,
            _ => {
                *copy = None;
                return;
            }
        }
    }
}

impl Stream for BackupParts {
    type Item = Result<v1::BackupResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut copy = self.copy.lock();
        let Some(copy) = copy.as_mut() else {
            let text = format!(
                "the backup timed out because the client read no data for {} s",
                BACKUP_READ_TIMEOUT.as_secs()
            );
            return Poll::Ready(Some(Err(ApiError::new(ErrorReason::DeadlineExceeded, text).into())));
        };
        let part = copy.bytes.chunks(PART_BYTES_MAX).nth(copy.sent).map(<[u8]>::to_vec);
        copy.sent += 1;
        Poll::Ready(part.map(|data| Ok(v1::BackupResponse { data })))
    }
}

#[tonic::async_trait]
impl AdminService for AdminApi {
    type BackupStream = BackupParts;

    async fn backup(&self, request: Request<v1::BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        self.respond(self.start_backup(&request).await)
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> Result<Response<v1::DrainResponse>, Status> {
        self.respond(self.stop_server(&request).await)
    }

    async fn get_access(&self, _: Request<v1::GetAccessRequest>) -> Result<Response<v1::GetAccessResponse>, Status> {
        self.respond(self.read_access().await)
    }

    async fn change_access(
        &self,
        request: Request<v1::ChangeAccessRequest>,
    ) -> Result<Response<v1::ChangeAccessResponse>, Status> {
        self.respond(self.store_access(&request).await)
    }

    async fn force_unlock(
        &self,
        request: Request<v1::ForceUnlockRequest>,
    ) -> Result<Response<v1::ForceUnlockResponse>, Status> {
        self.respond(self.revoke_lock(&request).await)
    }

    async fn cancel_ticket(
        &self,
        request: Request<v1::CancelTicketRequest>,
    ) -> Result<Response<v1::CancelTicketResponse>, Status> {
        self.respond(self.remove_ticket(&request).await)
    }
}
