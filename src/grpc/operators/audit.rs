//! The audit log: what operators have requested, and the results. An operation that cannot be recorded is refused.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::Access;
use rustix::io::Errno;
use serde_json::{Value, json};
use tonic::Request;

use crate::access::Caller;
use crate::grpc::net::connection::RequestConnection;
use crate::status::{ApiError, ErrorReason};
use crate::system::clock::{timestamp, unix_time};
use crate::text::printable_json;

/// The destination of the records.
pub struct AuditLog {
    /// The file is reopened for each record, which allows log rotation. `None` if records go to the server log.
    path: Option<PathBuf>,
    /// The next operation's number. It starts at the Unix time in microseconds, so that it does not repeat the numbers
    /// of an earlier process, whose records may no longer be readable. These numbers are still exact as JSON doubles.
    next_number: AtomicU64,
    /// The error of the latest write, unless [`check`](Self::check) can detect its cause without writing. This is a
    /// `std` mutex, because `parking_lot`'s would make this public type lose `RefUnwindSafe`.
    write_error: Mutex<Option<String>>,
}

/// An operation whose start is recorded.
pub struct AuditedOperation<'a> {
    log: &'a AuditLog,
    number: u64,
}

impl AuditLog {
    /// Checks if the file can be written, but does not create it. Without one, the records are part of the normal log.
    pub fn open(path: Option<&Path>) -> io::Result<Self> {
        if let Some(path) = path {
            check_writable(path)?;
        }
        Ok(Self {
            path: path.map(Path::to_owned),
            next_number: AtomicU64::new(u64::try_from(unix_time().as_micros()).unwrap_or_default()),
            write_error: Mutex::default(),
        })
    }

    /// Returns an error if the next write would probably fail, so that operators are warned before they need to act.
    pub(in crate::grpc) fn check(&self) -> Result<(), String> {
        let Some(path) = &self.path else { return Ok(()) };
        let checked = check_access(path).map_err(|error| error.to_string());
        let error = checked.err().or_else(|| self.write_error().clone());
        error.map_or(Ok(()), |error| Err(format!("{}: {error}", path.display())))
    }

    fn write_error(&self) -> MutexGuard<'_, Option<String>> {
        self.write_error.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the start of an operation with its details. If this fails, the operation must not be performed.
    pub fn start<T>(
        &self,
        request: &Request<T>,
        operation: &str,
        details: Value,
    ) -> Result<AuditedOperation<'_>, ApiError> {
        let client = match request.extensions().get() {
            Some(RequestConnection(connection)) => connection.address(),
            None => "unknown",
        };
        self.start_as(client, request.extensions().get(), operation, details)
    }

    /// As [`start`](Self::start), for an operation that the server performs itself.
    pub fn start_for(&self, client: &str, operation: &str, details: Value) -> Result<AuditedOperation<'_>, ApiError> {
        self.start_as(client, None, operation, details)
    }

    fn start_as(
        &self,
        client: &str,
        caller: Option<&Caller>,
        operation: &str,
        details: Value,
    ) -> Result<AuditedOperation<'_>, ApiError> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let mut record = json!({ "number": number, "operation": operation, "client": client, "request": details });
        if let (Some(identity), Some(fields)) = (caller.and_then(Caller::identity), record.as_object_mut()) {
            fields.insert("identity".to_owned(), identity.into());
            if let Some(jwt) = caller.and_then(Caller::jwt) {
                fields.insert("jwt".to_owned(), json!({ "iss": jwt.issuer, "sub": jwt.subject }));
            }
        }
        self.write(record).map_err(|error| {
            let text =
                format!("the operation was not performed because the server cannot write to the audit log: {error}");
            ApiError::new(ErrorReason::StoreUnavailable, text)
        })?;
        Ok(AuditedOperation { log: self, number })
    }

    fn write(&self, mut record: Value) -> io::Result<()> {
        if let Some(fields) = record.as_object_mut() {
            fields.insert("time".to_owned(), timestamp().into());
        }
        let record = printable_json(&record.to_string());
        let Some(path) = &self.path else {
            tracing::info!(target: "ticketlock::audit", "{record}");
            return Ok(());
        };

        let written = open(path).and_then(|mut file| file.write_all(format!("{record}\n").as_bytes()));
        let error = written.as_ref().err().filter(|_| check_access(path).is_ok());
        *self.write_error() = error.map(ToString::to_string);
        written
    }
}

/// Checks that records can be appended to the file, or that it can be created if it is missing.
fn check_writable(path: &Path) -> io::Result<()> {
    match OpenOptions::new().append(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => check_access(path),
        opened => opened.map(drop),
    }
}

/// Checks the permissions of the file, or those of its directory if it is missing. It does not open the file, because
/// closing a named pipe would end its reader's input.
fn check_access(path: &Path) -> io::Result<()> {
    match rustix::fs::access(path, Access::WRITE_OK) {
        Err(Errno::NOENT) => {
            let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
            let folder = folder.unwrap_or(Path::new("."));
            Ok(rustix::fs::access(folder, Access::WRITE_OK | Access::EXEC_OK)?)
        }
        result => Ok(result?),
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

impl AuditedOperation<'_> {
    /// Records the result, and returns it.
    pub(super) fn finish<T>(
        self,
        result: Result<T, impl Into<ApiError>>,
        describe: impl FnOnce(&T) -> Value,
    ) -> Result<T, ApiError> {
        let result = result.map_err(Into::into);
        match &result {
            Ok(value) => self.write_result(describe(value)),
            Err(error) => self.write_result(json!({ "error": error.reason().name() })),
        }
        result
    }

    /// Writes the result record. A write error is only logged, because the operation has already been performed.
    fn write_result(&self, described: Value) {
        if let Err(error) = self.log.write(json!({ "number": self.number, "result": described })) {
            tracing::error!(%error, number = self.number, "failed to write an operation's result to the audit log");
        }
    }
}
