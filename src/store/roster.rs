//! The roster: a status record for each server of a shared store, so that operators can see the standbys.
//!
//! The records are advisory. They live outside the journal, no takeover reads them, and a failure to write them affects
//! no lock. A reader judges a record by when it last changed on the reader's own clock.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use ticketlock_core::types::Time;
use ticketlock_input::without_secrets;

use super::types::BoxFuture;
use crate::sync::Mutex;
use crate::system::clock::{Clock, unix_time};

/// How often a server rewrites its record if its state does not change.
pub(crate) const PUBLISH_INTERVAL: Duration = Duration::from_secs(2);
/// A server is missing once its record has been unchanged for this long. The reader's own view gets stale as quickly.
const STALE_AFTER: Duration = Duration::from_secs(7);
/// The record of a server that no longer runs is deleted after this time.
const EXPIRY: Duration = Duration::from_secs(24 * 60 * 60);
/// Bound: the records that a server reads.
pub(super) const RECORDS_MAX: i64 = 100;

/// A failure to use the [`StatusTable`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TableError {
    /// The database has rejected the login or the request, and will do so again.
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Unavailable(String),
}

/// A table of texts by name in the store's database.
pub(super) trait StatusTable: Send + Sync {
    fn put<'a>(&'a self, name: &'a str, status: &'a str) -> BoxFuture<'a, Result<(), TableError>>;

    /// Returns up to [`RECORDS_MAX`] names with their texts.
    fn list(&self) -> BoxFuture<'_, Result<Vec<(String, String)>, TableError>>;

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), TableError>>;
}

/// What a server is doing. A server never publishes `Missing` or `Unknown`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ServerState {
    Active,
    /// A standby that can take over now.
    Standby,
    /// A standby that has not caught up with the journal.
    Loading,
    /// A standby that cannot read or write the journal.
    NotReady,
    Stopped,
    Missing,
    #[serde(other)]
    Unknown,
}

/// One server of a store, as another one sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerStatus {
    /// The advertised address, which several servers can share.
    pub address: String,
    /// The hostname and the port of the process.
    pub host: String,
    pub version: String,
    pub state: ServerState,
    /// An upper bound on the age of the server's latest report, or `None` if the reader has not seen one arrive.
    pub report_age: Option<Duration>,
}

/// The stored form of a status, as JSON.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Record {
    address: String,
    host: String,
    version: String,
    state: ServerState,
    /// The writer's wall clock, which makes each report differ from the previous one.
    unix_millis: u64,
}

impl Record {
    /// Returns true if `name` is the host, or the address with or without its scheme.
    fn is_called(&self, name: &str) -> bool {
        let authority = self.address.split_once("://").map(|(_, authority)| authority);
        self.host == name || self.address == name || authority == Some(name)
    }
}

/// Another server's record, with what this server has observed about it.
struct SeenRecord {
    record: Record,
    /// The start of the first read that returned `record`.
    unchanged_since: Time,
    /// The start of the read before that one, if there was one.
    written_after: Option<Time>,
    /// True once this server has tried to delete the record, which it does only once.
    is_obsolete: bool,
}

#[derive(Default)]
struct View {
    /// The start of the latest successful read.
    read_at: Option<Time>,
    others: BTreeMap<String, SeenRecord>,
    /// The records that may be this server's under an earlier name.
    predecessors: Vec<String>,
}

/// Publishes this server's status, and tracks that of the others.
pub struct Roster {
    address: String,
    table: Box<dyn StatusTable>,
    clock: Clock,
    view: Mutex<View>,
}

impl Roster {
    pub(super) fn new(address: &str, table: impl StatusTable + 'static, clock: Clock) -> Self {
        Self {
            address: without_secrets(address),
            table: Box::new(table),
            clock,
            view: Mutex::default(),
        }
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Writes the record of this server, which runs at `host`.
    pub(crate) async fn publish(&self, host: &str, state: ServerState) -> Result<(), TableError> {
        let record = Record {
            address: self.address.clone(),
            host: host.to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            state,
            unix_millis: u64::try_from(unix_time().as_millis()).unwrap_or(u64::MAX),
        };
        let status = serde_json::to_string(&record).map_err(|error| TableError::Rejected(error.to_string()))?;
        self.table.put(&self.name_at(host), &status).await
    }

    /// Reads the records of the other servers, and deletes those that are obsolete.
    ///
    /// Order: the first call must precede [`publish`](Self::publish), to find out whether this server's name is new.
    pub(crate) async fn refresh(&self, host: &str) -> Result<(), TableError> {
        let started = self.clock.now();
        let listed = self.table.list().await?.into_iter();
        let mut records: BTreeMap<String, Record> = listed
            .filter_map(|(name, status)| Some((name, serde_json::from_str(&status).ok()?)))
            .collect();
        let is_new = records.remove(&self.name_at(host)).is_none();

        let obsolete = {
            let mut view = self.view.lock();
            if is_new && view.read_at.is_none() {
                view.predecessors = self.find_predecessors(&records, host);
            }
            view.update(records, started);
            view.hide_obsolete()
        };
        // A record that cannot be deleted stays hidden.
        drop(self.delete(&obsolete).await);
        Ok(())
    }

    /// Returns true if this server can currently read the roster.
    pub(crate) fn is_known(&self) -> bool {
        self.view.lock().is_current(self.clock.now())
    }

    /// Returns the other servers. `is_active` is true if this server is.
    pub(crate) fn others(&self, is_active: bool) -> Vec<ServerStatus> {
        let view = self.view.lock();
        let now = self.clock.now();
        let status_of = |seen: &SeenRecord| {
            let state = match view.state_of(seen) {
                _ if !view.is_current(now) => ServerState::Unknown,
                // The server that this one has replaced has not reported since.
                ServerState::Active if is_active => ServerState::Unknown,
                state => state,
            };
            ServerStatus {
                address: seen.record.address.clone(),
                host: seen.record.host.clone(),
                version: seen.record.version.clone(),
                state,
                report_age: seen.written_after.map(|time| now.since(time)),
            }
        };
        let listed = view.others.values().filter(|seen| !seen.is_obsolete);
        listed.map(status_of).collect()
    }

    /// Deletes the records of the stopped or missing servers whose host or address is `server`, and returns their hosts.
    pub(crate) async fn forget(&self, server: &str) -> Result<Vec<String>, TableError> {
        let (names, hosts): (Vec<_>, Vec<_>) = {
            let view = self.view.lock();
            let gone = view.others.iter().filter(|(_, seen)| view.is_gone(seen));
            gone.filter(|(_, seen)| seen.record.is_called(server))
                .map(|(name, seen)| (name.clone(), seen.record.host.clone()))
                .unzip()
        };
        self.delete(&names).await?;
        Ok(hosts)
    }

    async fn delete(&self, names: &[String]) -> Result<(), TableError> {
        for name in names {
            self.table.delete(name).await?;
            self.view.lock().others.remove(name);
        }
        Ok(())
    }

    /// Returns the records that a server with a new name may replace. Its configuration can change its address, whereas a
    /// recreated container keeps its address but gets a new hostname.
    fn find_predecessors(&self, records: &BTreeMap<String, Record>, host: &str) -> Vec<String> {
        let has_same_host = records.values().any(|record| record.host == host);
        let similar = records.iter().filter(|(_, record)| {
            if has_same_host {
                record.host == host
            } else {
                record.address == self.address
            }
        });
        similar.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the name of this server's record, which stays the same across restarts.
    fn name_at(&self, host: &str) -> String {
        format!("{host} {}", self.address)
    }
}

impl View {
    /// Applies the result of a read that began at `started`.
    fn update(&mut self, records: BTreeMap<String, Record>, started: Time) {
        self.others.retain(|name, _| records.contains_key(name));
        for (name, record) in records {
            if self.others.get(&name).is_some_and(|seen| seen.record == record) {
                continue;
            }
            if self.read_at.is_some() && record.state != ServerState::Stopped {
                // That server is running beside this one.
                self.predecessors.retain(|predecessor| *predecessor != name);
            }
            let seen = SeenRecord {
                record,
                unchanged_since: started,
                written_after: self.read_at,
                is_obsolete: false,
            };
            self.others.insert(name, seen);
        }
        self.read_at = Some(started);
    }

    /// Hides the expired records, and at most one predecessor in this server's lifetime. Returns their names.
    fn hide_obsolete(&mut self) -> Vec<String> {
        let mut obsolete = Vec::new();
        for (name, seen) in &self.others {
            // The wall clocks only matter if this server has not been running for long enough to tell.
            let by_wall_clock = unix_time().saturating_sub(Duration::from_millis(seen.record.unix_millis));
            let is_expired = self.unchanged_for(seen).max(by_wall_clock) >= EXPIRY;
            let is_predecessor = self.predecessors.contains(name);
            if !seen.is_obsolete && self.is_gone(seen) && (is_expired || is_predecessor) {
                obsolete.push(name.clone());
                if is_predecessor {
                    self.predecessors.clear();
                }
            }
        }

        for (name, seen) in &mut self.others {
            seen.is_obsolete |= obsolete.contains(name);
        }
        obsolete
    }

    fn is_current(&self, now: Time) -> bool {
        self.read_at.is_some_and(|time| now.since(time) < STALE_AFTER)
    }

    /// Returns a server's state as of the latest read.
    fn state_of(&self, seen: &SeenRecord) -> ServerState {
        if seen.record.state == ServerState::Stopped {
            ServerState::Stopped
        } else if self.unchanged_for(seen) >= STALE_AFTER {
            ServerState::Missing
        } else if seen.written_after.is_none() {
            ServerState::Unknown
        } else {
            seen.record.state
        }
    }

    fn is_gone(&self, seen: &SeenRecord) -> bool {
        matches!(self.state_of(seen), ServerState::Stopped | ServerState::Missing)
    }

    fn unchanged_for(&self, seen: &SeenRecord) -> Duration {
        self.read_at.unwrap_or_default().since(seen.unchanged_since)
    }
}

#[cfg(test)]
mod tests;
