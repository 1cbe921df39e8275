//! The calls that start, end and list freezes.

use std::sync::Arc;

use serde_json::{Value, json};
use ticketlock_core::control::{Freeze, Scope};
use ticketlock_proto::v1;
use tonic::Request;

use super::{FEW_MAX, PAGE_MAX, StatedAction};
use crate::access::Action;
use crate::grpc::convert::responses;
use crate::grpc::convert::{control_requests, requests};
use crate::grpc::locks::api::caller_of;
use crate::grpc::locks::calls::select_keys;
use crate::grpc::locks::scope;
use crate::grpc::operators::operator::{OperatorApi, manual_end};
use crate::service::control::{FreezeChoice, FrozenKeys, IfLonger};
use crate::status::{ApiError, ErrorReason};
use crate::system::clock::{ManualEnd, rfc3339};

impl OperatorApi {
    pub(super) async fn start_freeze(
        &self,
        request: &Request<v1::FreezeRequest>,
    ) -> Result<v1::FreezeResponse, ApiError> {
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
        let end = requested_end(fields)?;
        let if_longer = if_longer(fields)?;
        if fields.no_replace {
            // Ignoring the field would let a script continue that relies on it to detect another operator's freeze.
            let problem = "no longer supported, because a freeze never replaces another operator's; remove it \
                           (--no-replace), and use ListFreezes (`ticketlock freezes`) to check for other freezes";
            return Err(ApiError::field(ErrorReason::InvalidFreeze, "no_replace", problem));
        }

        let described = json!({ "prefix": *scope.prefix, "is_exact": scope.is_exact, "until": end.to_string() });
        let operation = self.record(request, "Freeze", &notice, described)?;
        let frozen = service.freeze(&scope, notice, end.left, if_longer).await;
        let frozen = operation.finish(frozen, |frozen| match &frozen.replaced {
            Some(replaced) => json!({ "frozen": true, "replaced": describe_freeze(&replaced.freeze) }),
            None if frozen.is_kept => json!({ "frozen": true, "kept": describe_freeze(&frozen.active.freeze) }),
            None => json!({ "frozen": true }),
        })?;

        if fields.shorten {
            frozen.check_not_outlasted()?;
        }

        // If this read fails, the response is sent anyway, because the operator must learn that the freeze applies.
        let keys = service.frozen_keys(&scope).await.ok();
        Ok(v1::FreezeResponse {
            freeze: Some(responses::freeze(&frozen.active)),
            is_kept: frozen.is_kept,
            scope: self.partitions_of(&scope),
            replaced: frozen.replaced.as_ref().map(responses::freeze),
            others: frozen.others.iter().take(FEW_MAX).map(responses::freeze).collect(),
            covered: keys.map(|keys| self.covered_keys(request, &scope, &keys)),
        })
    }

    /// Describes the keys that a new freeze covers. Only keys that the caller may inspect are named.
    fn covered_keys<T>(&self, request: &Request<T>, scope: &Scope, keys: &FrozenKeys) -> v1::FrozenKeys {
        let mut covered = v1::FrozenKeys {
            keys_total: keys.known.len() as u64,
            is_total_exact: !keys.is_partial,
            ..v1::FrozenKeys::default()
        };

        let is_visible = |key: &str| self.may_inspect(request, key);
        let names = |keys: &mut dyn Iterator<Item = &Arc<str>>| {
            let visible = keys.filter(|key| is_visible(key));
            Vec::from_iter(visible.take(FEW_MAX).map(ToString::to_string))
        };
        covered.longer_keys = names(&mut keys.known.iter().filter(|key| continues_word(&scope.prefix, key)));
        covered.held_keys = names(&mut keys.held.iter());
        covered.promoted_keys = names(&mut keys.promoted.iter());

        for prefix in self.admin.service.config().permanent_prefixes.current().iter() {
            if scope.overlaps(&Scope::new(prefix.as_str(), false)) && covered.permanent_prefixes.len() < FEW_MAX {
                covered.permanent_prefixes.push(prefix.clone());
            }
        }

        let visible_waits = keys.nested_waits.iter().filter(|wait| is_visible(&wait.key));
        for wait in visible_waits.take(FEW_MAX) {
            let held_key = if is_visible(&wait.held_key) {
                &*wait.held_key
            } else {
                ""
            };
            covered.nested_waits.push(v1::NestedWait {
                key: wait.key.to_string(),
                ticket: wait.ticket.0,
                owner: wait.owner.to_string(),
                held_key: held_key.to_owned(),
            });
        }
        covered
    }

    pub(super) async fn end_freeze(&self, request: &Request<v1::ThawRequest>) -> Result<v1::ThawResponse, ApiError> {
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
        let choice = match &fields.id {
            Some(id) => FreezeChoice::Id(control_requests::freeze_id(id)?),
            None => FreezeChoice::OnlyOf(&notice.by),
        };

        let described = json!({ "prefix": *scope.prefix, "is_exact": scope.is_exact, "id": fields.id });
        let operation = self.record(request, "Thaw", &notice, described)?;
        let thawed = service.thaw(&scope, choice).await;
        let thawed = operation.finish(thawed, |thawed| match thawed.ended.first() {
            Some(ended) => json!({ "found": true, "ended": describe_freeze(&ended.freeze) }),
            None => json!({ "found": false }),
        })?;

        let is_found = !thawed.ended.is_empty();
        let mut queues = Vec::new();
        for state in &thawed.queues {
            if is_found && self.may_inspect(request, &state.key) {
                let bytes_max = service.limits().reply_bytes_max / 2 / thawed.queues.len();
                queues.push(responses::key_state(state, bytes_max));
            }
        }
        Ok(v1::ThawResponse {
            thawed: is_found,
            ended: thawed.ended.iter().take(FEW_MAX).map(responses::freeze).collect(),
            remaining: thawed.remaining.iter().take(FEW_MAX).map(responses::freeze).collect(),
            scope: self.partitions_of(&scope),
            waiters_total: thawed.waiters,
            keys_total: thawed.keys,
            queues,
        })
    }

    pub(super) async fn read_freezes(
        &self,
        request: &Request<v1::ListFreezesRequest>,
    ) -> Result<v1::ListFreezesResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let prefix = requests::prefix(&fields.prefix, &service.limits())?;
        let selected = select_keys(service, &caller_of(request), &prefix, fields.only_permitted)?;
        let all = service.freezes(&selected.scopes()).await?;
        let page = all.iter().skip(fields.offset as usize).take(PAGE_MAX);
        Ok(v1::ListFreezesResponse {
            freezes: self.shortened(page.map(responses::freeze).collect()),
            total: u32::try_from(all.len()).unwrap_or(u32::MAX),
            scope: scope::of_prefixes(service, &selected),
        })
    }

    /// Returns the partition of this server, and the others that own keys of the scope.
    fn partitions_of(&self, scope: &Scope) -> Option<v1::PartitionScope> {
        if scope.is_exact {
            scope::of_own_key(&self.admin.service)
        } else {
            scope::of_prefix(&self.admin.service, &scope.prefix)
        }
    }
}

fn requested_end(request: &v1::FreezeRequest) -> Result<ManualEnd, ApiError> {
    match (&request.duration, &request.at_least) {
        (Some(_), Some(_)) => {
            let problem = "cannot be combined with duration; remove one of them";
            Err(ApiError::field(ErrorReason::InvalidTtl, "at_least", problem))
        }
        (None, Some(at_least)) => manual_end("at_least", Some(at_least)),
        (duration, None) => manual_end("duration", duration.as_ref()),
    }
}

fn if_longer(request: &v1::FreezeRequest) -> Result<IfLonger, ApiError> {
    match (request.at_least.is_some(), request.shorten) {
        (true, true) => {
            let problem = "cannot be combined with shorten; use duration instead, or remove shorten";
            Err(ApiError::field(ErrorReason::InvalidTtl, "at_least", problem))
        }
        (true, false) => Ok(IfLonger::Keep),
        (false, true) => Ok(IfLonger::Shorten),
        (false, false) => Ok(IfLonger::Reject),
    }
}

/// Returns true if `prefix` ends with a letter or digit in the middle of one of the key's path segments, as
/// `deploy/web` does in `deploy/webhooks`.
fn continues_word(prefix: &str, key: &str) -> bool {
    let rest = key.strip_prefix(prefix).unwrap_or_default();
    prefix.ends_with(char::is_alphanumeric) && !rest.is_empty() && !rest.starts_with('/')
}

/// Describes a freeze for the audit log.
fn describe_freeze(freeze: &Freeze) -> Value {
    let until = rfc3339(freeze.unix_end().as_secs());
    json!({ "id": freeze.id(), "by": *freeze.notice.by, "reason": *freeze.notice.reason, "until": until })
}
