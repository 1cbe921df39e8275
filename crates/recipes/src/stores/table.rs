//! The table of locks: the common code of the stores for MySQL and PostgreSQL.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::config_error::ConfigError;
use crate::request::database_key;
use crate::store::StoreError;
use crate::stores_config::check_table_name;

/// The time for which an expired row is kept. It must be longer than the duration of any statement.
pub(super) const EXPIRED_ROW_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// The number of lock requests between two deletions of expired rows. The first request also deletes them.
const REQUESTS_PER_CLEANUP: usize = 1_000;

/// The table that contains the locks of a store.
pub(super) struct Table {
    pub name: String,
    prefix: String,
    /// The number of lock requests so far.
    requests: AtomicUsize,
}

impl Table {
    pub fn new(section: &str, name: &str, prefix: &str) -> Result<Self, ConfigError> {
        check_table_name(section, name)?;
        Ok(Self {
            name: name.to_owned(),
            prefix: prefix.to_owned(),
            requests: AtomicUsize::default(),
        })
    }

    /// Inserts the name of the table into a template of a statement.
    pub fn statement(&self, template: &str) -> String {
        template.replace("{table}", &self.name)
    }

    /// Returns the value of the column `lock_key`, which is the key with its prefix.
    pub fn key(&self, key: &str) -> Result<String, StoreError> {
        database_key(&self.prefix, key)
    }

    /// Counts a request. Returns true if expired rows have to be deleted.
    pub fn has_to_clean_up(&self) -> bool {
        self.requests
            .fetch_add(1, Ordering::Relaxed)
            .is_multiple_of(REQUESTS_PER_CLEANUP)
    }
}

/// Converts a duration to a parameter of a statement.
pub(super) fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
