//! The public types for freezes, and for the promotions that bypass them.

use std::time::SystemTime;

/// The key or prefix that a [`Freeze`] applies to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FreezeScope {
    /// All keys with this prefix.
    Prefix(String),
    /// Exactly this key.
    Key(String),
}

impl FreezeScope {
    /// Returns the prefix or the key.
    #[must_use]
    pub fn text(&self) -> &str {
        let (Self::Prefix(text) | Self::Key(text)) = self;
        text
    }
}

/// A freeze: an operator's temporary block on new grants for a key or prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Freeze {
    /// Selects this freeze in [`Client::thaw_by_id`](crate::Client::thaw_by_id). Empty if the server has
    /// version 0.13.0.
    pub id: String,
    /// The frozen keys.
    pub scope: FreezeScope,
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub reason: String,
    /// When the freeze expires, on the server's clock.
    pub until: SystemTime,
}

/// A promotion: an operator moved a request to the front of its queue and exempted it from all freezes. A freeze is an
/// operator's temporary block on new grants.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Promotion {
    /// The ticket number of the request that an operator moved to the front of the queue.
    pub ticket: u64,
    /// The owner of the request that an operator moved to the front of the queue. Empty if the client may not inspect
    /// the key.
    pub owner: String,
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub reason: String,
}
