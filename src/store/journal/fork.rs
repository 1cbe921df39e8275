//! Detects a forked journal: a table that contains the entries of two stores.
//!
//! This happens if a server creates an empty store in a table, and `pg_restore` then adds the rows of another. An append
//! checks only its predecessor, so this server would keep extending its own entries while the next server to start
//! continues the restored ones.

use std::sync::{Arc, Weak};

use super::entry::{EntryHeader, StoreIdentity};
use super::inbox::{Inbox, WriterRequest};
use crate::store::types::Role;
use crate::sync::watch;

/// Lets a periodic task report the database's newest entry to the writer.
pub(in crate::store) struct ForkCheck {
    inbox: Weak<Inbox>,
    role: watch::Receiver<Role>,
}

impl ForkCheck {
    pub(super) fn new(inbox: &Arc<Inbox>, role: watch::Receiver<Role>) -> Self {
        let inbox = Arc::downgrade(inbox);
        Self { inbox, role }
    }

    /// Only an active server needs the check. A standby compares the headers that it polls.
    pub(in crate::store) fn is_needed(&self) -> bool {
        self.inbox.strong_count() > 0 && *self.role.borrow() == Role::Active
    }

    /// Fails the store if `newest` proves a fork. The writer decides, because only it knows its own newest entry.
    pub(in crate::store) fn report(&self, newest: EntryHeader) {
        if let Some(inbox) = self.inbox.upgrade() {
            inbox.push(WriterRequest::CheckFork(Box::new(newest)));
        }
    }
}

/// Returns why the store must fail if one of the `requests` reports another store's entry that is later than `own`, the
/// writer's newest entry.
pub(super) fn find_fork(requests: &[WriterRequest], own: &EntryHeader) -> Option<String> {
    requests.iter().find_map(|request| match request {
        WriterRequest::CheckFork(found) if found.id.number > own.id.number => describe_fork(found, own.store),
        _ => None,
    })
}

/// Returns why the store must fail if `found` does not belong to this server's `own` store.
pub(super) fn describe_fork(found: &EntryHeader, own: StoreIdentity) -> Option<String> {
    (found.store.store_id != own.store_id).then(|| {
        format!(
            "the journal has forked: entry {} belongs to a different store, probably because a dump or a backup was \
             restored while this server was running. Stop the jobs that got their locks from the previous store, \
             because the restored one does not know those locks. The server that was active logs each one as a \
             forgotten holder",
            found.id.number
        )
    })
}
