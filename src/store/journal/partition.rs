//! Stores the assignment of key prefixes to partitions in the database. [`ticketlock_core::partition`] defines its
//! rules.
//!
//! The assignment has its own journal, in which every entry is a complete snapshot. An update is therefore a
//! compare-and-swap against the newest version, and only requires the database's [`JournalDriver`].
//!
//! Order: a server updates the assignment after each takeover, before it opens any shard. This ensures that it sees
//! every prefix move that has started, and that the previous active server can no longer hand over a prefix.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use prost::Message;
use ticketlock_core::partition::{Assignment, DEFAULT_PARTITION, PrefixOwner, RunTransfer};
use ticketlock_core::record::NumberedRecord;
use ticketlock_core::sharding::ShardCount;
use ticketlock_input::lookup::LOOKUP_TIMEOUT;

use super::driver::{DriverError, JournalDriver};
use super::entry::{EntryHeader, EntryId, StoreIdentity, WriterState, check_entry};
use super::record_format::Unreadable;
use crate::store::types::BoxFuture;
use crate::system::clock::Clock;
use crate::system::random::IdSource;

/// The pseudo partition name of the assignment's journal. Its entries carry this name so that no server mistakes them
/// for its own journal.
pub const ASSIGNMENT_MARK: &str = "(the assignment)";
pub(super) const ASSIGNMENT_LOST: &str = "the partition assignment is missing, and creating one automatically could \
     assign a key to two partitions. Rebuild it with `ticketlock partitions --recreate PREFIX=PARTITION…`";
/// The timeout for reading or writing the assignment, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an update is retried if it conflicts with other updates or the database does not respond.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A keyspace partition, with its cached copy of the assignment.
pub struct Partition {
    name: String,
    journal: Box<dyn AssignmentJournal>,
    known: ArcSwap<AssignmentVersion>,
    /// True if the database had partitions but no assignment when the server started.
    pub(super) was_lost: bool,
    /// Access to the other journals in the database. Only set in a server.
    pub(super) others: Option<Box<dyn OtherJournals>>,
    clock: Clock,
    ids: IdSource,
}

/// Lets a server inspect the other journals in its database.
pub(super) trait OtherJournals: Send + Sync {
    /// True if the database has a journal with this name.
    fn exists<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, DriverError>>;

    /// Reads the runs, freezes and pools in a partition's journal. Returns an empty list if the journal does not exist,
    /// as when the partition was not restored along with the others.
    fn numbered_records_of<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<NumberedRecord>, DriverError>>;
}

/// One version of the assignment, which is stored as one journal entry.
#[derive(Clone, Debug)]
pub struct AssignmentVersion {
    pub assignment: Assignment,
    header: EntryHeader,
    /// If the assignment was restored from a backup, the version that the backup contained.
    pub(super) restored_from: Option<VersionId>,
}

/// Identifies an assignment version across databases: the store ID of its journal, and its entry number.
#[derive(Clone, PartialEq, Message)]
pub(super) struct VersionId {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) journal: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(super) number: u64,
}

impl Partition {
    /// Creates a partition whose assignment is stored in `journal`. The partition owns no keys until it has read the
    /// assignment.
    pub(in crate::store) fn new(name: &str, journal: impl JournalDriver) -> Self {
        let ids = IdSource::system();
        Self {
            name: name.to_owned(),
            journal: Box::new(journal),
            known: ArcSwap::from_pointee(AssignmentVersion::first(Assignment::default(), &ids)),
            was_lost: false,
            others: None,
            clock: Clock::new(),
            ids,
        }
    }

    /// Validates the `partition` parameter of a store URL.
    pub(in crate::store) fn check_name(name: &str) -> Result<(), &'static str> {
        let is_plain = name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'));
        if !is_plain || !(1..=24).contains(&name.len()) {
            return Err("partition must be 1 to 24 characters from a-z, 0-9, - and _");
        }
        Ok(())
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the cached assignment: the newest version that was read or written.
    #[must_use]
    pub fn known(&self) -> Guard<Arc<AssignmentVersion>> {
        self.known.load()
    }

    /// Reads the assignment from the database. When this returns, [`known`](Self::known) returns this version or a
    /// newer one.
    pub async fn read(&self) -> Result<Arc<AssignmentVersion>, DriverError> {
        self.request(self.journal.read_if_changed(self.known.load_full())).await
    }

    /// Applies `change` to the newest version and stores the result, unless `change` fails. Retries after a conflict or
    /// an unknown outcome, so `change` may be called again even after its result was stored.
    pub async fn change<E>(
        &self,
        change: impl Fn(&mut Assignment) -> Result<(), E>,
    ) -> Result<Result<(), E>, DriverError> {
        let deadline = self.clock.now().after(CHANGE_TIMEOUT);
        loop {
            let attempt = async {
                let read = self.read().await?;
                let mut assignment = read.assignment.clone();
                match change(&mut assignment) {
                    Ok(()) => self.replace(&read, assignment).await.map(Ok),
                    refused => Ok(refused),
                }
            };
            match attempt.await {
                Err(DriverError::Taken | DriverError::Unknown(_)) if self.clock.now() < deadline => {}
                result => return result,
            }
            self.clock.sleep(self.ids.jitter(RETRY_DELAY)).await;
        }
    }

    /// Stores a new version if `before` is still the newest (compare-and-swap). Otherwise, fails with
    /// [`DriverError::Taken`].
    pub(crate) async fn replace(&self, before: &AssignmentVersion, assignment: Assignment) -> Result<(), DriverError> {
        let mut header = before.header.clone();
        header.id.number += 1;
        // Every entry contains the whole assignment, so earlier entries can be deleted.
        header.low = header.id.number;
        header.id.writer = self.ids.draw_id();
        let restored_from = before.restored_from.clone();
        let next = AssignmentVersion {
            assignment,
            header,
            restored_from,
        };
        self.request(self.journal.write(next, before.header.id)).await.map(drop)
    }

    /// Returns the runs, freezes and pools that another partition has stored.
    pub(crate) async fn numbered_records_of(&self, other: &str) -> Result<Vec<NumberedRecord>, DriverError> {
        self.others()?.numbered_records_of(other).await
    }

    fn others(&self) -> Result<&dyn OtherJournals, DriverError> {
        let no_server = || DriverError::Failed("only a server can read the journals of other partitions".to_owned());
        self.others.as_deref().ok_or_else(no_server)
    }

    /// Records a server's address in the assignment, at startup or after a takeover.
    pub(super) async fn add_server(&self, address: &str, is_active: bool) -> Result<(), DriverError> {
        let add = |assignment: &mut Assignment| {
            assignment.add_server(&self.name, address, is_active);
            Ok(())
        };
        self.change(add).await?
    }

    /// Fails if the assignment was missing at startup and still cannot be read.
    pub(super) async fn check_exists(&self) -> Result<(), DriverError> {
        if !self.was_lost || !self.known().assignment.prefixes.is_empty() {
            return Ok(());
        }
        let read = self.read().await.map(drop);
        read.map_err(|_| DriverError::Failed(ASSIGNMENT_LOST.to_owned()))
    }

    /// Fails if the database is partitioned. Call this for a server that has no partition configured and a new journal,
    /// because a new journal has no partition name in its header that would stop the server.
    pub(super) async fn check_unpartitioned(&self) -> Result<(), DriverError> {
        match self.read().await {
            Ok(read) if read.assignment.addresses.contains_key(DEFAULT_PARTITION) => Err(DriverError::Failed(
                "the database is partitioned; add partition=default to the store URL, or use a different prefix="
                    .to_owned(),
            )),
            // A read can fail because there is no assignment or because the database is slow, so check whether one
            // exists.
            Err(error) if self.others()?.exists(ASSIGNMENT_MARK).await? => Err(error),
            _ => Ok(()),
        }
    }

    /// Awaits a read or write with a timeout, and caches the result in `known`.
    async fn request(&self, request: VersionFuture<'_>) -> VersionResult {
        let timeout = self.journal.request_timeout();
        let mut result = Err(DriverError::Unknown(format!("no response within {timeout:?}")));
        let work = async { result = update_known(&self.known, request).await };
        self.clock.run_until(self.clock.now().after(timeout), work).await;
        result
    }
}

/// Awaits a request, and caches the result in `known`.
///
/// Invariant: a late response never replaces a newer version that was cached while the request was in flight. Any other
/// response with a lower version number is accepted, because it means that the database has lost entries.
async fn update_known(known: &ArcSwap<AssignmentVersion>, request: VersionFuture<'_>) -> VersionResult {
    let at_start = known.load_full();
    let result = request.await?;
    known.rcu(|known| {
        let is_late = !Arc::ptr_eq(known, &at_start) && known.header.id.number > result.header.id.number;
        Arc::clone(if is_late { known } else { &result })
    });
    Ok(result)
}

type VersionResult = Result<Arc<AssignmentVersion>, DriverError>;
type VersionFuture<'a> = BoxFuture<'a, VersionResult>;

/// Reads and writes the assignment through a [`JournalDriver`]. This trait exists because a driver cannot be a trait
/// object.
trait AssignmentJournal: Send + Sync {
    fn request_timeout(&self) -> Duration;
    fn read_if_changed(&self, known: Arc<AssignmentVersion>) -> VersionFuture<'_>;
    fn write(&self, next: AssignmentVersion, after: EntryId) -> VersionFuture<'_>;
}

impl<D: JournalDriver> AssignmentJournal for D {
    fn request_timeout(&self) -> Duration {
        let timeout = REQUEST_TIMEOUT.max(self.newest_timeout());
        if self.may_await_lookup() {
            LOOKUP_TIMEOUT + timeout
        } else {
            timeout
        }
    }

    fn read_if_changed(&self, known: Arc<AssignmentVersion>) -> VersionFuture<'_> {
        Box::pin(async move {
            let newest = self.newest().await?;
            if newest == known.header {
                return Ok(known);
            }
            let entry = self.read(newest.id.number).await?.pop();
            let entry = entry.ok_or_else(|| DriverError::Unknown("the partition assignment is missing".to_owned()))?;
            Ok(Arc::new(AssignmentVersion::decode(&entry)?))
        })
    }

    fn write(&self, next: AssignmentVersion, after: EntryId) -> VersionFuture<'_> {
        Box::pin(async move {
            let id = next.header.id;
            self.append(id, &next.encode(), after).await?;
            self.trim(id.number, id).await;
            Ok(Arc::new(next))
        })
    }
}

#[derive(Clone, PartialEq, Message)]
struct WireAssignment {
    #[prost(message, repeated, tag = "1")]
    prefixes: Vec<WirePrefix>,
    #[prost(message, repeated, tag = "2")]
    partitions: Vec<WirePartition>,
    #[prost(uint64, tag = "3")]
    last_token: u64,
    #[prost(message, optional, tag = "4")]
    restored_from: Option<VersionId>,
    #[prost(message, repeated, tag = "5")]
    run_transfers: Vec<WireRunTransfer>,
    #[prost(bool, tag = "6")]
    has_definitions: bool,
}

#[derive(Clone, PartialEq, Message)]
struct WireRunTransfer {
    #[prost(string, tag = "1")]
    to: String,
    #[prost(string, tag = "2")]
    from: String,
    #[prost(string, tag = "3")]
    prefix: String,
}

#[derive(Clone, PartialEq, Message)]
struct WirePrefix {
    #[prost(string, tag = "1")]
    prefix: String,
    #[prost(string, tag = "2")]
    partition: String,
    #[prost(string, optional, tag = "3")]
    moving_to: Option<String>,
    #[prost(string, optional, tag = "4")]
    definitions_at: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
struct WirePartition {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "2")]
    addresses: Vec<String>,
}

impl AssignmentVersion {
    pub(super) fn first(assignment: Assignment, ids: &IdSource) -> Self {
        let header = EntryHeader::first(StoreIdentity::new(ShardCount::ONE, ids));
        Self {
            assignment,
            header,
            restored_from: None,
        }
    }

    pub(super) fn id(&self) -> VersionId {
        VersionId {
            journal: self.header.store.store_id.to_vec(),
            number: self.header.id.number,
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let assignment = self.assignment.clone();
        let prefixes = assignment.prefixes.into_iter().map(|(prefix, owner)| WirePrefix {
            prefix,
            partition: owner.partition,
            moving_to: owner.moving_to,
            definitions_at: owner.definitions_at,
        });
        let partitions = assignment.addresses.into_iter();
        let transfers = assignment.run_transfers.into_iter();
        let transfers = transfers.map(|RunTransfer { to, from, prefix, .. }| WireRunTransfer { to, from, prefix });

        let wire = WireAssignment {
            run_transfers: transfers.collect(),
            prefixes: prefixes.collect(),
            partitions: partitions
                .map(|(name, addresses)| WirePartition { name, addresses })
                .collect(),
            last_token: assignment.last_token,
            has_definitions: assignment.has_definitions,
            restored_from: self.restored_from.clone(),
        };

        let mut entry = Vec::new();
        self.header.encode_with(
            ASSIGNMENT_MARK,
            WriterState::default(),
            &wire.encode_to_vec(),
            &mut entry,
        );
        entry
    }

    pub(super) fn decode(entry: &[u8]) -> Result<Self, Unreadable> {
        let (header, content) = check_entry(entry)?;
        let wire = WireAssignment::decode(content).map_err(Unreadable::new)?;

        let mut assignment = Assignment::default();
        for wire in wire.prefixes {
            let mut owner = PrefixOwner::new(wire.partition, wire.moving_to);
            owner.definitions_at = wire.definitions_at;
            assignment.prefixes.insert(wire.prefix, owner);
        }
        for partition in wire.partitions {
            assignment.addresses.insert(partition.name, partition.addresses);
        }
        assignment.last_token = wire.last_token;
        assignment.has_definitions = wire.has_definitions;
        for wire in wire.run_transfers {
            let transfer = RunTransfer {
                to: wire.to,
                from: wire.from,
                prefix: wire.prefix,
            };
            assignment.run_transfers.insert(transfer);
        }

        Ok(Self {
            assignment,
            header,
            restored_from: wire.restored_from,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::oneshot;

    /// Goal: a response that is delayed across a takeover does not restore ownership of keys that have since moved to
    /// another partition.
    #[tokio::test]
    async fn a_late_response_is_not_known() -> Result<(), DriverError> {
        let known = ArcSwap::from_pointee(AssignmentVersion::first(Assignment::initial(), &IdSource::seeded(1)));
        let version = |number| {
            let mut version = AssignmentVersion::clone(&known.load());
            version.header.id.number = number;
            Ok(Arc::new(version))
        };

        let (deliver, delivered) = oneshot::channel::<()>();
        let late = update_known(
            &known,
            Box::pin(async {
                let _ = delivered.await;
                version(1)
            }),
        );
        let newer = async {
            let result = update_known(&known, Box::pin(async { version(2) })).await;
            drop(deliver);
            result
        };

        tokio::try_join!(biased; late, newer)?;
        assert_eq!(known.load().header.id.number, 2);
        Ok(())
    }
}
