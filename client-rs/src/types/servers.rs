//! The status of the servers that share a store.

use std::time::Duration;

/// One server of a PostgreSQL or etcd store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerStatus {
    /// The address that the server advertises. Servers behind one proxy can have the same one.
    pub address: String,
    /// The server's hostname and listening port.
    pub host: String,
    /// The version of the server.
    pub version: String,
    /// What the server is doing.
    pub state: ServerState,
    /// An upper bound on the age of the server's latest report, if it is known.
    pub report_age: Option<Duration>,
}

/// What a server of a shared store is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServerState {
    /// It serves requests.
    Active,
    /// It is a standby that can take over now.
    Standby,
    /// It is a standby that must finish reading the store before it can serve requests.
    Loading,
    /// It is a standby that cannot read or write the store.
    NotReady,
    /// It was shut down.
    Stopped,
    /// It has stopped reporting, because it has crashed, hangs or cannot reach the database.
    Missing,
    /// The responding server cannot tell.
    Unknown,
}
