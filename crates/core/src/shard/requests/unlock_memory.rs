//! Recent unlocks that carried no request ID, indexed by token, by the request that they ended and by expiry (rule C4).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

use crate::record::TokenUnlock;
use crate::shard::lock::indexes::hash_index::HashIndex;
use crate::types::{LockSpec, Time, Token};

#[derive(Debug, Default)]
pub(crate) struct UnlockMemory {
    by_token: BTreeMap<Token, RememberedUnlock>,
    /// Maps the identity hash of each unlocked request to its token. Requests without an ID are not indexed.
    by_request: HashIndex<Token>,
    expirations: BTreeSet<(Time, Token)>,
}

#[derive(Debug)]
struct RememberedUnlock {
    record: Arc<TokenUnlock>,
    request_hash: u64,
}

impl UnlockMemory {
    pub(crate) fn len(&self) -> usize {
        self.by_token.len()
    }

    pub(crate) fn insert(&mut self, record: Arc<TokenUnlock>, request_hash: u64, now: Time) {
        let token = record.token;
        if record.request_id.is_some() {
            self.by_request.insert(request_hash, token);
        }
        self.expirations.insert((now.after(record.kept_for), token));
        self.by_token.insert(token, RememberedUnlock { record, request_hash });
    }

    pub(crate) fn get(&self, key: &str, token: Token) -> Option<&TokenUnlock> {
        let record = &*self.by_token.get(&token)?.record;
        (*record.key == *key).then_some(record)
    }

    /// Returns true if a remembered unlock released this request's hold.
    pub(crate) fn has_ended(&self, spec: &LockSpec, request_hash: u64) -> bool {
        let is_same = |token| {
            let record = &self.by_token[&token].record;
            record.request_id == spec.request_id && record.key == spec.key && record.owner == spec.owner
        };
        self.by_request.find(request_hash, is_same).is_some()
    }

    /// Returns when the next record expires.
    #[inline]
    pub(crate) fn next_end(&self) -> Option<Time> {
        self.expirations.first().map(|(end, _)| *end)
    }

    /// Removes the record that expires next, and returns its token.
    pub(crate) fn remove_next(&mut self) -> Option<Token> {
        let (_, token) = self.expirations.pop_first()?;
        let removed = self.by_token.remove(&token)?;
        self.by_request.remove(removed.request_hash, token);
        Some(token)
    }
}
