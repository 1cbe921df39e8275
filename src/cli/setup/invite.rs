//! The `ticketlock invite` subcommand, which creates, lists and revokes invitations.
//!
//! They are recorded in the store of a running server if all servers share it, and otherwise in the access file.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};
use ticketlock::internals::access::edit::{AccessText, ID_DIGITS, ListedToken};
use ticketlock::internals::access::hash;
use ticketlock::internals::access::stored::StoredEntries;
use ticketlock::internals::config::values::StoreUrl;
use ticketlock_input::without_secrets;

use super::access_file;
use super::access_store::AccessStore;
use super::destination::{self, Destination};
use super::layout::Layout;
use super::running_server;
use super::secret_output::print_secret;
use crate::cli::args::ServeArgs;
use crate::cli::args::connection::is_forbidden;
use crate::cli::args::setup::InviteArgs;
use crate::cli::invitation::Invitation;
use crate::cli::output::{
    counted, header, print_line, print_message, printable, quoted_name, shell_word, table, time_text,
};
use crate::cli::settings::{FILE_VARIABLE, Settings};

const NO_SERVER: &str =
    "no server with this configuration responds on its admin socket, or it has not been upgraded yet";
const RUN_ON_ACTIVE: &str = "Run this command on the active server's host, as root or the server's user. If the server \
     is running there, set admin-socket in its configuration";

/// Where changes are recorded.
enum Target<'a> {
    Store(AccessStore<'a>),
    File(&'a Path),
}

impl Target<'_> {
    async fn change<T>(&self, edit: impl FnMut(&mut AccessText) -> Result<T, String>) -> anyhow::Result<T> {
        match self {
            Self::Store(store) => store.change(edit).await,
            Self::File(path) => access_file::change(path, edit),
        }
    }
}

pub async fn run(args: &InviteArgs) -> anyhow::Result<ExitCode> {
    let layout = Layout::new(args.dir.as_deref())?;
    let server = read_server_settings(args, &layout)?;
    let path = server.access.as_deref().context(
        "no server configuration with an access file was found; run `ticketlock init NAME` first, or specify the \
         configuration with --dir or --config",
    )?;
    match AccessStore::find(&server, path).await? {
        Some(store) => use_store(store, args, &layout, &server, path).await?,
        None => use_file(args, &layout, &server, path).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn use_store(
    store: AccessStore<'_>,
    args: &InviteArgs,
    layout: &Layout,
    server: &ServeArgs,
    path: &Path,
) -> anyhow::Result<()> {
    match &args.identity {
        Some(name) if args.remove => remove(&Target::Store(store), name, args).await,
        Some(identity) => {
            create(
                &Target::Store(store),
                identity,
                args,
                destination::find(args, layout, server)?,
            )
            .await
        }
        None if args.export => {
            store.export().await?;
            print_line(&format!(
                "moved the stored invitations and removals into {}",
                path.display()
            ))?;
            print_copy_reminder(path);
            Ok(())
        }
        None => {
            let access = store.read().await?;
            if access.active_server.is_some() {
                print_message("the server on this host is a standby, so the list may lack recent changes");
            }
            list(&access.combined, Some(&access.stored))
        }
    }
}

async fn use_file(args: &InviteArgs, layout: &Layout, server: &ServeArgs, path: &Path) -> anyhow::Result<()> {
    // Fail here if the access file is missing, instead of letting `change` create it. With a relative path in a
    // variable, the new file would not be the one that the server reads.
    let access = access_file::read(path)?;
    let database = match &server.store {
        StoreUrl::Postgres(url) | StoreUrl::Etcd(url) => Some(url),
        StoreUrl::File(_) | StoreUrl::Memory => None,
    };
    let is_partition = |url: &String| url.split(['?', '&']).any(|part| part.starts_with("partition="));
    let lacks_store = database.is_some_and(|url| !is_partition(url));

    match &args.identity {
        Some(_) if args.remove && lacks_store => {
            bail!(
                "nothing was revoked, because the removal must reach the shared store, but {NO_SERVER}. {RUN_ON_ACTIVE}"
            )
        }
        Some(name) if args.remove => remove(&Target::File(path), name, args).await?,
        Some(identity) => {
            create(
                &Target::File(path),
                identity,
                args,
                destination::find(args, layout, server)?,
            )
            .await?
        }
        None if args.export => {
            let is_running = running_server::find(server, path).await.is_some();
            ensure!(is_running, "nothing was exported, because {NO_SERVER}. {RUN_ON_ACTIVE}");
            return Ok(print_line("the store has nothing to export")?);
        }
        None => {
            if lacks_store {
                print_message(&format!(
                    "warning: the list lacks stored invitations and removals, because {NO_SERVER}"
                ));
            }
            return list(&access, None);
        }
    }

    if lacks_store {
        print_message(&format!(
            "the invitation is only in the access file, because {NO_SERVER}"
        ));
    }
    if database.is_some() {
        print_copy_reminder(path);
    }
    Ok(())
}

fn print_copy_reminder(path: &Path) {
    print_message(&format!(
        "copy {} to every other server that shares this store, including standbys",
        path.display()
    ));
}

/// Reads the server's configuration file and environment variables as `serve` does.
fn read_server_settings(args: &InviteArgs, layout: &Layout) -> anyhow::Result<Box<ServeArgs>> {
    let mut config = None;
    let variable = std::env::var_os(FILE_VARIABLE).unwrap_or_default();
    let is_packaged = variable.is_empty() && layout.settings.exists();
    if args.config.is_some() || args.dir.is_some() || is_packaged {
        let file = args.config.as_ref().unwrap_or(&layout.settings);
        ensure!(
            !is_forbidden(file),
            "no permission to read the server configuration in {}; run this command with sudo",
            file.display()
        );
        config = Some(file.as_path());
    }

    let (server, _) = Settings::of_server(config)?;
    Ok(server)
}

async fn create(
    target: &Target<'_>,
    identity: &str,
    args: &InviteArgs,
    destination: Destination,
) -> anyhow::Result<()> {
    let mut invitation = Invitation::default();
    invitation.identity = identity.to_owned();
    invitation.token = access_file::random_token();
    invitation.endpoints = destination.endpoints;
    for authority in &destination.authorities {
        invitation.add_authority(authority);
    }
    let notes = target
        .change(|access| add_entries(access, args, &mut invitation))
        .await?;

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
    print_message(match target {
        Target::Store(_) => "the invitation is in the store, so it also works after a failover",
        Target::File(_) => "a running server accepts the invitation within 5 s",
    });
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

/// Adds the access token and the rules, and fills in the rest of the invitation. Returns notes about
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

    for prefix in &prefixes {
        notes.extend(warn_of_overlaps(access, identity, prefix));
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

/// Names the other identities that can use keys with this prefix, because `pay` also matches `payments/`.
fn warn_of_overlaps(access: &AccessText, identity: &str, prefix: &str) -> Option<String> {
    let overlaps = access.overlaps(identity, prefix).into_iter();
    let others = Vec::from_iter(overlaps.map(|(other, prefix)| format!("{other:?} ({})", quoted_name(prefix))));
    if others.is_empty() {
        return None;
    }
    Some(format!(
        "the prefix {} overlaps those of other identities, so {identity:?} shares keys with {}",
        quoted_name(prefix),
        others.join(", ")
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

/// Lists the tokens. With `stored`, also shows where each one is recorded.
fn list(access: &AccessText, stored: Option<&StoredEntries>) -> anyhow::Result<()> {
    let mut columns = vec!["ID", "IDENTITY", "EXPIRES"];
    columns.extend(stored.map(|_| "SOURCE"));
    columns.push("RIGHTS");

    let mut rows = vec![header(&columns)];
    for token in access.tokens() {
        let expires = match token.expires {
            None => "never".to_owned(),
            Some(_) if token.has_expired() => "expired".to_owned(),
            Some(end) => time_text(UNIX_EPOCH + Duration::from_secs(end)),
        };
        let mut row = vec![id_of(&token.sha256), printable(&token.identity), expires];
        if let Some(stored) = stored {
            let source = if stored.has_token(&token.sha256) {
                "store"
            } else {
                "file"
            };
            row.push(source.to_owned());
        }
        row.push(access.rights(&token.identity).join("; "));
        rows.push(row);
    }
    Ok(print_line(table(&rows).trim_end())?)
}

async fn remove(target: &Target<'_>, name: &str, args: &InviteArgs) -> anyhow::Result<()> {
    let edit = |access: &mut AccessText| {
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
        let mut notes = Vec::new();
        let identity = &first.identity;
        let rights = access.rights(identity).join("\n  ");
        if !valid_tokens(access, identity).is_empty() && !rights.is_empty() {
            notes.push(format!(
                "the remaining invitations for {identity:?} keep all permissions for\n  {rights}"
            ));
            notes.push(way_back(identity, args));
        }
        if access.has_workload(identity) {
            notes.push(format!(
                "warning: an [[issuer.workload]] still admits {identity:?}, with all its permissions; to revoke that \
                 too, delete the entry from the access file on every server"
            ));
        }
        let removed = format!("{} for {identity:?}", counted(tokens.len() as u64, "invitation"));
        Ok((removed, notes))
    };
    let (removed, notes) = target.change(edit).await?;

    for note in notes {
        print_message(&note);
    }
    let effect = match target {
        Target::Store(_) => "the removal is in the store, so it applies to all servers",
        Target::File(_) => "a running server applies the change within 5 s",
    };
    Ok(print_line(&format!("revoked {removed}; {effect}"))?)
}

fn id_of(sha256: &str) -> String {
    sha256.chars().take(ID_DIGITS).collect()
}
