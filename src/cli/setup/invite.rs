//! The subcommand `ticketlock invite`, which creates, lists and ends invitations. Only the access file records them.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};
use rustix::fs::{FileType, Mode, fchmod, fstat};
use ticketlock::access::edit::AccessText;
use ticketlock::access::hash;
use ticketlock::clock::unix_seconds;
use ticketlock::config::values::StoreUrl;
use ticketlock_input::without_secrets;

use super::access_file;
use super::destination::{self, Destination};
use super::layout::Layout;
use crate::cli::args::connection::is_forbidden;
use crate::cli::args::setup::InviteArgs;
use crate::cli::args::{Command, ServeArgs};
use crate::cli::invitation::Invitation;
use crate::cli::output::{counted, header, print_line, print_message, printable, table, time_text};
use crate::cli::settings::{FILE_VARIABLE, Settings, list_problems};

/// The id of an invitation is the start of its hash in the access file.
const ID_DIGITS: usize = 8;

pub fn run(args: &InviteArgs) -> anyhow::Result<ExitCode> {
    let layout = Layout::new(args.dir.as_deref())?;
    let server = read_server_settings(args, &layout)?;
    let path = server.access.as_deref().context(
        "found no server with an access file; run `ticketlock init NAME` first, \
         or name its settings with --dir or --config",
    )?;
    // With a relative path, a new file would not be the one that the server reads.
    let access = access_file::read(path)?;

    let Some(identity) = &args.identity else {
        return list(&access);
    };
    if args.remove {
        remove(path, identity)?;
    } else {
        create(path, identity, args, destination::find(args, &layout, &server)?)?;
    }

    if matches!(server.store, StoreUrl::Postgres(_) | StoreUrl::Etcd(_)) {
        print_message(&format!(
            "copy {} to each other server of this store, such as a standby",
            path.display()
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads the file and the variables as `serve` does.
fn read_server_settings(args: &InviteArgs, layout: &Layout) -> anyhow::Result<Box<ServeArgs>> {
    let mut words: Vec<OsString> = vec!["ticketlock".into(), "serve".into()];
    let variable = std::env::var_os(FILE_VARIABLE).unwrap_or_default();
    let is_packaged = variable.is_empty() && layout.settings.exists();
    if args.config.is_some() || args.dir.is_some() || is_packaged {
        let file = args.config.as_ref().unwrap_or(&layout.settings);
        ensure!(
            !is_forbidden(file),
            "this user may not read the server's settings in {}; run this command with sudo",
            file.display()
        );
        words.push("--config".into());
        words.push(file.into());
    }

    let (parsed, settings) = Settings::read(words)?;
    match parsed.command {
        Command::Serve(server) if settings.problems.is_empty() => Ok(server),
        _ => bail!(
            "cannot read the server's settings: {}",
            list_problems(&settings.problems)
        ),
    }
}

fn create(path: &Path, identity: &str, args: &InviteArgs, destination: Destination) -> anyhow::Result<()> {
    let mut invitation = Invitation::default();
    invitation.identity = identity.to_owned();
    invitation.token = access_file::random_token();
    invitation.endpoints = destination.endpoints;
    for authority in &destination.authorities {
        invitation.add_authority(authority);
    }
    let gained = access_file::change(path, |access| add_entries(access, args, &mut invitation))?;

    for right in gained {
        print_message(&format!(
            "warning: {identity:?} exists, and its earlier access tokens also gain {right}"
        ));
    }
    print_message(&format!(
        "invited {identity:?} to {}, for\n  {}",
        invitation.endpoints.join(", "),
        invitation.rights.join("\n  ")
    ));
    if destination.authorities.is_empty() {
        print_message("the client will trust the authorities of its system; to send it a private one, use --ca");
    }
    print_message("keep the line secret, and give it to `ticketlock join`, or put it into TICKETLOCK_INVITATION");

    protect_output();
    // Unlike for other commands, a closed output is a failure.
    print_line(&invitation.to_line()).map_err(|error| {
        let id = id_of(&hash(&invitation.token));
        anyhow::anyhow!("cannot print the invitation: {error}; end it with --remove {id}, and create another")
    })
}

/// Adds the access token and the rules, and completes the invitation. Returns what earlier access tokens gain.
fn add_entries(access: &mut AccessText, args: &InviteArgs, invitation: &mut Invitation) -> Result<Vec<String>, String> {
    let identity = &invitation.identity;
    let exists = access.tokens().iter().any(|token| token.identity == *identity);
    invitation.expires = access.add_token(identity, &invitation.token, args.expires.as_deref())?;

    let mut prefixes = args.prefix.clone();
    if prefixes.is_empty() && args.operator {
        prefixes.push(String::new());
    }
    let mut gained = Vec::new();
    for prefix in &prefixes {
        gained.extend(access.allow(identity, prefix, args.operator)?);
    }

    invitation.rights = access.rights(identity);
    if invitation.rights.is_empty() {
        return Err("this identity has no rights yet; add --prefix, such as --prefix jobs/, or --operator".to_owned());
    }
    Invitation::parse(&invitation.to_line()).map_err(|error| error.to_string())?;
    Ok(if exists { gained } else { Vec::new() })
}

/// With `>FILE`, the shell usually creates a file that everybody can read.
fn protect_output() {
    let output = std::io::stdout();
    let is_file = fstat(&output).is_ok_and(|status| FileType::from_raw_mode(status.st_mode) == FileType::RegularFile);
    if is_file && let Err(error) = fchmod(&output, Mode::RUSR | Mode::WUSR) {
        print_message(&format!(
            "warning: others may be able to read the file with the invitation: {error}"
        ));
    }
}

fn list(access: &AccessText) -> anyhow::Result<ExitCode> {
    let mut rows = vec![header(&["ID", "IDENTITY", "EXPIRES", "RIGHTS"])];
    for token in access.tokens() {
        let expires = match token.expires {
            None => "never".to_owned(),
            Some(end) if end <= unix_seconds() => "expired".to_owned(),
            Some(end) => time_text(UNIX_EPOCH + Duration::from_secs(end)),
        };
        let rights = access.rights(&token.identity).join("; ");
        rows.push(vec![id_of(&token.sha256), printable(&token.identity), expires, rights]);
    }
    print_line(table(&rows).trim_end())?;
    Ok(ExitCode::SUCCESS)
}

fn remove(path: &Path, name: &str) -> anyhow::Result<()> {
    let removed = access_file::change(path, |access| {
        let mut tokens = access.tokens();
        tokens.retain(|token| token.identity == name || id_of(&token.sha256) == name);
        let Some(first) = tokens.first() else {
            let name = without_secrets(name);
            return Err(format!(
                "--remove: no invitation has the identity or the id {name:?}; --list shows them"
            ));
        };

        for token in &tokens {
            access.remove_token(token)?;
        }
        Ok(format!(
            "{} of {:?}",
            counted(tokens.len() as u64, "invitation"),
            first.identity
        ))
    })?;
    Ok(print_line(&format!(
        "removed {removed}; a running server applies this within 10 s"
    ))?)
}

fn id_of(sha256: &str) -> String {
    sha256.chars().take(ID_DIGITS).collect()
}
