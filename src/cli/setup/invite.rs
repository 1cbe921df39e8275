//! The `ticketlock invite` subcommand, which creates, lists and revokes invitations. Only the access file records them.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};
use ticketlock::internals::access::edit::{AccessText, ListedToken};
use ticketlock::internals::access::hash;
use ticketlock::internals::config::values::StoreUrl;
use ticketlock_input::without_secrets;

use super::access_file;
use super::destination::{self, Destination};
use super::layout::Layout;
use super::secret_output::print_secret;
use crate::cli::args::connection::is_forbidden;
use crate::cli::args::setup::InviteArgs;
use crate::cli::args::{Command, ServeArgs};
use crate::cli::invitation::Invitation;
use crate::cli::output::{counted, header, print_line, print_message, printable, shell_word, table, time_text};
use crate::cli::settings::{FILE_VARIABLE, Settings, list_problems};

/// An invitation's ID is this many leading hex digits of its token's hash in the access file.
const ID_DIGITS: usize = 8;

pub fn run(args: &InviteArgs) -> anyhow::Result<ExitCode> {
    let layout = Layout::new(args.dir.as_deref())?;
    let server = read_server_settings(args, &layout)?;
    let path = server.access.as_deref().context(
        "no server configuration with an access file was found; run `ticketlock init NAME` first, or specify the \
         configuration with --dir or --config",
    )?;
    // Fail here if the access file is missing, instead of letting `change` create it. With a relative path in a
    // variable, the new file would not be the one that the server reads.
    let access = access_file::read(path)?;

    let Some(identity) = &args.identity else {
        return list(&access);
    };
    if args.remove {
        remove(path, identity, args)?;
    } else {
        create(path, identity, args, destination::find(args, &layout, &server)?)?;
    }

    if matches!(server.store, StoreUrl::Postgres(_) | StoreUrl::Etcd(_)) {
        print_message(&format!(
            "copy {} to every other server that shares this store, including standbys",
            path.display()
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads the server's configuration file and environment variables as `serve` does.
fn read_server_settings(args: &InviteArgs, layout: &Layout) -> anyhow::Result<Box<ServeArgs>> {
    let mut words: Vec<OsString> = vec!["ticketlock".into(), "serve".into()];
    let variable = std::env::var_os(FILE_VARIABLE).unwrap_or_default();
    let is_packaged = variable.is_empty() && layout.settings.exists();
    if args.config.is_some() || args.dir.is_some() || is_packaged {
        let file = args.config.as_ref().unwrap_or(&layout.settings);
        ensure!(
            !is_forbidden(file),
            "no permission to read the server configuration in {}; run this command with sudo",
            file.display()
        );
        words.push("--config".into());
        words.push(file.into());
    }

    let (parsed, settings) = Settings::read(words)?;
    match parsed.command {
        Command::Serve(server) if settings.problems.is_empty() => Ok(server),
        _ => bail!(
            "cannot load the server configuration: {}",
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
    let notes = access_file::change(path, |access| add_entries(access, args, &mut invitation))?;

    for note in notes {
        print_message(&note);
    }
    print_message(&format!(
        "invited {identity:?} to {} with permissions for\n  {}",
        invitation.endpoints.join(", "),
        invitation.rights.join("\n  ")
    ));
    if destination.authorities.is_empty() {
        print_message(
            "the client will use its system trust store; to include a private CA in the invitation, use --ca",
        );
    }
    print_message("a running server accepts the invitation within 5 s");
    print_message(
        "keep the invitation secret; on the client, paste it into `ticketlock join` or set it as TICKETLOCK_INVITATION",
    );

    print_secret(&invitation.to_line()).map_err(|error| {
        let id = id_of(&hash(&invitation.token));
        anyhow::anyhow!(
            "failed to print the invitation: {error}; revoke the invitation with --remove {id} and create a new one"
        )
    })
}

/// Adds the access token and the rules to the access file, and fills in the rest of the invitation. Returns notes about
/// where the resulting permissions differ from the options.
fn add_entries(access: &mut AccessText, args: &InviteArgs, invitation: &mut Invitation) -> Result<Vec<String>, String> {
    let identity = &invitation.identity;
    let earlier_tokens = valid_tokens(access, identity);
    let prefixes = stated_prefixes(args);

    // Only an access token proves an identity. If the identity has no valid token, no client can depend on its old
    // rules, so they can be replaced.
    let mut notes = Vec::new();
    if earlier_tokens.is_empty() && !prefixes.is_empty() {
        notes = remove_unused_rules(access, identity, args)?;
    }

    invitation.expires = access.add_token(identity, &invitation.token, args.expires.as_deref())?;
    for prefix in &prefixes {
        let gained = access.allow(identity, prefix, args.operator)?;
        if let Some(right) = gained
            && !earlier_tokens.is_empty()
        {
            return Err(format!(
                "identity {identity:?} already exists, so its existing access tokens would also gain permissions for \
                 {right}. Nothing was changed. Invite a new identity instead. To widen this one deliberately, add a \
                 [[rule]] for it to the access file, or revoke its invitations and then invite it again: {}",
                removal_command(identity, args)
            ));
        }
    }

    let mut warnings = Vec::from_iter(warn_of_longer_tokens(&earlier_tokens, invitation.expires));
    if !prefixes.is_empty() {
        let surplus = access.rights_beyond(identity, &prefixes, args.operator);
        for right in surplus.own {
            warnings.push(format!(
                "warning: in addition to the permissions you specified, {identity:?} keeps its permissions for {right}"
            ));
        }
        for right in surplus.of_everybody {
            notes.push(format!(
                "warning: regardless of the options you passed, every identity has permissions for {right}. To revoke \
                 those permissions, remove the rule for \"*\" from the access file"
            ));
        }
    }
    if !warnings.is_empty() {
        notes.extend(warnings);
        notes.push(way_back(identity, args));
    }

    invitation.rights = access.rights(identity);
    if invitation.rights.is_empty() {
        return Err(
            "this identity has no permissions yet; pass --prefix (for example, --prefix jobs/) or --operator"
                .to_owned(),
        );
    }
    Invitation::parse(&invitation.to_line()).map_err(|error| error.to_string())?;
    Ok(notes)
}

fn valid_tokens(access: &AccessText, identity: &str) -> Vec<ListedToken> {
    let mut tokens = access.tokens();
    tokens.retain(|token| token.identity == identity && !token.has_expired());
    tokens
}

/// Returns the prefixes to allow: those of `--prefix`, or the empty prefix for `--operator` alone. Returns none if
/// neither option is given.
fn stated_prefixes(args: &InviteArgs) -> Vec<String> {
    if args.prefix.is_empty() && args.operator {
        return vec![String::new()];
    }
    args.prefix.clone()
}

/// Removes the rules of earlier invitations. Returns a note for each one that went beyond the options.
fn remove_unused_rules(access: &mut AccessText, identity: &str, args: &InviteArgs) -> Result<Vec<String>, String> {
    let prefixes = stated_prefixes(args);
    let before = access.rights_beyond(identity, &prefixes, args.operator).own;
    access.remove_invited_rules(identity)?;
    let after = access.rights_beyond(identity, &prefixes, args.operator).own;

    let removed = before.iter().filter(|right| !after.contains(right));
    let note = |right| {
        format!(
            "{identity:?} had no valid access token, so the permissions you specified replace \
             its previous rule for {right}"
        )
    };
    Ok(removed.map(note).collect())
}

/// Warns about the identity's other access tokens that expire later than the new invitation, and so keep its
/// permissions usable.
fn warn_of_longer_tokens(tokens: &[ListedToken], end: Option<u64>) -> Option<String> {
    let end = end?;
    let longer = tokens
        .iter()
        .filter(|token| token.expires.is_none_or(|other| other > end));
    let ids = Vec::from_iter(longer.map(|token| id_of(&token.sha256)));
    if ids.is_empty() {
        return None;
    }
    Some(format!(
        "warning: the identity keeps these permissions after the --expires date, because its other invitations are \
         valid for longer: {}",
        ids.join(", ")
    ))
}

/// Explains how to reduce an identity's permissions.
fn way_back(identity: &str, args: &InviteArgs) -> String {
    format!(
        "all invitations for an identity share the same permissions. To reduce the permissions, edit the access file, \
        or revoke all of the identity's invitations and then invite it again: {}",
        removal_command(identity, args)
    )
}

/// Returns the command that revokes all of an identity's invitations on the same server.
fn removal_command(identity: &str, args: &InviteArgs) -> String {
    let mut command = "ticketlock invite".to_owned();
    for (option, path) in [("dir", &args.dir), ("config", &args.config)] {
        if let Some(path) = path {
            command += &format!(" --{option}={}", shell_word(&path.to_string_lossy()));
        }
    }
    let separator = if identity.starts_with('-') { "-- " } else { "" };
    format!("{command} --remove {separator}{}", shell_word(identity))
}

fn list(access: &AccessText) -> anyhow::Result<ExitCode> {
    let mut rows = vec![header(&["ID", "IDENTITY", "EXPIRES", "RIGHTS"])];
    for token in access.tokens() {
        let expires = match token.expires {
            None => "never".to_owned(),
            Some(_) if token.has_expired() => "expired".to_owned(),
            Some(end) => time_text(UNIX_EPOCH + Duration::from_secs(end)),
        };
        let rights = access.rights(&token.identity).join("; ");
        rows.push(vec![id_of(&token.sha256), printable(&token.identity), expires, rights]);
    }
    print_line(table(&rows).trim_end())?;
    Ok(ExitCode::SUCCESS)
}

fn remove(path: &Path, name: &str, args: &InviteArgs) -> anyhow::Result<()> {
    let mut notes = Vec::new();
    let removed = access_file::change(path, |access| {
        let mut tokens = access.tokens();
        tokens.retain(|token| token.identity == name || id_of(&token.sha256) == name);
        let Some(first) = tokens.first() else {
            let name = without_secrets(name);
            return Err(format!(
                "--remove: no invitation matches the identity or ID {name:?}; use --list to see all invitations"
            ));
        };

        for token in &tokens {
            access.remove_token(token)?;
        }
        let identity = &first.identity;
        let rights = access.rights(identity).join("\n  ");
        if !valid_tokens(access, identity).is_empty() && !rights.is_empty() {
            notes.push(format!(
                "the remaining invitations for {identity:?} keep all permissions for\n  {rights}"
            ));
            notes.push(way_back(identity, args));
        }
        Ok(format!(
            "{} for {:?}",
            counted(tokens.len() as u64, "invitation"),
            first.identity
        ))
    })?;

    for note in notes {
        print_message(&note);
    }
    Ok(print_line(&format!(
        "revoked {removed}; a running server applies the change within 5 s"
    ))?)
}

fn id_of(sha256: &str) -> String {
    sha256.chars().take(ID_DIGITS).collect()
}
