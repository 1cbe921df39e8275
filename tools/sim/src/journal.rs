//! The simulated journal of one or more servers. It outlives their processes. It can be slow, full or unreachable, fail, lose
//! entries, or answer successive reads from different histories. It compares the records of each takeover with a cold load (J12).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ticketlock::internals::store::journal::{
    CompareWithColdLoad, DriverError, EntryHeader, EntryId, JournalDriver, StoreIdentity, first_entry,
};
use ticketlock_verify::Random;

use crate::later_release::add_unknown_fields;
use crate::tally::{Event, count};

/// The store ID, number and writer of an entry.
type EntryKey = ([u8; 16], u64, [u8; 16]);
/// The entries of one history by number.
type Entries = BTreeMap<u64, (EntryId, Vec<u8>)>;

/// The entries, and the current faults.
#[derive(Debug, Default)]
pub struct JournalState {
    entries: Entries,
    /// Each entry that was ever written, with the ID of its predecessor.
    archive: BTreeMap<EntryKey, (EntryId, Vec<u8>)>,
    /// The last entry number that each standby has read.
    read_up_to: BTreeMap<u32, u64>,
    /// The servers whose polls and reads fail.
    pub blind: BTreeSet<u32>,
    /// The servers whose reads of entries hang, while their polls succeed.
    pub stalled: BTreeSet<u32>,
    /// The entries of the former primary after [`JournalState::fork`].
    former_entries: Entries,
    /// For each server, how many more of its reads may reach the former primary.
    split_reads: BTreeMap<u32, u64>,
    /// The number of entries until the power fails.
    pub entries_until_power_loss: Option<u64>,
    /// True if the next entry cannot be written.
    pub fail_append: bool,
    /// True if the next entry is written, but its writer does not receive the result.
    pub lose_result: bool,
    /// The servers that cannot reach the database, with the newest entry that they can still read.
    isolated: BTreeMap<u32, u64>,
    /// True if writing an entry takes up to two seconds.
    pub is_slow: bool,
    /// True if only the reserved space is left.
    pub is_full: bool,
    /// True if the store has reserved some space for the time when the disk is full.
    is_reserved: bool,
    /// The longest lease that is confirmed before its sync, if the store does that.
    pub unsynced_lease_max: Option<Duration>,
    /// The number of the oldest entry that is not synced.
    unsynced_from: Option<u64>,
    /// True from the start of a server until its clean stop.
    is_in_use: bool,
    /// True from a power loss until a server has completed its pause.
    is_in_doubt: bool,
    /// True if confirmed entries have ever been lost.
    pub has_lost_entries: bool,
    /// True if a server has ever had to pause.
    pub has_paused: bool,
}

impl JournalState {
    /// Cuts a server off from the database. It still reads the entries that exist now.
    pub fn isolate(&mut self, server: u32) {
        let newest = self.entries.last_key_value().map_or(0, |(number, _)| *number);
        self.isolated.insert(server, newest);
    }

    #[must_use]
    pub fn exists(&self) -> bool {
        !self.entries.is_empty()
    }

    pub fn reconnect(&mut self, server: u32) {
        self.isolated.remove(&server);
    }

    /// Returns the header of the newest entry.
    #[must_use]
    pub fn newest(&self) -> Option<EntryHeader> {
        self.entries.last_key_value().map(|(_, (_, entry))| header_of(entry))
    }

    /// Returns to the state before the last `entries` were written, as a promoted replica does. That also undoes their
    /// trims. Returns the number of the newest entry that is left.
    pub fn roll_back(&mut self, entries: u64) -> u64 {
        let Some(mut newest) = self.newest() else { return 0 };
        for _ in 0..entries.min(newest.id.number) {
            let (previous, _) = self.archived(newest.store, newest.id);
            newest = header_of(&self.archived(newest.store, *previous).1);
        }
        self.entries = self.journal_at(&newest);
        self.has_lost_entries = true;
        for read in self.read_up_to.values_mut().filter(|read| **read > newest.id.number) {
            *read = newest.id.number;
            count(Event::LostAfterRead);
        }
        newest.id.number
    }

    /// Keeps the current history on a former primary, which answers some of the next reads of `servers`. Call this before
    /// [`roll_back`](Self::roll_back).
    pub fn fork(&mut self, servers: impl Iterator<Item = u32>, random: &Random) {
        self.former_entries = self.entries.clone();
        self.split_reads = servers.map(|server| (server, random.below(5))).collect();
    }

    /// Replaces the journal with a new one, although servers may be running.
    pub fn restore(&mut self, first_entry: &[u8]) {
        self.entries.clear();
        self.read_up_to.clear();
        self.split_reads.clear();
        self.insert(EntryId::default(), first_entry.to_vec(), EntryId::default());
    }

    fn insert(&mut self, id: EntryId, entry: Vec<u8>, after: EntryId) {
        let key = (header_of(&entry).store.store_id, id.number, id.writer);
        self.archive.insert(key, (after, entry.clone()));
        self.entries.insert(id.number, (id, entry));
    }

    fn archived(&self, store: StoreIdentity, id: EntryId) -> &(EntryId, Vec<u8>) {
        let found = self.archive.get(&(store.store_id, id.number, id.writer));
        found.unwrap_or_else(|| unreachable!("{id:?} was never written"))
    }

    /// Returns the entries from `newest.low` to `newest`, even if they have been trimmed or lost since.
    fn journal_at(&self, newest: &EntryHeader) -> Entries {
        let mut entries = BTreeMap::new();
        let mut id = newest.id;
        for number in (newest.low..=newest.id.number).rev() {
            let (previous, entry) = self.archived(newest.store, id);
            entries.insert(number, (id, entry.clone()));
            id = *previous;
        }
        entries
    }

    /// Begins the next process. If the previous one has not stopped cleanly, either it was killed, or a power loss has removed entries
    /// that were not synced. A torn entry counts as removed, as its checksum is wrong.
    fn begin_process(&mut self, random: &Random) {
        let was_in_use = std::mem::replace(&mut self.is_in_use, true);
        let unsynced_from = self.unsynced_from.take();
        if self.unsynced_lease_max.is_none() || !was_in_use || random.below(4) == 0 {
            return;
        }
        self.is_in_doubt = true;
        self.has_paused = true;
        if let Some(first) = unsynced_from {
            let unsynced = self.entries.range(first..).count() as u64;
            let lost = self.entries.split_off(&(first + random.below(unsynced + 1)));
            self.has_lost_entries |= !lost.is_empty();
        }
    }

    /// Returns the newest entry that the server can read.
    fn newest_for(&self, server: u32) -> Option<&(EntryId, Vec<u8>)> {
        let last = self.isolated.get(&server).copied().unwrap_or(u64::MAX);
        self.entries.range(..=last).next_back().map(|(_, entry)| entry)
    }
}

fn header_of(entry: &[u8]) -> EntryHeader {
    match EntryHeader::decode(entry) {
        Ok((header, _)) => header,
        Err(error) => unreachable!("a server wrote an unreadable entry: {error:?}"),
    }
}

/// The journal during one run of the server process. The shared [`JournalState`] outlives it.
#[derive(Clone)]
pub struct SimJournal {
    server: u32,
    is_shared: bool,
    state: Arc<Mutex<JournalState>>,
    has_power: Arc<AtomicBool>,
    random: Arc<Random>,
}

impl SimJournal {
    /// Turns the power on. Creates the journal if it is empty.
    pub fn power_on(
        server: u32,
        is_shared: bool,
        state: &Arc<Mutex<JournalState>>,
        identity: StoreIdentity,
        random: Random,
    ) -> Self {
        let journal = Self {
            server,
            is_shared,
            state: Arc::clone(state),
            has_power: Arc::new(AtomicBool::new(true)),
            random: Arc::new(random),
        };
        journal.state().begin_process(&journal.random);
        journal.state().read_up_to.remove(&server);
        journal.create(&first_entry(identity, &[]));
        journal
    }

    /// Returns a process's access to a database with several journals. [`with_state`](Self::with_state) chooses one.
    #[must_use]
    pub fn of_process(server: u32, random: Random) -> Self {
        Self {
            server,
            is_shared: true,
            state: Arc::default(),
            has_power: Arc::new(AtomicBool::new(true)),
            random: Arc::new(random),
        }
    }

    /// Returns the access of the same process to another journal.
    #[must_use]
    pub fn with_state(&self, state: Arc<Mutex<JournalState>>) -> Self {
        Self { state, ..self.clone() }
    }

    /// Adds the first entry. Returns false if the journal has entries already.
    pub fn create(&self, first_entry: &[u8]) -> bool {
        let mut state = self.state();
        let is_new = !state.exists();
        if is_new {
            state.insert(EntryId::default(), first_entry.to_vec(), EntryId::default());
        }
        is_new
    }

    /// Turns the power off. Nothing is written from now on, not even by destructors of the server.
    pub fn power_off(&self) {
        self.has_power.store(false, Ordering::SeqCst);
    }

    #[must_use]
    pub fn has_power(&self) -> bool {
        self.has_power.load(Ordering::SeqCst)
    }

    fn state(&self) -> MutexGuard<'_, JournalState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an entry without syncing it.
    fn write(&self, id: EntryId, entry: &[u8], after: EntryId) -> Result<(), DriverError> {
        self.check_power()?;
        let mut state = self.state();
        if state.isolated.contains_key(&self.server) {
            return Err(DriverError::Unknown("the simulated database is unreachable".to_owned()));
        }
        let newest = state.entries.last_key_value().map(|(_, (id, _))| *id);
        if newest == Some(id) {
            // A repeated attempt.
            return Ok(());
        }
        if newest != Some(after) {
            return Err(DriverError::Taken);
        }
        if let Some(left) = &mut state.entries_until_power_loss {
            if *left == 0 {
                state.entries_until_power_loss = None;
                self.power_off();
                // The entry may be complete nevertheless.
                if self.random.below(2) == 0 {
                    state.insert(id, entry.to_vec(), after);
                }
                return self.check_power();
            }
            *left -= 1;
        }
        if std::mem::take(&mut state.fail_append) {
            return Err(DriverError::Failed("the simulated disk failed a write".to_owned()));
        }
        if state.is_full && !std::mem::take(&mut state.is_reserved) {
            return Err(DriverError::Full);
        }
        let entry = if self.server == 1 {
            add_unknown_fields(entry)
        } else {
            entry.to_vec()
        };
        state.insert(id, entry, after);
        state.read_up_to.remove(&self.server);
        if std::mem::take(&mut state.lose_result) && self.is_shared {
            return Err(DriverError::Unknown("the simulated connection was lost".to_owned()));
        }
        Ok(())
    }

    /// Returns a page from entry number `from` on. It is empty if the primary that answers lacks the entry `required`.
    async fn read_page(&self, from: u64, required: Option<EntryId>) -> Result<Vec<Vec<u8>>, DriverError> {
        let mut page_entries = usize::MAX;
        if self.is_shared {
            page_entries = 1 << self.random.below(10);
            tokio::time::sleep(self.random.duration_below(Duration::from_millis(4))).await;
        }
        while self.state().stalled.contains(&self.server) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.check_readable()?;

        let mut state = self.state();
        let mut is_former = false;
        if let Some(left @ 1..) = state.split_reads.get_mut(&self.server) {
            *left -= 1;
            is_former = self.random.below(2) == 0;
        }
        let entries = if is_former {
            count(Event::FormerPrimaryRead);
            &state.former_entries
        } else {
            &state.entries
        };
        if required.is_some_and(|id| entries.get(&id.number).is_none_or(|(found, _)| *found != id)) {
            return Ok(Vec::new());
        }
        let page = Vec::from_iter(entries.range(from..).take(page_entries).map(|(_, entry)| entry.clone()));

        // The assignment of partitions has no active periods, and nobody tails it.
        if let (Some((first, entry)), Some((last, _))) = (page.first(), page.last())
            && !header_of(entry).periods.is_empty()
        {
            let read_up_to = state.read_up_to.entry(self.server).or_insert(last.number);
            if first.number > *read_up_to + 1 {
                count(Event::TailOvertaken);
            }
            *read_up_to = last.number.max(*read_up_to);
        }
        Ok(page.into_iter().map(|(_, entry)| entry).collect())
    }

    fn check_readable(&self) -> Result<(), DriverError> {
        self.check_power()?;
        if self.state().blind.contains(&self.server) {
            return Err(DriverError::Unknown("the simulated database is unreachable".to_owned()));
        }
        Ok(())
    }

    fn check_power(&self) -> Result<(), DriverError> {
        if self.has_power() {
            Ok(())
        } else {
            Err(DriverError::Failed("the simulated disk has no power".to_owned()))
        }
    }
}

impl JournalDriver for SimJournal {
    fn is_shared(&self) -> bool {
        self.is_shared
    }

    async fn newest(&self) -> Result<EntryHeader, DriverError> {
        self.check_readable()?;
        let state = self.state();
        let newest = state
            .newest_for(self.server)
            .map(|(_, entry)| EntryHeader::decode(entry));
        match newest {
            Some(header) => Ok(header?.0),
            None => Err(DriverError::Damaged("the journal is empty".to_owned())),
        }
    }

    async fn append(&self, id: EntryId, entry: &[u8], after: EntryId) -> Result<(), DriverError> {
        let max = Duration::from_millis(if self.state().is_slow { 2_000 } else { 4 });
        tokio::time::sleep(Duration::from_micros(100) + self.random.duration_below(max)).await;
        self.write(id, entry, after)?;
        self.state().unsynced_from = None;
        Ok(())
    }

    fn unsynced_lease_max(&self) -> Option<Duration> {
        self.state().unsynced_lease_max
    }

    async fn append_unsynced(&self, id: EntryId, entry: &[u8], after: EntryId) -> Result<(), DriverError> {
        self.write(id, entry, after)?;
        self.state().unsynced_from.get_or_insert(id.number);
        Ok(())
    }

    fn lost_lease_max(&self) -> Option<Duration> {
        let state = self.state();
        state.unsynced_lease_max.filter(|_| state.is_in_doubt)
    }

    fn end_doubt(&self) {
        if self.has_power() {
            self.state().is_in_doubt = false;
        }
    }

    fn finish(&self) {
        if self.has_power() {
            self.state().is_in_use = false;
        }
    }

    async fn read(&self, from: u64) -> Result<Vec<Vec<u8>>, DriverError> {
        self.read_page(from, None).await
    }

    async fn read_after(&self, last: EntryId) -> Result<Vec<Vec<u8>>, DriverError> {
        self.read_page(last.number + 1, Some(last)).await
    }

    fn check_loaded(&self, newest: &EntryHeader, is_warm: bool, compare: CompareWithColdLoad<'_>) {
        let journal = self.state().journal_at(newest);
        let entries = Vec::from_iter(journal.into_values().map(|(_, entry)| entry));
        assert_eq!(
            compare(&entries),
            Ok(()),
            "a takeover after {:?} differs from a cold load",
            newest.id
        );
        if self.is_shared {
            count(if is_warm {
                Event::WarmTakeover
            } else {
                Event::ColdTakeover
            });
        }
    }

    async fn trim(&self, low: u64, because: EntryId) {
        let mut state = self.state();
        let exists = state.entries.get(&because.number).is_some_and(|(id, _)| *id == because);
        // A power loss would undo the deletion together with the entry.
        if exists && state.unsynced_from.is_none() && self.has_power() {
            state.entries = state.entries.split_off(&low);
        }
    }

    fn reserve_space(&self) -> bool {
        let mut state = self.state();
        state.is_reserved |= !state.is_full;
        state.is_reserved
    }

    fn has_reserve(&self) -> bool {
        self.state().is_reserved
    }
}
