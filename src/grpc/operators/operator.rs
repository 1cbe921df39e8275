//! The `OperatorService` of the API: checks who may act, and records each action in the audit log.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use ticketlock_core::types::{Mode, TicketId};
use ticketlock_proto::v1;
use ticketlock_proto::v1::operator_service_server::OperatorService;
use tonic::{Request, Response, Status};

use super::admin::AdminApi;
use super::overview::ReportSources;
use crate::access::{Action, Permission};
use crate::grpc::convert::admin_requests::operator_text;
use crate::grpc::convert::{control_requests, requests, responses};
use crate::grpc::locks::api::caller_of;
use crate::grpc::locks::calls::check_own_key;
use crate::http_api::FromHttpApi;
use crate::service::manual::{ChangedHold, HoldChange};
use crate::status::ApiError;
use crate::system::clock::ManualEnd;

/// Implements `OperatorService` here, `ControlService` in `control`, and `ConsoleService` in `console`.
#[derive(Clone)]
pub(in crate::grpc) struct OperatorApi {
    pub admin: Arc<AdminApi>,
    /// True if this listener also serves `AdminService`. Its gRPC clients then skip the permission checks for operator
    /// actions.
    pub is_for_admins: bool,
    /// The address for metrics and health checks.
    pub monitoring: Option<SocketAddr>,
}

/// The validated fields that all requests for manual holds have.
struct ManualRequest {
    key: Arc<str>,
    by: Arc<str>,
    reason: Arc<str>,
}

impl OperatorApi {
    /// Checks that the caller may perform `action` on the key. Returns the operator name to record: `stated`, prefixed
    /// with the access token's identity unless the caller is an admin.
    fn authorize<T>(&self, request: &Request<T>, action: Action, key: &str, stated: &str) -> Result<String, ApiError> {
        let key = requests::key(key, &self.admin.service.limits())?;
        self.authorize_prefix(request, action, &key, stated)
    }

    /// Like [`authorize`](Self::authorize), for all keys under an already validated prefix.
    pub(super) fn authorize_prefix<T>(
        &self,
        request: &Request<T>,
        action: Action,
        prefix: &str,
        stated: &str,
    ) -> Result<String, ApiError> {
        if self.is_from_admin(request) {
            return Ok(stated.to_owned());
        }
        let caller = caller_of(request);
        let identity = caller.check_action(action, prefix)?;
        Ok(match stated {
            "" => identity.to_owned(),
            stated => format!("{identity}/{stated}"),
        })
    }

    fn is_from_admin<T>(&self, request: &Request<T>) -> bool {
        self.is_for_admins && request.extensions().get::<FromHttpApi>().is_none()
    }

    pub(super) fn may_inspect<T>(&self, request: &Request<T>, key: &str) -> bool {
        self.is_from_admin(request) || caller_of(request).check(Permission::Inspect, key).is_ok()
    }

    /// Checks that the caller may place a manual hold on the key on this server, and validates `by` and `reason`.
    fn manual_request<T>(
        &self,
        request: &Request<T>,
        key: &str,
        by: &str,
        reason: &str,
    ) -> Result<ManualRequest, ApiError> {
        let by = self.authorize(request, Action::Hold, key, by)?;
        let limits = self.admin.service.limits();
        check_own_key(&self.admin.service, key)?;
        Ok(ManualRequest {
            key: key.into(),
            by: operator_text("by", &by, 0, &limits)?,
            reason: operator_text("reason", reason, 1, &limits)?,
        })
    }

    async fn revoke(&self, mut request: Request<v1::ForceUnlockRequest>) -> Result<v1::ForceUnlockResponse, ApiError> {
        let fields = request.get_ref();
        request.get_mut().by = self.authorize(&request, Action::Revoke, &fields.key, &fields.by)?;
        self.admin.revoke_lock(&request).await
    }

    async fn cancel(
        &self,
        mut request: Request<v1::CancelTicketRequest>,
    ) -> Result<v1::CancelTicketResponse, ApiError> {
        let fields = request.get_ref();
        request.get_mut().by = self.authorize(&request, Action::Cancel, &fields.key, &fields.by)?;
        self.admin.remove_ticket(&request).await
    }

    /// Requests a manual hold. The response says whether it was granted or is still queued.
    async fn take_by_hand(&self, request: &Request<v1::HoldRequest>) -> Result<v1::HoldResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let ManualRequest { key, by, reason } =
            self.manual_request(request, &fields.key, &fields.by, &fields.reason)?;
        let end = manual_end("duration", fields.duration.as_ref())?;
        let mode = control_requests::manual_mode(fields.permits, &service.limits())?;

        let until = end.to_string();
        let details = json!({ "key": *key, "permits": fields.permits, "by": *by, "reason": *reason, "until": until });
        let operation = self.admin.audit_log.start(request, "Hold", details)?;
        let ticket = service.hold(Arc::clone(&key), mode, &by, &reason, end).await;
        let ticket = ticket.map_err(|error| control_requests::manual_error(error, fields.permits));
        let ticket = operation.finish(ticket, |ticket| json!({ "ticket": ticket.0 }))?;

        // If this read fails, the response is sent anyway, because the operator must learn that the request exists.
        let view = service.read_key(&key, 0, None).await;
        Ok(v1::HoldResponse {
            ticket: ticket.0,
            has_pool: view.as_ref().is_ok_and(|view| view.has_pool),
            is_held: view.is_ok_and(|view| view.holders.iter().any(|holder| holder.ticket == ticket)),
            until: Some(responses::timestamp(end.unix_seconds)),
        })
    }

    async fn extend(&self, request: &Request<v1::ExtendHoldRequest>) -> Result<v1::ExtendHoldResponse, ApiError> {
        let fields = request.get_ref();
        let manual = self.manual_request(request, &fields.key, &fields.by, &fields.reason)?;
        let end = manual_end("duration", fields.duration.as_ref())?;
        let changed = self.change(request, manual, fields.ticket, Some(end)).await?;
        Ok(v1::ExtendHoldResponse {
            until: changed.is_some().then(|| responses::timestamp(end.unix_seconds)),
            foreign: changed.as_ref().and_then(foreign_hold),
        })
    }

    async fn release(&self, request: &Request<v1::ReleaseHoldRequest>) -> Result<v1::ReleaseHoldResponse, ApiError> {
        let fields = request.get_ref();
        let manual = self.manual_request(request, &fields.key, &fields.by, &fields.reason)?;
        let changed = self.change(request, manual, fields.ticket, None).await?;
        Ok(v1::ReleaseHoldResponse {
            released: changed.is_some(),
            foreign: changed.as_ref().and_then(foreign_hold),
        })
    }

    /// Changes when a manual hold ends, or releases it if `end` is `None`. `ticket` is 0 if the request does not
    /// specify one. Returns `None` if there is no such hold.
    async fn change<T: Sync>(
        &self,
        request: &Request<T>,
        ManualRequest { key, by, reason }: ManualRequest,
        ticket: u64,
        end: Option<ManualEnd>,
    ) -> Result<Option<ChangedHold>, ApiError> {
        let until = end.map(|end| end.to_string());
        let details = json!({ "key": *key, "ticket": ticket, "by": *by, "reason": *reason, "until": until });
        let name = if end.is_some() { "ExtendHold" } else { "ReleaseHold" };
        let operation = self.admin.audit_log.start(request, name, details)?;

        let change = HoldChange {
            by: &by,
            ticket: (ticket != 0).then_some(TicketId(ticket)),
            reason: &reason,
            end,
        };
        let changed = self.admin.service.change_hold(&key, change).await;
        operation.finish(changed, |changed| match changed {
            Some(hold) => json!({ "found": true, "ticket": hold.ticket.0, "taken_by": hold.by }),
            None => json!({ "found": false }),
        })
    }

    pub(super) fn sources<T>(&self, request: &Request<T>) -> ReportSources<'_> {
        ReportSources {
            service: &self.admin.service,
            telemetry: &self.admin.telemetry,
            caller: caller_of(request),
        }
    }
}

/// Validates the duration of a manual hold or a freeze, and returns when it ends if it begins now.
pub(super) fn manual_end(field: &'static str, duration: Option<&prost_types::Duration>) -> Result<ManualEnd, ApiError> {
    let range = Duration::from_secs(1)..=Duration::from_secs(30 * 24 * 60 * 60);
    requests::required_duration(field, duration, &range).map(ManualEnd::after)
}

pub(super) type CallResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl OperatorService for OperatorApi {
    async fn get_overview(&self, request: Request<v1::GetOverviewRequest>) -> CallResult<v1::GetOverviewResponse> {
        self.admin
            .respond(self.sources(&request).overview(request.get_ref()).await)
    }

    async fn get_key_report(&self, request: Request<v1::GetKeyReportRequest>) -> CallResult<v1::GetKeyReportResponse> {
        self.admin
            .respond(self.sources(&request).key_report(&request.get_ref().key).await)
    }

    async fn force_unlock(&self, request: Request<v1::ForceUnlockRequest>) -> CallResult<v1::ForceUnlockResponse> {
        self.admin.respond(self.revoke(request).await)
    }

    async fn cancel_ticket(&self, request: Request<v1::CancelTicketRequest>) -> CallResult<v1::CancelTicketResponse> {
        self.admin.respond(self.cancel(request).await)
    }

    async fn hold(&self, request: Request<v1::HoldRequest>) -> CallResult<v1::HoldResponse> {
        self.admin.respond(self.take_by_hand(&request).await)
    }

    async fn extend_hold(&self, request: Request<v1::ExtendHoldRequest>) -> CallResult<v1::ExtendHoldResponse> {
        self.admin.respond(self.extend(&request).await)
    }

    async fn release_hold(&self, request: Request<v1::ReleaseHoldRequest>) -> CallResult<v1::ReleaseHoldResponse> {
        self.admin.respond(self.release(&request).await)
    }
}

/// Describes the changed hold if it belongs to another operator.
fn foreign_hold(hold: &ChangedHold) -> Option<v1::ForeignHold> {
    let permits = match hold.mode {
        Mode::Permits { permits, .. } => permits,
        _ => 0,
    };
    (!hold.is_own).then(|| v1::ForeignHold {
        ticket: hold.ticket.0,
        until: Some(responses::timestamp(hold.end.unix_seconds)),
        time_left: responses::duration_field(hold.end.left),
        permits,
    })
}
