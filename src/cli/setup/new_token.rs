//! The subcommand `ticketlock new-token`, which creates a token for a client.

use std::path::PathBuf;
use std::process::ExitCode;

use super::access_file;
use super::secret_output::print_secret;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  ticketlock new-token deploy --access access.toml > deploy.token\n\nThe client uses the \
                  access token with TICKETLOCK_TOKEN_FILE=deploy.token."
)]
pub struct NewTokenArgs {
    /// Identity of the client. It is prepended to the owner name of the client's locks.
    pub identity: String,
    /// Access file used by `serve --access`. The token's hash is added to it.
    #[arg(long, env = "TICKETLOCK_ACCESS", value_name = "FILE")]
    pub access: PathBuf,
    /// Expiry date of the access token, such as 2027-01-31. It expires at the start of that day, in UTC. Default:
    /// never.
    #[arg(long, value_name = "DATE")]
    pub expires: Option<String>,
}

/// Adds the hash of a new token to the access file, and prints the token.
pub fn run(args: &NewTokenArgs) -> anyhow::Result<ExitCode> {
    let token = access_file::random_token();
    access_file::change(&args.access, |access| {
        access.add_token(&args.identity, &token, args.expires.as_deref())
    })?;
    print_secret(&token).map_err(|error| {
        anyhow::anyhow!(
            "failed to print the access token: {error}; remove the last [[token]] from {} and create a new one",
            args.access.display()
        )
    })?;
    Ok(ExitCode::SUCCESS)
}
