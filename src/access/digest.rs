//! Hashes the tokens and rules into one number, so that servers can compare them without exchanging them.
//!
//! Invariant: all versions compute the same number for the same file, because they run side by side during an upgrade.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use ring::digest::{Context, SHA256};

use super::expiry::Token;
use super::jwt::issuers::Issuer;
use super::rules::Rule;

/// The digest of a server without an access file.
pub(crate) const UNRESTRICTED: u64 = 0;

/// Returns the first 64 bits of a hash that does not depend on the order of the tokens and rules, or on how the
/// permissions are split across rules. It omits how an issuer's keys are fetched, which can differ between hosts.
pub(super) fn of(tokens: &HashMap<String, Token>, rules: &[Rule], issuers: &[Arc<Issuer>]) -> u64 {
    let mut entries = BTreeSet::new();
    for (hash, token) in tokens {
        let expires = token.expires.map(|seconds| seconds.to_string()).unwrap_or_default();
        entries.insert(["token".to_owned(), token.identity.to_string(), hash.clone(), expires]);
    }

    for rule in rules {
        for allowed in &rule.allow {
            let permission = format!("{allowed:?}").to_lowercase();
            entries.insert([
                "rule".to_owned(),
                rule.identity.clone(),
                rule.prefix.clone(),
                permission,
            ]);
        }
    }

    for issuer in issuers {
        for (position, workload) in issuer.workloads.iter().enumerate() {
            let claims = Vec::from_iter(&workload.claims);
            let details = serde_json::json!([issuer.url, issuer.audience, claims]);
            entries.insert([
                "workload".to_owned(),
                workload.identity.to_string(),
                position.to_string(),
                details.to_string(),
            ]);
        }
    }

    let mut context = Context::new(&SHA256);
    for field in entries.iter().flatten() {
        context.update(&(field.len() as u64).to_be_bytes());
        context.update(field.as_bytes());
    }
    let hash = context.finish();
    let start = hash.as_ref().first_chunk().copied().unwrap_or_default();
    u64::from_be_bytes(start)
}
