//! Exit codes of `ticketlock`. docs/reference/running-a-command.md documents them for users.

use std::process::{ExitCode, ExitStatus};

use std::os::unix::process::ExitStatusExt as _;
use ticketlock_client::{Error, FailureKind};

/// Wrong usage, or a value that the server rejects (EX_USAGE).
pub const USAGE: u8 = 64;
/// No server could be reached, or it is not ready or too old (EX_UNAVAILABLE).
pub const UNAVAILABLE: u8 = 69;
/// The lock was not acquired (EX_TEMPFAIL).
pub const NOT_ACQUIRED: u8 = 75;
/// The lock was acquired, but lost.
pub const LOST: u8 = 76;
/// The server's access rules deny the request (EX_NOPERM). If it rejects the access token itself, connecting fails,
/// which gives `UNAVAILABLE` instead.
const NOT_PERMITTED: u8 = 77;
/// The server cannot start with this configuration (EX_CONFIG).
const CONFIGURATION: u8 = 78;
/// The command exists, but cannot be run.
pub const NOT_EXECUTABLE: u8 = 126;
/// The command does not exist.
pub const NOT_FOUND: u8 = 127;

/// Marks an error in the configuration. Restarting the server does not help until the configuration is fixed.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ConfigurationError(pub anyhow::Error);

/// Returns the exit code for an error that ends the program.
pub fn code_of_error(error: &anyhow::Error) -> ExitCode {
    if error.is::<ConfigurationError>() {
        return ExitCode::from(CONFIGURATION);
    }
    match error.downcast_ref() {
        Some(client_error) => ExitCode::from(code_of_client_error(client_error)),
        None => ExitCode::FAILURE,
    }
}

/// Returns the exit code for an error of the client.
pub fn code_of_client_error(error: &Error) -> u8 {
    match error {
        Error::Argument(_) => USAGE,
        Error::NotAcquired { .. } => NOT_ACQUIRED,
        Error::Lost(_) => LOST,
        _ if error.reason() == "SERVER_TOO_OLD" => UNAVAILABLE,
        Error::Failed(failure) if !error.is_unavailable() => match failure.kind {
            FailureKind::InvalidArgument
            | FailureKind::AlreadyExists
            | FailureKind::FailedPrecondition
            | FailureKind::Unimplemented => USAGE,
            FailureKind::Exhausted => NOT_ACQUIRED,
            _ if ["UNAUTHENTICATED", "PERMISSION_DENIED"].contains(&error.reason()) => NOT_PERMITTED,
            _ => UNAVAILABLE,
        },
        _ => UNAVAILABLE,
    }
}

/// Returns the exit code that a shell would return for this status: 128+n if signal n ended the command.
pub fn code_of_status(status: ExitStatus) -> u8 {
    let code = match (status.code(), status.signal()) {
        (Some(code), _) => code,
        (None, Some(signal)) => 128 + signal,
        (None, None) => 1,
    };
    u8::try_from(code & 0xff).unwrap_or(1)
}

/// Runs a subcommand on a new Tokio runtime, and returns its exit code.
pub fn block_on(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?
        .block_on(work)
}
