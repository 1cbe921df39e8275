//! The invitations and removals in a shared store, and how they combine with a server's access file.
//!
//! A server enforces its own file, minus the stored removals, plus the stored invitations. It never writes one of these
//! sources from the other, so a stale file cannot bring back what was removed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::expiry::Token;
use super::rules::{AccessRules, Rule};
use crate::store::StoredAccess;

/// Bound: the encoded size beyond which nothing can be added. Removals are exempt.
pub(crate) const BYTES_MAX: usize = 1 << 20;

/// Stored as JSON, so do not rename its fields or theirs.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredEntries {
    /// By the hash of the token.
    pub(super) tokens: BTreeMap<String, Token>,
    pub(super) rules: Vec<Rule>,
    /// The hashes of the tokens that no file may use.
    removed_tokens: BTreeSet<String>,
    removed_rules: Vec<RemovedRule>,
}

/// A rule that does not apply if a file has it.
#[derive(Clone, Serialize, Deserialize)]
struct RemovedRule {
    rule: Rule,
    /// The Unix time of the removal, in seconds. A file with a newer token for the rule's identity is not stale, and
    /// has the rule on purpose.
    time: u64,
}

impl StoredEntries {
    pub fn parse(content: &str) -> Result<Self, String> {
        if content.is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_str(content)
            .map_err(|error| format!("cannot read the stored invitations, which may need a newer version: {error}"))
    }

    pub fn of(stored: &StoredAccess) -> Result<Self, String> {
        Self::parse(&stored.content)
    }

    pub(super) fn encode(&self) -> String {
        serde_json::to_string(self).expect("internal error: cannot encode the stored invitations")
    }

    #[must_use]
    pub fn has_token(&self, sha256: &str) -> bool {
        self.tokens.contains_key(sha256)
    }

    /// Returns the identities that have a stored token which has not expired.
    #[must_use]
    pub fn identities(&self) -> BTreeSet<&str> {
        let valid = self.tokens.values().filter(|token| token.is_valid());
        valid.map(|token| &*token.identity).collect()
    }

    /// Returns the entries of `file` that the removals cover.
    pub(super) fn removed_from(&self, file: &AccessRules) -> AccessRules {
        let mut tokens = file.tokens.clone();
        tokens.retain(|hash, _| self.removed_tokens.contains(hash));
        let mut rules = file.rules.clone();
        rules.retain(|rule| {
            let mut removals = self.removed_rules.iter();
            removals.any(|removed| removed.rule == *rule && !self.is_reinstated(removed, file))
        });
        AccessRules::new(tokens, rules)
    }

    fn is_reinstated(&self, removed: &RemovedRule, file: &AccessRules) -> bool {
        file.tokens.iter().any(|(hash, token)| {
            *token.identity == removed.rule.identity
                && token.issued.is_some_and(|issued| issued >= removed.time)
                && !self.removed_tokens.contains(hash)
        })
    }

    /// Returns the tokens and rules that a server with this file enforces.
    pub(super) fn apply_to(&self, file: &AccessRules) -> AccessRules {
        let mut kept = file.without(&self.removed_from(file));
        kept.tokens.extend(self.tokens.clone());
        kept.rules.extend(self.rules.iter().cloned());
        AccessRules::with_issuers(kept.tokens, kept.rules, file.issuers.clone())
    }

    /// Applies a change made at the Unix time `now` on the server that has `file`. Removing an entry that is only in the
    /// store leaves no trace.
    pub(super) fn change(&mut self, added: &AccessRules, removed: &AccessRules, file: &AccessRules, now: u64) {
        // A reinstated rule must outlast the token that reinstated it, which this change may remove.
        let mut removed_rules = std::mem::take(&mut self.removed_rules);
        removed_rules.retain(|earlier| !(file.rules.contains(&earlier.rule) && self.is_reinstated(earlier, file)));

        for hash in removed.tokens.keys() {
            if self.tokens.remove(hash).is_none() || file.tokens.contains_key(hash) {
                self.removed_tokens.insert(hash.clone());
            }
        }
        for rule in &removed.rules {
            if !self.rules.contains(rule) || file.rules.contains(rule) {
                removed_rules.retain(|earlier| earlier.rule != *rule);
                removed_rules.push(RemovedRule {
                    rule: rule.clone(),
                    time: now,
                });
            }
        }
        self.removed_rules = removed_rules;
        self.rules.retain(|rule| !removed.rules.contains(rule));

        self.tokens.extend(added.tokens.clone());
        self.rules.extend(added.rules.iter().cloned());
    }

    /// Returns what stays in the store after an export: the removed tokens, which no file has a reason to admit again.
    pub(super) fn after_export(self) -> Self {
        Self {
            removed_tokens: self.removed_tokens,
            ..Self::default()
        }
    }
}
