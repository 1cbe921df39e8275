//! A simulated database with the journals of several partitions and their assignment.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use ticketlock::internals::store::journal::{Database, DriverError, Journals};

use crate::journal::{JournalState, SimJournal};

/// The journals by name. They outlive the processes.
#[derive(Clone, Default)]
pub(super) struct Tables(Arc<Mutex<BTreeMap<String, Arc<Mutex<JournalState>>>>>);

impl Tables {
    /// Returns the database as a process of this partition sees it.
    pub(super) fn open(&self, partition: &'static str, process: SimJournal) -> Database<Access> {
        let tables = self.clone();
        Database(Access {
            tables,
            partition,
            process,
        })
    }

    /// Calls `visit` with the name and the state of each journal.
    pub(super) fn for_each(&self, mut visit: impl FnMut(&str, &mut JournalState)) {
        for (name, state) in self.0.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            visit(name, &mut state.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }
}

#[derive(Clone)]
pub(super) struct Access {
    tables: Tables,
    partition: &'static str,
    process: SimJournal,
}

impl Journals for Access {
    type Driver = SimJournal;

    fn partition(&self) -> &str {
        self.partition
    }

    fn driver(&self, name: &str) -> Result<SimJournal, DriverError> {
        let mut tables = self.tables.0.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(self
            .process
            .with_state(Arc::clone(tables.entry(name.to_owned()).or_default())))
    }

    async fn create(&self, name: &str, first_entry: &[u8]) -> Result<bool, DriverError> {
        Ok(self.driver(name)?.create(first_entry))
    }

    async fn names(&self) -> Result<Vec<String>, DriverError> {
        let mut names = Vec::new();
        self.tables
            .for_each(|name, state| names.extend(state.exists().then(|| name.to_owned())));
        Ok(names)
    }
}
