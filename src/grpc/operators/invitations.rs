//! The calls with which `ticketlock invite` reads and changes the invitations and removals in the store.

use std::sync::Arc;

use serde_json::json;
use ticketlock_proto::v1;
use tonic::Request;

use super::admin::AdminApi;
use crate::access::change::{self, AccessChange};
use crate::access::edit::AccessText;
use crate::grpc::convert::admin_requests::operator_text;
use crate::status::{ApiError, ErrorReason};
use crate::store::{Role, StoreError, StoredAccess};

impl AdminApi {
    pub(super) async fn read_access(&self) -> Result<v1::GetAccessResponse, ApiError> {
        let Some(access) = &self.access else {
            return Ok(v1::GetAccessResponse::default());
        };
        let path = std::path::absolute(access.path()).unwrap_or_default();
        let file = self.latest_file().await?;

        // Order: read the role first. An active server has published the stored entries.
        let active_server = match self.service.role() {
            Some(Role::Standby { active_address }) => Some(active_address.to_string()),
            _ => None,
        };
        let stored = self.stored_access();
        Ok(v1::GetAccessResponse {
            path: path.display().to_string(),
            file: file.as_str().to_owned(),
            stored: stored.content.to_string(),
            version: stored.version,
            uses_store: self.uses_store(&stored),
            active_server,
        })
    }

    pub(super) async fn store_access(
        &self,
        request: &Request<v1::ChangeAccessRequest>,
    ) -> Result<v1::ChangeAccessResponse, ApiError> {
        let message = request.get_ref();
        let by = operator_text("by", &message.by, 0, &self.service.limits())?;
        let change = AccessChange {
            added: parse_entries("added", &message.added)?,
            removed: parse_entries("removed", &message.removed)?,
        };
        self.service.require_active()?;
        let file = self.latest_file().await?;
        let stored = self.stored_access();
        if !self.uses_store(&stored) {
            let text = "only a database without partitions keeps invitations; edit the access file instead";
            return Err(ApiError::new(ErrorReason::Unimplemented, text));
        }
        if stored.version != message.version {
            return Err(changed_concurrently());
        }

        let (next, details) = if message.exported {
            (change::export(&stored, &file)?, json!({ "by": *by, "exported": true }))
        } else {
            (change.apply(&stored, &file)?, change.describe(&by))
        };
        let operation = match self.audit_log.start(request, "ChangeAccess", details.clone()) {
            Ok(operation) => Some(operation),
            // Otherwise, a full disk would keep a leaked token valid.
            Err(_) if change.only_removes() && !message.exported => {
                tracing::error!(request = %details, "failed to write to the audit log; removing the invitations anyway");
                None
            }
            Err(error) => return Err(error),
        };

        let mut result = match self.service.store().set_access(next).await {
            Ok(()) => Ok(v1::ChangeAccessResponse {}),
            Err(StoreError::Fenced) => Err(changed_concurrently()),
            Err(error) => Err(ApiError::from(&error)),
        };
        if let Some(operation) = operation {
            result = operation.finish(result, |_| json!("committed"));
        }
        result
    }

    fn stored_access(&self) -> StoredAccess {
        self.service.store().info().settings.access().unwrap_or_default()
    }

    /// A store can also have entries because it was restored from a shared one.
    fn uses_store(&self, stored: &StoredAccess) -> bool {
        self.service.store().info().shares_access() || stored.needs_export()
    }

    async fn latest_file(&self) -> Result<AccessText, ApiError> {
        let Some(access) = self.access.as_ref().map(Arc::clone) else {
            let text = "this server has no access file (--access)";
            return Err(ApiError::new(ErrorReason::Unimplemented, text));
        };
        let read = tokio::task::spawn_blocking(move || access.latest_file());
        read.await.map_err(|_| ApiError::Bug)
    }
}

fn parse_entries(field: &'static str, text: &str) -> Result<AccessText, ApiError> {
    AccessText::parse(text.to_owned()).map_err(|problem| ApiError::field(ErrorReason::MalformedRequest, field, problem))
}

fn changed_concurrently() -> ApiError {
    let text = "another command has changed the invitations in the meantime; nothing was changed";
    ApiError::new(ErrorReason::AccessChanged, text)
}
