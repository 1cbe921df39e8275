//! A change to the stored invitations and removals. `ticketlock invite` derives it from its edits to the tokens and
//! rules that the server enforces, so that the same code edits a file and a store.

use serde_json::{Value, json};

use super::edit::{AccessText, ID_DIGITS};
use super::stored::{BYTES_MAX, StoredEntries};
use crate::status::{ApiError, ErrorReason};
use crate::store::StoredAccess;
use crate::system::clock::unix_seconds;

pub struct AccessChange {
    pub added: AccessText,
    pub removed: AccessText,
}

impl AccessChange {
    pub fn between(before: &AccessText, after: &AccessText) -> Result<Self, String> {
        Ok(Self {
            added: AccessText::of(&after.parsed.without(&before.parsed))?,
            removed: AccessText::of(&before.parsed.without(&after.parsed))?,
        })
    }

    pub(crate) fn only_removes(&self) -> bool {
        self.added.parsed.tokens.is_empty() && self.added.parsed.rules.is_empty()
    }

    /// Returns the version after `stored`, for the server that has `file`.
    pub(crate) fn apply(&self, stored: &StoredAccess, file: &AccessText) -> Result<StoredAccess, ApiError> {
        let mut entries = read(stored)?;
        entries.change(&self.added.parsed, &self.removed.parsed, &file.parsed, unix_seconds());

        let content = entries.encode();
        if content.len() > BYTES_MAX && !self.only_removes() {
            let text = format!(
                "the stored invitations would exceed {} MiB; remove unused ones, or move them into the access file with \
                 `ticketlock invite --export`",
                BYTES_MAX >> 20
            );
            return Err(ApiError::new(ErrorReason::TooManyDefinitions, text));
        }
        Ok(StoredAccess {
            version: stored.version + 1,
            content: content.into(),
            is_exported: false,
        })
    }

    /// Describes the change for the audit log, with only the start of each hash.
    pub(crate) fn describe(&self, by: &str) -> Value {
        let describe = |entries: &AccessText| {
            let mut tokens = Vec::new();
            for token in entries.tokens() {
                let id = token.sha256.get(..ID_DIGITS);
                tokens.push(json!({ "identity": token.identity, "id": id, "expires": token.expires }));
            }
            json!({ "tokens": tokens, "rules": entries.parsed.rules })
        };
        json!({ "by": by, "added": describe(&self.added), "removed": describe(&self.removed) })
    }
}

/// Returns the version after `stored` in which `file` has replaced the entries. Fails if that would change anybody's
/// permissions.
pub(crate) fn export(stored: &StoredAccess, file: &AccessText) -> Result<StoredAccess, ApiError> {
    let entries = read(stored)?;
    if entries.apply_to(&file.parsed).digest != file.parsed.digest {
        let text = "the server's access file lacks stored invitations or removals, so they stay in the store";
        return Err(ApiError::new(ErrorReason::AccessChanged, text));
    }
    Ok(StoredAccess {
        version: stored.version + 1,
        content: entries.after_export().encode().into(),
        is_exported: true,
    })
}

fn read(stored: &StoredAccess) -> Result<StoredEntries, ApiError> {
    StoredEntries::of(stored).map_err(|problem| ApiError::new(ErrorReason::Corrupt, problem))
}
