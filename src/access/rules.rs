//! Permissions, rules, and sets of tokens and rules, whether they come from the access file or from the store.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use ring::digest::SHA256;
use serde::{Deserialize, Serialize};

use super::digest;
use super::expiry::{self, Token, TokenExpiry};
use super::jwt::issuers::Issuer;

/// The identity of clients without a token.
pub(super) const ANONYMOUS: &str = "anonymous";
/// A rule with this identity applies to all clients that have a token.
pub(super) const EVERYBODY: &str = "*";

/// A kind of calls that a rule allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// Requesting locks, and unlocking and renewing the own ones.
    Acquire,
    /// Reading who holds a lock or waits for it.
    Inspect,
    /// `CheckToken`, for resources that cannot store tokens themselves.
    Check,
}

/// A change that an operator makes over the network. It needs a token, and a rule that names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Revoke,
    Cancel,
    Hold,
    Freeze,
    Pool,
    Promote,
    Forget,
}

impl Action {
    pub(crate) const ALL: [Self; 7] = [
        Self::Revoke,
        Self::Cancel,
        Self::Hold,
        Self::Freeze,
        Self::Pool,
        Self::Promote,
        Self::Forget,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Revoke => "revoke",
            Self::Cancel => "cancel",
            Self::Hold => "hold",
            Self::Freeze => "freeze",
            Self::Pool => "pool",
            Self::Promote => "promote",
            Self::Forget => "forget",
        }
    }
}

/// A [`Permission`] or an [`Action`] in a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Allowed {
    Acquire,
    Inspect,
    Check,
    Revoke,
    Cancel,
    Hold,
    Freeze,
    Pool,
    Promote,
    Forget,
}

impl From<Permission> for Allowed {
    fn from(permission: Permission) -> Self {
        match permission {
            Permission::Acquire => Self::Acquire,
            Permission::Inspect => Self::Inspect,
            Permission::Check => Self::Check,
        }
    }
}

impl From<Action> for Allowed {
    fn from(action: Action) -> Self {
        match action {
            Action::Revoke => Self::Revoke,
            Action::Cancel => Self::Cancel,
            Action::Hold => Self::Hold,
            Action::Freeze => Self::Freeze,
            Action::Pool => Self::Pool,
            Action::Promote => Self::Promote,
            Action::Forget => Self::Forget,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rule {
    pub(super) identity: String,
    #[serde(default)]
    pub(super) prefix: String,
    pub(super) allow: Vec<Allowed>,
}

/// A set of tokens and rules.
#[derive(Clone)]
pub(super) struct AccessRules {
    /// By the hash of the token. The duration of a search reveals nothing about the token itself.
    pub(super) tokens: HashMap<String, Token>,
    pub(super) rules: Vec<Rule>,
    /// Only a file has these.
    pub(super) issuers: Vec<Arc<Issuer>>,
    /// The expiries that the server warns about in advance.
    pub(super) expiries: BTreeSet<TokenExpiry>,
    /// Equal for files that have the same tokens and permissions.
    pub(super) digest: u64,
}

impl AccessRules {
    pub(super) fn new(tokens: HashMap<String, Token>, rules: Vec<Rule>) -> Self {
        Self::with_issuers(tokens, rules, Vec::new())
    }

    pub(super) fn with_issuers(tokens: HashMap<String, Token>, rules: Vec<Rule>, issuers: Vec<Arc<Issuer>>) -> Self {
        Self {
            digest: digest::of(&tokens, &rules, &issuers),
            expiries: expiry::needing_notice(tokens.values()),
            tokens,
            rules,
            issuers,
        }
    }

    /// Returns true if a JWT can have this identity.
    pub(super) fn has_workload(&self, identity: &str) -> bool {
        let mut workloads = self.issuers.iter().flat_map(|issuer| &issuer.workloads);
        workloads.any(|workload| *workload.identity == *identity)
    }

    /// Returns the tokens and rules that `other` lacks.
    pub(super) fn without(&self, other: &Self) -> Self {
        let mut tokens = self.tokens.clone();
        tokens.retain(|hash, _| !other.tokens.contains_key(hash));
        let other_rules = HashSet::<&Rule>::from_iter(&other.rules);
        let mut rules = self.rules.clone();
        rules.retain(|rule| !other_rules.contains(rule));
        Self::new(tokens, rules)
    }
}

/// Returns the hash of a token, in hexadecimal digits. Tokens are random, so a slow hash would not make them safer.
#[must_use]
pub fn hash(token: &str) -> String {
    let bytes = ring::digest::digest(&SHA256, token.as_bytes());
    bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
