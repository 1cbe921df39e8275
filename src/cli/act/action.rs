//! Helpers shared by the operator subcommands: connecting, asking for confirmation, and printing the result.

use std::io::Write as _;
use std::process::ExitCode;

use ticketlock_client::{Client, Error, LockInfo};

use crate::cli::args::connection::ConnectionArgs;
use crate::cli::client::{connect, connect_as_identity, operator_builder};
use crate::cli::output::{Format, print_json, printable};
use crate::cli::standby;

/// Runs the operator action `act`, with the access token if there is one. If the token is unusable, falls back to the
/// admin socket, which needs none. The token's error is returned only if that fallback is unavailable too.
pub async fn as_operator<T>(
    connection: &ConnectionArgs,
    act: impl AsyncFn(&Client) -> Result<T, Error>,
) -> anyhow::Result<T> {
    let had_no_effect = |error: &Error| {
        let reasons = ["UNIMPLEMENTED", "UNAUTHENTICATED", "PERMISSION_DENIED"];
        matches!(error, Error::Connect(_)) || reasons.contains(&error.reason())
    };

    // Order: connect without the token first, so that a server that is down costs one connect timeout instead of two.
    let without_token = operator_builder(connection).connect().await?;
    if !connection.server.credentials.has_token() {
        return Ok(act(&without_token).await?);
    }

    standby::mention(&connection.server, &without_token).await;
    let token_error = match connect_as_identity(connection).await {
        Ok(with_token) => match act(&with_token).await {
            // The key may belong to a partition that does not know the token, so fall back here too.
            Err(error) if matches!(error, Error::Connect(_)) || error.reason() == "UNAUTHENTICATED" => error.into(),
            result => return Ok(result?),
        },
        Err(error) => error,
    };

    match act(&without_token).await {
        Err(error) if had_no_effect(&error) => Err(token_error),
        result => Ok(result?),
    }
}

/// Prints `object` as JSON, or `message` for people, and returns `code`. The message goes to standard error unless the
/// code is 0.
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

/// Reads a lock's state for a confirmation prompt. Returns `None` on failure, because an operator need not have
/// permission to inspect the key.
pub async fn read_state(connection: &ConnectionArgs, key: &str) -> Option<LockInfo> {
    let client = connect(connection).await.ok()?;
    client.get(key).await.ok()
}

/// Asks for confirmation on the terminal.
pub fn confirm(question: &str) -> anyhow::Result<bool> {
    let mut stderr = std::io::stderr().lock();
    write!(stderr, "{} [y/N] ", printable(question))?;
    stderr.flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
