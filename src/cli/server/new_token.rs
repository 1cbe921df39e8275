//! The subcommand `ticketlock new-token`, which creates a token for a client.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use ticketlock::access::{Access, hash};
use ticketlock_client::Error;
use ticketlock_client::platform::{OsRandom, Random as _};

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
    let mut random = [0; 32];
    OsRandom.fill(&mut random);
    let digits: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    let token = format!("tl1_{digits}");

    let mut entry = toml::Table::new();
    entry.insert("identity".to_owned(), args.identity.clone().into());
    entry.insert("sha256".to_owned(), hash(&token).into());
    if let Some(expires) = &args.expires {
        entry.insert("expires".to_owned(), expires.clone().into());
    }

    let name = args.access.display();
    let failed = || format!("cannot change {name}");
    let mut file = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&args.access)
        .with_context(failed)?;
    let earlier = String::from_utf8(ticketlock_input::read(&args.access).with_context(failed)?);
    let earlier = earlier.ok().context("save it as UTF-8").with_context(failed)?;

    let separator = if earlier.is_empty() || earlier.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    write!(file, "{separator}\n[[token]]\n{entry}").with_context(failed)?;
    if let Err(problem) = check_token(&args.access, &token) {
        // Remove the new entry again.
        file.set_len(earlier.len() as u64).with_context(failed)?;
        return Err(Error::Argument(problem).into());
    }

    print_line(&token)?;
    Ok(ExitCode::SUCCESS)
}

/// Checks that a server could load the access file, and would accept the token.
fn check_token(access_file: &Path, token: &str) -> Result<(), String> {
    let access = Access::load(access_file).map_err(|error| error.to_string())?;
    match Arc::new(access).authenticate(Some(&format!("Bearer {token}"))) {
        Ok(_) => Ok(()),
        Err(_) => Err("--expires: this date has already passed".to_owned()),
    }
}
