//! The calls that define, change and read pools.

use std::sync::Arc;

use futures_util::future::try_join_all;
use serde_json::json;
use ticketlock_core::control::{PoolChange, PoolRefusal};
use ticketlock_proto::v1;
use tonic::Request;

use super::{FEW_MAX, PAGE_MAX, StatedAction};
use crate::access::{Action, Permission};
use crate::grpc::convert::responses;
use crate::grpc::convert::{control_requests, requests};
use crate::grpc::locks::api::caller_of;
use crate::grpc::locks::calls::{check_key, select_keys};
use crate::grpc::locks::scope;
use crate::grpc::operators::operator::OperatorApi;
use crate::status::ApiError;

/// Bound: members per `GetPool` page.
const MEMBERS_PAGE_MAX: usize = 500;

impl OperatorApi {
    pub(super) async fn define_pool(
        &self,
        request: &Request<v1::SetPoolRequest>,
    ) -> Result<v1::SetPoolResponse, ApiError> {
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
            .change_pool(&scope.prefix, change, fields.expected_version, |index, _| {
                index < FEW_MAX
            });
        let pool = operation.finish(changed.await, |_| json!({ "set": true }))?;

        Ok(v1::SetPoolResponse {
            pool: pool.map(responses::pool),
        })
    }

    pub(super) async fn change_member(
        &self,
        request: &Request<v1::SetMemberRequest>,
    ) -> Result<v1::SetMemberResponse, ApiError> {
        let fields = request.get_ref();
        let scope = self.key_scope(&fields.key)?;
        let Some(is_out) = fields.is_out else {
            let problem = "missing; set it to true to take the member out of service, or to false to return it to \
                           service";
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
            .change_pool(&scope.prefix, change, fields.expected_version, |_, member| {
                member.name == name
            });
        let pool = operation.finish(if_found(changed.await), |found| json!({ "found": found.is_some() }))?;

        let member = pool.flatten().and_then(|mut pool| pool.members.pop());
        Ok(v1::SetMemberResponse {
            member: member.map(responses::member),
        })
    }

    pub(super) async fn delete_pool(
        &self,
        request: &Request<v1::RemovePoolRequest>,
    ) -> Result<v1::RemovePoolResponse, ApiError> {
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
        let changed =
            self.admin
                .service
                .change_pool(&scope.prefix, PoolChange::Remove, fields.expected_version, |_, _| false);
        let removed = operation.finish(if_found(changed.await), |found| json!({ "found": found.is_some() }))?;
        Ok(v1::RemovePoolResponse {
            removed: removed.is_some(),
        })
    }

    pub(super) async fn read_pool(
        &self,
        request: &Request<v1::GetPoolRequest>,
    ) -> Result<v1::GetPoolResponse, ApiError> {
        let service = &self.admin.service;
        let key = requests::key(&request.get_ref().key, &service.limits())?;
        check_key(service, &caller_of(request), Permission::Inspect, &key)?;
        let first = request.get_ref().offset as usize;
        let page = first..first.saturating_add(MEMBERS_PAGE_MAX);
        let view = service.pool(&key, |index, _| page.contains(&index)).await?;
        let mut pool = view.map(responses::pool);
        if let Some(pool) = &mut pool {
            pool.members = self.shortened(std::mem::take(&mut pool.members));
        }
        Ok(v1::GetPoolResponse { pool })
    }

    pub(super) async fn read_pools(
        &self,
        request: &Request<v1::ListPoolsRequest>,
    ) -> Result<v1::ListPoolsResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let prefix = requests::prefix(&fields.prefix, &service.limits())?;
        let selected = select_keys(service, &caller_of(request), &prefix, fields.only_permitted)?;
        let keys = service.keys_with_pools(&selected).await?;
        let page = keys.iter().skip(fields.offset as usize).take(PAGE_MAX);
        let reads = Vec::from_iter(page.map(|key| service.pool(key, |index, _| index < FEW_MAX)));
        let views = try_join_all(reads).await?;
        Ok(v1::ListPoolsResponse {
            pools: self.shortened(views.into_iter().flatten().map(responses::pool).collect()),
            total: u32::try_from(keys.len()).unwrap_or(u32::MAX),
            scope: scope::of_prefixes(service, &selected),
        })
    }
}

/// Maps the errors for a missing pool or member to `None`, because the response has a field for that case.
fn if_found<T>(result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(ApiError::Pool(PoolRefusal::NoPool | PoolRefusal::NoMember)) => Ok(None),
        result => Ok(Some(result?)),
    }
}
