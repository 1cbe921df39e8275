//! The subcommand `ticketlock new-token`, which creates a token for a client.

use std::path::PathBuf;
use std::process::ExitCode;

use super::access_file;
use crate::cli::output::print_line;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  ticketlock new-token deploy --access access.toml > deploy.token\n\nThe client uses it with \
                  TICKETLOCK_TOKEN_FILE=deploy.token."
)]
pub struct NewTokenArgs {
    /// Name of the client. It becomes the first part of the owner of its locks.
    pub identity: String,
    /// File of `serve --access`. The hash of the token is added to it.
    #[arg(long, env = "TICKETLOCK_ACCESS", value_name = "FILE")]
    pub access: PathBuf,
    /// Date from which the token is not valid any more, in UTC, such as 2027-01-31. Default: it never expires.
    #[arg(long, value_name = "DATE")]
    pub expires: Option<String>,
}

/// Adds the hash of a new token to the access file, and prints the token.
pub fn run(args: &NewTokenArgs) -> anyhow::Result<ExitCode> {
    let token = access_file::random_token();
    access_file::change(&args.access, |access| {
        access.add_token(&args.identity, &token, args.expires.as_deref())
    })?;
    print_line(&token)?;
    Ok(ExitCode::SUCCESS)
}
