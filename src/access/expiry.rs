//! Finds the access tokens whose expiry would take an identity by surprise.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::system::clock::unix_seconds;

const DAY_SECONDS: u64 = 24 * 60 * 60;
const NOTICE_SECONDS: u64 = 14 * DAY_SECONDS;
/// A token with at most this lifetime is meant to expire, and would cause a warning for much of its life.
const TEMPORARY_SECONDS_MAX: u64 = 30 * DAY_SECONDS;

/// An entry of the access file or the store. Times are Unix times in seconds.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Token {
    pub identity: Arc<str>,
    /// `None` if the entry was written by hand. Releases up to 0.13 did not always write it either.
    pub issued: Option<u64>,
    pub expires: Option<u64>,
}

impl Token {
    pub(super) fn is_valid(&self) -> bool {
        self.expires.is_none_or(|end| unix_seconds() < end)
    }
}

/// The Unix time in seconds at which an identity's last access token expires.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TokenExpiry {
    pub expires: u64,
    pub identity: Arc<str>,
}

impl TokenExpiry {
    pub(super) fn is_near(&self, now: u64) -> bool {
        self.expires > now && self.expires - now < NOTICE_SECONDS
    }
}

/// Returns the expiries that need advance notice. Skips temporary tokens, and those whose identity has a later one.
pub(super) fn needing_notice<'a>(tokens: impl Iterator<Item = &'a Token> + Clone) -> BTreeSet<TokenExpiry> {
    let mut latest: HashMap<&str, u64> = HashMap::new();
    for token in tokens.clone() {
        let end = latest.entry(&token.identity).or_default();
        *end = token.expires.unwrap_or(u64::MAX).max(*end);
    }

    let mut expiries = BTreeSet::new();
    for token in tokens {
        let Some(expires) = token.expires else { continue };
        let lifetime = token.issued.map(|issued| expires.saturating_sub(issued));
        let is_temporary = lifetime.is_some_and(|lifetime| lifetime <= TEMPORARY_SECONDS_MAX);
        if !is_temporary && latest.get(&*token.identity) == Some(&expires) {
            let identity = Arc::clone(&token.identity);
            expiries.insert(TokenExpiry { expires, identity });
        }
    }
    expiries
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: only an identity's last token gets a notice, in its last 14 days, unless it was issued for at most 30
    /// days.
    #[test]
    fn only_the_last_long_lived_token_gets_a_notice() {
        let end = 100 * DAY_SECONDS;
        let tokens = [
            ("long", Some(end - 30 * DAY_SECONDS - 1), Some(end)),
            ("temporary", Some(end - 30 * DAY_SECONDS), Some(end)),
            ("undated", None, Some(end)),
            ("undated", None, Some(end)),
            ("renewed", None, Some(end)),
            ("renewed", None, Some(2 * end)),
            ("permanent", None, Some(end)),
            ("permanent", None, None),
        ];
        let tokens = tokens.map(|(identity, issued, expires)| Token {
            identity: identity.into(),
            issued,
            expires,
        });
        let expiries = needing_notice(tokens.iter());
        let near = |now| Vec::from_iter(expiries.iter().filter(|it| it.is_near(now)).map(|it| &*it.identity));

        assert!(near(end - NOTICE_SECONDS).is_empty());
        assert_eq!(near(end - NOTICE_SECONDS + 1), ["long", "undated"]);
        assert_eq!(near(end - 1), ["long", "undated"]);
        assert!(near(end).is_empty());
        assert_eq!(near(2 * end - 1), ["renewed"]);
    }
}
