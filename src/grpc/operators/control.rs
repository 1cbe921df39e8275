//! The `ControlService` of the API: freezes, pools and promotions.

use std::sync::Arc;

use futures_util::future::try_join_all;
use prost::Message;
use serde_json::{Value, json};
use ticketlock_core::control::{Notice, PoolChange, PoolRefusal, Scope};
use ticketlock_proto::v1;
use ticketlock_proto::v1::control_service_server::ControlService;
use tonic::Request;

use super::audit::AuditedOperation;
use super::operator::{CallResult, OperatorApi, manual_end};
use crate::access::{Action, Permission};
use crate::grpc::convert::admin_requests::operator_text;
use crate::grpc::convert::responses::{details, list_bytes};
use crate::grpc::convert::{control_requests, requests};
use crate::grpc::locks::api::caller_of;
use crate::grpc::locks::calls::{REPLY_OVERHEAD_BYTES, check_key, check_partition, check_prefix};
use crate::grpc::locks::scope;
use crate::service::control::ControlError;
use crate::status::{ApiError, ErrorReason, Failure};

/// Bound: freezes or pools on a page.
const PAGE_MAX: usize = 100;
/// Bound: members on the page of one pool.
const MEMBERS_PAGE_MAX: usize = 500;
/// Bound: members of each pool in a list, and freezes in the response to a thaw.
const FEW_MAX: usize = 20;

/// What an operator wants to do and why, before it is validated.
struct StatedAction<'a> {
    action: Action,
    by: &'a str,
    reason: &'a str,
    needs_reason: bool,
}

impl OperatorApi {
    /// Checks that the client may act on the scope on this server. Returns the validated name and reason of the operator.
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
        if !service.store().keeps_definitions() {
            let store = service.store().name();
            let text =
                format!("the {store} store cannot keep freezes, pools and promotions; use a server with another store");
            return Err(Failure::new(ErrorReason::Unimplemented, text).into());
        }
        Ok(Notice::new(by, reason))
    }

    /// Validates a key, and returns the scope that only contains this key.
    fn key_scope(&self, key: &str) -> Result<Scope, Failure> {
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
    ) -> Result<AuditedOperation<'_>, Failure> {
        if let Some(fields) = fields.as_object_mut() {
            fields.insert("by".into(), json!(*notice.by));
            fields.insert("reason".into(), json!(*notice.reason));
        }
        self.admin.audit_log.start(request, name, fields)
    }

    /// Returns the partition of this server, and the others that own keys of the scope.
    fn partitions_of(&self, scope: &Scope) -> Option<v1::PartitionScope> {
        if scope.is_exact {
            scope::of_own_key(&self.admin.service)
        } else {
            scope::of_prefix(&self.admin.service, &scope.prefix)
        }
    }

    async fn start_freeze(&self, request: &Request<v1::FreezeRequest>) -> Result<v1::FreezeResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let scope = control_requests::scope(fields.prefix.as_deref(), fields.is_exact, &service.limits())?;
        let stated = StatedAction {
            action: Action::Freeze,
            by: &fields.by,
            reason: &fields.reason,
            needs_reason: true,
        };
        let notice = self.admit(request, &scope, stated)?;
        let end = manual_end(fields.duration.as_ref())?;
        let described = json!({ "prefix": *scope.prefix, "is_exact": scope.is_exact, "until": end.to_string() });
        let operation = self.record(request, "Freeze", &notice, described)?;
        let frozen = service.freeze(&scope, notice, end.left).await;
        let frozen = operation.finish(frozen, |_| json!({ "frozen": true }))?;
        Ok(v1::FreezeResponse {
            freeze: Some(details::freeze(&frozen)),
            scope: self.partitions_of(&scope),
        })
    }

    async fn end_freeze(&self, request: &Request<v1::ThawRequest>) -> Result<v1::ThawResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let scope = control_requests::scope(fields.prefix.as_deref(), fields.is_exact, &service.limits())?;
        let stated = StatedAction {
            action: Action::Freeze,
            by: &fields.by,
            reason: &fields.reason,
            needs_reason: false,
        };
        let notice = self.admit(request, &scope, stated)?;
        let described = json!({ "prefix": *scope.prefix, "is_exact": scope.is_exact });
        let operation = self.record(request, "Thaw", &notice, described)?;
        let thawed = service.thaw(&scope).await;
        let thawed = operation.finish(thawed, |thawed| json!({ "found": thawed.is_found }))?;
        Ok(v1::ThawResponse {
            thawed: thawed.is_found,
            remaining: thawed.remaining.iter().take(FEW_MAX).map(details::freeze).collect(),
            scope: self.partitions_of(&scope),
        })
    }

    async fn read_freezes(
        &self,
        request: &Request<v1::ListFreezesRequest>,
    ) -> Result<v1::ListFreezesResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let prefix = requests::prefix(&fields.prefix, &service.limits())?;
        let scope = Scope::new(prefix, false);
        check_prefix(service, &caller_of(request), &scope.prefix)?;
        let all = service.freezes(&scope).await?;
        let page = all.iter().skip(fields.offset as usize).take(PAGE_MAX);
        Ok(v1::ListFreezesResponse {
            freezes: self.shortened(page.map(details::freeze).collect()),
            total: u32::try_from(all.len()).unwrap_or(u32::MAX),
            scope: self.partitions_of(&scope),
        })
    }

    async fn define_pool(&self, request: &Request<v1::SetPoolRequest>) -> Result<v1::SetPoolResponse, ApiError> {
        let fields = request.get_ref();
        let scope = self.key_scope(&fields.key)?;
        let stated = StatedAction {
            action: Action::Pool,
            by: &fields.by,
            reason: &fields.reason,
            needs_reason: false,
        };
        let notice = self.admit(request, &scope, stated)?;
        let change = control_requests::pool_change(fields, notice.clone())?;
        let described = json!({ "key": fields.key, "members": fields.members, "capacity": fields.capacity });
        let operation = self.record(request, "SetPool", &notice, described)?;
        let changed = self
            .admin
            .service
            .change_pool(&scope.prefix, change, |index, _| index < FEW_MAX);
        let pool = operation.finish(changed.await, |_| json!({ "set": true }))?;
        Ok(v1::SetPoolResponse {
            pool: pool.map(details::pool),
        })
    }

    async fn change_member(&self, request: &Request<v1::SetMemberRequest>) -> Result<v1::SetMemberResponse, ApiError> {
        let fields = request.get_ref();
        let scope = self.key_scope(&fields.key)?;
        let Some(is_out) = fields.is_out else {
            let problem = "missing; true takes the member out, and false puts it back";
            return Err(control_requests::invalid_pool("is_out", problem));
        };
        let stated = StatedAction {
            action: Action::Pool,
            by: &fields.by,
            reason: &fields.reason,
            needs_reason: is_out,
        };
        let notice = self.admit(request, &scope, stated)?;
        let name = control_requests::member_name("member", &fields.member)?;
        let described = json!({ "key": fields.key, "member": *name, "is_out": is_out });
        let operation = self.record(request, "SetMember", &notice, described)?;
        let change = if is_out {
            PoolChange::TakeOut(Arc::clone(&name), notice)
        } else {
            PoolChange::PutBack(Arc::clone(&name))
        };
        let changed = self
            .admin
            .service
            .change_pool(&scope.prefix, change, |_, member| member.name == name);
        let pool = operation.finish(if_found(changed.await), |found| json!({ "found": found.is_some() }))?;
        let member = pool.flatten().and_then(|mut pool| pool.members.pop());
        Ok(v1::SetMemberResponse {
            member: member.map(details::member),
        })
    }

    async fn delete_pool(&self, request: &Request<v1::RemovePoolRequest>) -> Result<v1::RemovePoolResponse, ApiError> {
        let fields = request.get_ref();
        let scope = self.key_scope(&fields.key)?;
        let stated = StatedAction {
            action: Action::Pool,
            by: &fields.by,
            reason: &fields.reason,
            needs_reason: false,
        };
        let notice = self.admit(request, &scope, stated)?;
        let operation = self.record(request, "RemovePool", &notice, json!({ "key": fields.key }))?;
        let changed = self
            .admin
            .service
            .change_pool(&scope.prefix, PoolChange::Remove, |_, _| false);
        let removed = operation.finish(if_found(changed.await), |found| json!({ "found": found.is_some() }))?;
        Ok(v1::RemovePoolResponse {
            removed: removed.is_some(),
        })
    }

    async fn read_pool(&self, request: &Request<v1::GetPoolRequest>) -> Result<v1::GetPoolResponse, ApiError> {
        let service = &self.admin.service;
        let key = requests::key(&request.get_ref().key, &service.limits())?;
        check_key(service, &caller_of(request), Permission::Inspect, &key)?;
        let first = request.get_ref().offset as usize;
        let page = first..first.saturating_add(MEMBERS_PAGE_MAX);
        let view = service.pool(&key, |index, _| page.contains(&index)).await?;
        let mut pool = view.map(details::pool);
        if let Some(pool) = &mut pool {
            pool.members = self.shortened(std::mem::take(&mut pool.members));
        }
        Ok(v1::GetPoolResponse { pool })
    }

    async fn read_pools(&self, request: &Request<v1::ListPoolsRequest>) -> Result<v1::ListPoolsResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let prefix = requests::prefix(&fields.prefix, &service.limits())?;
        check_prefix(service, &caller_of(request), &prefix)?;
        let keys = service.keys_with_pools(&prefix).await?;
        let page = keys.iter().skip(fields.offset as usize).take(PAGE_MAX);
        let reads = Vec::from_iter(page.map(|key| service.pool(key, |index, _| index < FEW_MAX)));
        let views = try_join_all(reads).await?;
        Ok(v1::ListPoolsResponse {
            pools: self.shortened(views.into_iter().flatten().map(details::pool).collect()),
            total: u32::try_from(keys.len()).unwrap_or(u32::MAX),
            scope: scope::of_prefix(service, &prefix),
        })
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
        let operation = self.record(
            request,
            "Promote",
            &notice,
            json!({ "key": fields.key, "ticket": ticket.0 }),
        )?;
        let promoted = self.admin.service.promote(&scope.prefix, ticket, notice).await;
        let promoted = operation.finish(promoted, |found| json!({ "found": found.is_some() }))?;
        let Some(promoted) = promoted else {
            return Ok(v1::PromoteResponse::default());
        };
        Ok(v1::PromoteResponse {
            promotion: Some(details::promotion(&promoted.promotion)),
            is_held: promoted.is_held,
        })
    }

    /// Returns the first items that fit into a reply, and at least one.
    pub(super) fn shortened<T: Message>(&self, mut items: Vec<T>) -> Vec<T> {
        let reply_bytes_max = self.admin.service.limits().reply_bytes_max;
        let bytes_max = reply_bytes_max.saturating_sub(2 * REPLY_OVERHEAD_BYTES);
        while items.len() > 1 && list_bytes(&items) > bytes_max {
            items.truncate(items.len() / 2);
        }
        items
    }
}

/// Returns `None` instead of the error for a pool or a member that does not exist, because the response reports that.
fn if_found<T>(result: Result<T, ControlError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(ControlError::Pool(PoolRefusal::NoPool | PoolRefusal::NoMember)) => Ok(None),
        result => Ok(Some(result?)),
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
}
