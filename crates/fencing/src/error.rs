//! The error type of all adapters, so that an application can change the kind of resource without changing its error
//! handling.

use std::io;
use std::path::PathBuf;

use crate::TOKEN_MAX;

/// The error of a guarded read or write. Depending on the variant, the request had no effect or its result is unknown.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A later holder has already accessed the resource, so the caller has lost its lock. The caller must acquire the
    /// lock and read the data again. It must not repeat the write with a new token.
    #[error(
        "stale fencing token {given}: a later holder has accessed the resource, which now requires at least {seen}"
    )]
    Stale {
        /// The highest `lowest_valid` that the resource has seen.
        seen: u64,
        /// The token of the rejected request.
        given: u64,
    },
    /// The numbers cannot be those of a grant.
    #[error(
        "invalid fence: expected 1 <= lowest_valid <= token <= {TOKEN_MAX}, got token {token} and lowest_valid \
         {lowest_valid}"
    )]
    InvalidFence {
        /// The token that was passed.
        token: u64,
        /// The `lowest_valid` that was passed.
        lowest_valid: u64,
    },
    /// The resource has content, but no record of fencing tokens. If the content was never guarded, adopt it. If the
    /// record was lost, restore it together with its content; never create a new one.
    #[error(
        "{resource}: the content has no fencing token record; restore the content together with its record, or \
         adopt the content if it has never been protected by fencing"
    )]
    NoRecord {
        /// The path or name of the resource.
        resource: String,
    },
    /// The record of fencing tokens does not have the format of this crate, or a fence column contains NULL.
    #[error(
        "{resource}: the fencing token record is unreadable; for a file, restore the file together with its record; \
         for a row that has never been fenced, change the fence column from NULL to 0"
    )]
    Corrupt {
        /// The path or name of the resource.
        resource: String,
    },
    /// A file operation failed. If it was part of a write, the content may or may not have been written: read the file
    /// to find out.
    #[error("failed to {operation} {}: {source}", path.display())]
    Io {
        /// The operation as a verb, such as `read`.
        operation: &'static str,
        /// The path of the file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The name of a table or column cannot be quoted in every SQL dialect.
    #[error("{field} {name:?}: expected 1 to 63 characters from A-Z, a-z, 0-9 and _, not starting with a digit")]
    InvalidName {
        /// The kind of the name, such as `table`.
        field: &'static str,
        /// The name that was passed.
        name: String,
    },
    /// The table has no row with this key. Nothing was written.
    #[error("{table}: no row with this key")]
    Missing {
        /// The quoted name of the table.
        table: String,
    },
    /// A statement changed no row although the token is not stale. There are two possible causes. Either the row was
    /// inserted between two statements, and nothing was written; or the row already had all the new values, and the
    /// server did not count it as changed. To avoid the latter, connect with `CLIENT_FOUND_ROWS`.
    #[error(
        "{table}: no row was updated, although fencing token {given} is not stale (the minimum is {seen}); retry, \
         and if you use MySQL, connect with CLIENT_FOUND_ROWS"
    )]
    Undecided {
        /// The quoted name of the table.
        table: String,
        /// The highest `lowest_valid` that the row has seen.
        seen: u64,
        /// The token of the rejected request.
        given: u64,
    },
    /// Too many conditional writes in a row failed because other clients changed the object.
    #[cfg(feature = "object-store")]
    #[error(
        "{path}: {attempts} consecutive conditional writes failed because of concurrent changes; nothing was written"
    )]
    Contended {
        /// The path of the object.
        path: String,
        /// The number of failed writes.
        attempts: u32,
    },
    /// The store accepted a write although its condition was false. It does not support conditional writes and cannot
    /// be used.
    #[cfg(feature = "object-store")]
    #[error("the object store does not support conditional writes: it accepted {what}")]
    NoPreconditions {
        /// The write that the store should have rejected.
        what: &'static str,
    },
    /// The object store returned an error. If the request was a write, it may or may not have been applied: read the
    /// object to find out.
    #[cfg(feature = "object-store")]
    #[error(transparent)]
    Store(Box<object_store::Error>),
}

impl Error {
    /// Returns true if the caller has lost its lock, because a later holder has already accessed the resource.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        matches!(self, Self::Stale { .. })
    }
}

#[cfg(feature = "object-store")]
impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Self {
        Self::Store(Box::new(error))
    }
}
