//! Remembers which prefixes belong to other partitions, and the clients for their servers.

use std::collections::{HashMap, VecDeque};

/// Bound: remembered prefixes. A store has at most 1,000, but older servers do not name them, and then each key needs
/// an entry.
const PREFIXES_MAX: usize = 2_000;

/// `C` is a client for one partition.
pub(crate) struct Routes<C> {
    /// The oldest first.
    prefixes: VecDeque<(String, C)>,
    /// By their endpoints, as the server lists them. They are kept, so that closing the client finds their locks.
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
    /// Returns the client for the longest known prefix of `key`.
    pub(crate) fn find(&self, key: &str) -> Option<&C> {
        let matching = self.prefixes.iter().filter(|(prefix, _)| key.starts_with(prefix));
        matching
            .max_by_key(|(prefix, _)| prefix.len())
            .map(|(_, client)| client)
    }

    /// Records that `key` belongs to `client`, like other keys with this prefix. Longer prefixes of the key are out of
    /// date.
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

    /// Goal: the longest prefix counts, until a server names a shorter one for a key below it.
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
