//! `ControlService`: the checks that its RPCs share, and `Promote`, `Forget`, `EndPause` and `ForgetServer`. The RPCs
//! for freezes and pools are in the submodules.

mod freezes;
mod pools;

use prost::Message;
use serde_json::{Value, json};
use ticketlock_core::control::{Notice, Scope};
use ticketlock_proto::v1;
use ticketlock_proto::v1::control_service_server::ControlService;
use tonic::Request;

use super::audit::AuditedOperation;
use super::operator::{CallResult, OperatorApi};
use crate::access::Action;
use crate::grpc::convert::admin_requests::operator_text;
use crate::grpc::convert::responses::{self, jobs, list_bytes};
use crate::grpc::convert::{control_requests, requests};
use crate::grpc::locks::calls::{REPLY_OVERHEAD_BYTES, check_partition};
use crate::status::ApiError;

/// Bound: freezes or pools on a page.
const PAGE_MAX: usize = 100;
/// Bound: members per pool in a `ListPools` or `SetPool` response, waiters in the key state that `Promote` returns, and
/// entries per list in a `Freeze` or `Thaw` response.
const FEW_MAX: usize = 20;

/// What an operator wants to do and why, before it is validated.
struct StatedAction<'a> {
    action: Action,
    by: &'a str,
    reason: &'a str,
    needs_reason: bool,
}

impl OperatorApi {
    /// Checks that the caller may perform the action on `scope`, and that this server can carry it out. Returns the
    /// operator's validated name and reason.
    fn admit<T>(&self, request: &Request<T>, scope: &Scope, stated: StatedAction<'_>) -> Result<Notice, ApiError> {
        let service = &self.admin.service;
        let by = self.authorize_prefix(request, stated.action, &scope.prefix, stated.by)?;
        let limits = service.limits();
        let by = operator_text("by", &by, 0, &limits)?;
        let reason_bytes_min = usize::from(stated.needs_reason);
        let reason = operator_text("reason", stated.reason, reason_bytes_min, &limits)?;
        // It is enough if some keys of the scope belong to this partition.
        check_partition(service, &scope.prefix, |own, assignment, _| {
            assignment.owners(scope).any(|(_, owner)| owner.partition == own)
        })?;
        Ok(Notice::new(by, reason))
    }

    /// Validates a key, and returns the scope that only contains this key.
    fn key_scope(&self, key: &str) -> Result<Scope, ApiError> {
        let key = requests::key(key, &self.admin.service.limits())?;
        Ok(Scope::new(key, true))
    }

    /// Records the start of an action in the audit log.
    fn record<T>(
        &self,
        request: &Request<T>,
        name: &str,
        notice: &Notice,
        mut fields: Value,
    ) -> Result<AuditedOperation<'_>, ApiError> {
        if let Some(fields) = fields.as_object_mut() {
            fields.insert("by".into(), json!(*notice.by));
            fields.insert("reason".into(), json!(*notice.reason));
        }
        self.admin.audit_log.start(request, name, fields)
    }

    async fn promote_ticket(&self, request: &Request<v1::PromoteRequest>) -> Result<v1::PromoteResponse, ApiError> {
        let fields = request.get_ref();
        let scope = self.key_scope(&fields.key)?;
        let stated = StatedAction {
            action: Action::Promote,
            by: &fields.by,
            reason: &fields.reason,
            needs_reason: true,
        };
        let notice = self.admit(request, &scope, stated)?;
        let ticket = requests::ticket("ticket", fields.ticket)?;
        let mut described = json!({ "key": fields.key, "ticket": ticket.0 });
        if fields.skip_overtaken {
            self.authorize_prefix(request, Action::Cancel, &scope.prefix, &fields.by)?;
            described = json!({ "key": fields.key, "ticket": ticket.0, "skip_overtaken": true });
        }

        let operation = self.record(request, "Promote", &notice, described)?;
        let promoted = self
            .admin
            .service
            .promote(&scope.prefix, ticket, notice, fields.skip_overtaken);
        let promoted = operation.finish(promoted.await, |found| match found {
            Some(promoted) if fields.skip_overtaken => json!({ "found": true, "skipped": promoted.skipped_total }),
            found => json!({ "found": found.is_some() }),
        })?;
        let Some(promoted) = promoted else {
            return Ok(v1::PromoteResponse::default());
        };

        let mut overtaken = Vec::from_iter(promoted.overtaken.iter().map(responses::waiter));
        if !self.may_inspect(request, &scope.prefix) {
            for waiter in &mut overtaken {
                waiter.owner.clear();
                waiter.metadata.clear();
            }
        }

        // If these reads fail, the response is sent anyway, because the operator must learn of the promotion.
        let service = &self.admin.service;
        let freezes = service.freezes(std::slice::from_ref(&scope)).await.unwrap_or_default();
        let key_freeze = freezes.iter().find(|active| active.freeze.scope == scope);
        let state = service.read_key(&scope.prefix, FEW_MAX, None).await.ok();
        let state = state.filter(|_| self.may_inspect(request, &scope.prefix));
        Ok(v1::PromoteResponse {
            lock: state.map(|state| responses::key_state(&state, service.limits().reply_bytes_max / 2)),
            key_freeze: key_freeze.map(responses::freeze),
            promotion: Some(responses::promotion(&promoted.promotion)),
            is_held: promoted.is_held,
            overtaken,
            overtaken_total: promoted.overtaken_total as u64,
            skipped_total: promoted.skipped_total as u64,
        })
    }

    async fn forget_success(&self, request: &Request<v1::ForgetRequest>) -> Result<v1::ForgetResponse, ApiError> {
        let fields = request.get_ref();
        let scope = self.key_scope(&fields.key)?;
        let stated = StatedAction {
            action: Action::Forget,
            by: &fields.by,
            reason: &fields.reason,
            needs_reason: true,
        };
        let notice = self.admit(request, &scope, stated)?;
        let what = control_requests::forget(fields)?;
        let described = json!({ "key": fields.key, "once": fields.once, "lower_to": fields.lower_to });
        let operation = self.record(request, "Forget", &notice, described)?;
        let forgotten = self.admin.service.forget(&scope.prefix, &what, notice).await;
        let forgotten = operation.finish(forgotten, |forgotten| match &forgotten.corrected {
            Some(run) => json!({ "found": true, "owner": *run.spec.owner, "sequence": run.requested_job().sequence }),
            None => json!({ "found": false }),
        })?;
        Ok(v1::ForgetResponse {
            corrected: forgotten.corrected.as_deref().map(jobs::success),
            jobs: jobs::record(&forgotten.record),
        })
    }

    /// Handles `EndPause`. This effectively revokes the locks that the server has lost track of, which can be on any
    /// key, so it requires the `revoke` permission for all keys.
    async fn stop_pausing(&self, request: &Request<v1::EndPauseRequest>) -> Result<v1::EndPauseResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let by = self.authorize_prefix(request, Action::Revoke, "", &fields.by)?;
        let by = operator_text("by", &by, 0, &service.limits())?;
        let reason = operator_text("reason", &fields.reason, 1, &service.limits())?;

        let operation = self.record(request, "EndPause", &Notice::new(by, reason), json!({}))?;
        let left = operation.finish(service.end_pause().await, |left| match left {
            Some(left) => json!({ "ended": true, "pause_left_ms": left.as_millis() }),
            None => json!({ "ended": false }),
        })?;
        Ok(v1::EndPauseResponse {
            pause_left: left.map(responses::proto_duration),
        })
    }

    /// Handles `ForgetServer`. This silences an alert that concerns every key, so it needs the same permission as
    /// `EndPause`.
    async fn remove_server(
        &self,
        request: &Request<v1::ForgetServerRequest>,
    ) -> Result<v1::ForgetServerResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let by = self.authorize_prefix(request, Action::Revoke, "", &fields.by)?;
        let by = operator_text("by", &by, 0, &service.limits())?;
        let server = operator_text("server", &fields.server, 1, &service.limits())?;

        let details = json!({ "server": *server, "by": *by });
        let operation = self.admin.audit_log.start(request, "ForgetServer", details)?;
        let hosts = operation.finish(service.forget_server(&server).await, |hosts| json!({ "hosts": hosts }))?;
        Ok(v1::ForgetServerResponse { hosts })
    }

    /// Truncates `items` until they fit in a response, but keeps at least one.
    pub(super) fn shortened<T: Message>(&self, mut items: Vec<T>) -> Vec<T> {
        let reply_bytes_max = self.admin.service.limits().reply_bytes_max;
        let bytes_max = reply_bytes_max.saturating_sub(2 * REPLY_OVERHEAD_BYTES);
        while items.len() > 1 && list_bytes(&items) > bytes_max {
            items.truncate(items.len() / 2);
        }
        items
    }
}

#[tonic::async_trait]
impl ControlService for OperatorApi {
    async fn freeze(&self, request: Request<v1::FreezeRequest>) -> CallResult<v1::FreezeResponse> {
        self.admin.respond(self.start_freeze(&request).await)
    }

    async fn thaw(&self, request: Request<v1::ThawRequest>) -> CallResult<v1::ThawResponse> {
        self.admin.respond(self.end_freeze(&request).await)
    }

    async fn list_freezes(&self, request: Request<v1::ListFreezesRequest>) -> CallResult<v1::ListFreezesResponse> {
        self.admin.respond(self.read_freezes(&request).await)
    }

    async fn set_pool(&self, request: Request<v1::SetPoolRequest>) -> CallResult<v1::SetPoolResponse> {
        self.admin.respond(self.define_pool(&request).await)
    }

    async fn set_member(&self, request: Request<v1::SetMemberRequest>) -> CallResult<v1::SetMemberResponse> {
        self.admin.respond(self.change_member(&request).await)
    }

    async fn remove_pool(&self, request: Request<v1::RemovePoolRequest>) -> CallResult<v1::RemovePoolResponse> {
        self.admin.respond(self.delete_pool(&request).await)
    }

    async fn get_pool(&self, request: Request<v1::GetPoolRequest>) -> CallResult<v1::GetPoolResponse> {
        self.admin.respond(self.read_pool(&request).await)
    }

    async fn list_pools(&self, request: Request<v1::ListPoolsRequest>) -> CallResult<v1::ListPoolsResponse> {
        self.admin.respond(self.read_pools(&request).await)
    }

    async fn promote(&self, request: Request<v1::PromoteRequest>) -> CallResult<v1::PromoteResponse> {
        self.admin.respond(self.promote_ticket(&request).await)
    }

    async fn forget(&self, request: Request<v1::ForgetRequest>) -> CallResult<v1::ForgetResponse> {
        self.admin.respond(self.forget_success(&request).await)
    }

    async fn end_pause(&self, request: Request<v1::EndPauseRequest>) -> CallResult<v1::EndPauseResponse> {
        self.admin.respond(self.stop_pausing(&request).await)
    }

    async fn forget_server(&self, request: Request<v1::ForgetServerRequest>) -> CallResult<v1::ForgetServerResponse> {
        self.admin.respond(self.remove_server(&request).await)
    }
}
