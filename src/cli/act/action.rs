//! What the subcommands of operators have in common: the way to the server, and the line with the result.

use std::io::Write as _;
use std::process::ExitCode;

use ticketlock_client::{Client, Error};

use crate::cli::args::connection::ConnectionArgs;
use crate::cli::client::{connect, operator_builder};
use crate::cli::output::{Format, print_json, printable};

/// Acts over the socket of the server. The token is only used if that is not possible, because it could be invalid.
pub async fn as_operator<T>(
    connection: &ConnectionArgs,
    act: impl AsyncFn(&Client) -> Result<T, Error>,
) -> anyhow::Result<T> {
    let had_no_effect = |error: &Error| {
        matches!(error, Error::Connect(_)) || ["UNIMPLEMENTED", "PERMISSION_DENIED"].contains(&error.reason())
    };
    match act(&operator_builder(connection).connect().await?).await {
        Err(error) if had_no_effect(&error) && connection.server.credentials.has_token() => {
            Ok(act(&connect(connection).await?).await?)
        }
        result => Ok(result?),
    }
}

pub fn print_result(
    format: Format,
    key: &str,
    message: &str,
    object: &serde_json::Value,
    code: u8,
) -> anyhow::Result<ExitCode> {
    match format {
        Format::Json => print_json(object)?,
        Format::Table if code == 0 => writeln!(std::io::stdout().lock(), "{}: {}", printable(key), printable(message))?,
        Format::Table => writeln!(
            std::io::stderr().lock(),
            "ticketlock: {}: {}",
            printable(key),
            printable(message)
        )?,
    }
    Ok(ExitCode::from(code))
}
