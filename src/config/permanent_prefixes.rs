//! The `permanent-prefixes` setting, which a reload can change.

use std::sync::Arc;

use arc_swap::ArcSwap;

/// The prefixes of keys that are meant to be held indefinitely. Clones share the list, so they all follow a reload.
#[derive(Clone, Debug, Default)]
pub struct PermanentPrefixes(Arc<ArcSwap<Vec<String>>>);

impl From<Vec<String>> for PermanentPrefixes {
    fn from(prefixes: Vec<String>) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(prefixes)))
    }
}

impl PermanentPrefixes {
    pub(crate) fn current(&self) -> Arc<Vec<String>> {
        self.0.load_full()
    }

    pub(crate) fn replace(&self, new: &Self) {
        self.0.store(new.current());
    }

    pub(crate) fn matches(&self, key: &str) -> bool {
        self.0.load().iter().any(|prefix| key.starts_with(prefix))
    }
}
