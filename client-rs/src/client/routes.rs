//! The route cache, which maps key prefixes in other partitions to the clients for those partitions.

use std::collections::{HashMap, VecDeque};

/// Bound: the number of cached prefixes. A store has at most 1,000 at a time, but the cache can still hold prefixes
/// from earlier assignments.
const PREFIXES_MAX: usize = 2_000;

/// Maps key prefixes to clients. `C` is the client for one partition.
pub(crate) struct Routes<C> {
    /// Cached routes, oldest first.
    prefixes: VecDeque<(String, C)>,
    /// Clients, keyed by the endpoint list in the server's redirect. They are never evicted, so that `close` can find
    /// their locks.
    pub clients: HashMap<String, C>,
}

impl<C> Default for Routes<C> {
    fn default() -> Self {
        Self {
            prefixes: VecDeque::new(),
            clients: HashMap::new(),
        }
    }
}

impl<C> Routes<C> {
    /// Returns the client for the longest cached prefix of `key`.
    pub(crate) fn find(&self, key: &str) -> Option<&C> {
        let matching = self.prefixes.iter().filter(|(prefix, _)| key.starts_with(prefix));
        matching
            .max_by_key(|(prefix, _)| prefix.len())
            .map(|(_, client)| client)
    }

    /// Routes `prefix` to `client` after a redirect for `key`. Removes cached prefixes of `key` that are at least as
    /// long, because they are stale.
    pub(crate) fn add(&mut self, key: &str, prefix: &str, client: C) {
        let prefix = if key.starts_with(prefix) { prefix } else { key };
        let is_outdated = |known: &str| key.starts_with(known) && known.len() >= prefix.len();
        self.prefixes.retain(|(known, _)| !is_outdated(known));
        if self.prefixes.len() >= PREFIXES_MAX {
            self.prefixes.pop_front();
        }
        self.prefixes.push_back((prefix.to_owned(), client));
    }
}

#[cfg(test)]
mod tests {
    use super::Routes;

    /// Goal: the longest prefix wins, until a redirect for a key under that prefix reports a shorter one.
    #[test]
    fn the_latest_answer_wins() {
        let mut routes = Routes::default();
        routes.add("a/b/1", "a/b/", 1);
        routes.add("a/c/1", "a/", 2);
        assert_eq!(
            ["a/b/2", "a/d", "x"].map(|key| routes.find(key).copied()),
            [Some(1), Some(2), None]
        );
        routes.add("a/b/1", "a/", 3);
        assert_eq!(routes.find("a/b/2"), Some(&3));
    }
}
