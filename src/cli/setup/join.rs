//! The `ticketlock join` subcommand, which tests an invitation, and saves it as the client configuration of a host or
//! user.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::join_all;
use rustix::process::geteuid;
use ticketlock::internals::system::clock::{Clock, rfc3339};
use ticketlock_client::{ClientTls, Error};
use ticketlock_input::{pem, without_secrets};

use super::account::Account;
use super::certificates::to_pem;
use super::files::{self, Ownership, PRIVATE, PUBLIC};
use super::layout::CLIENT_SETTINGS;
use super::prompt::read_invitation;
use super::settings_file::SettingsFile;
use crate::cli::act::action::confirm;
use crate::cli::args::connection::{ACCOUNTS_FOLDER, FILE_IN_HOME, HOST_FILE, builder_for, client_files, user_file};
use crate::cli::args::setup::JoinArgs;
use crate::cli::client::RETRY_PAUSE;
use crate::cli::invitation::{Invitation, parse_unexpired};
use crate::cli::output::{print_line, print_message, printable, shell_word};
use crate::cli::read::survey;

/// These file names differ from the server's, because both sets of files can be in the same directory.
const AUTHORITY: &str = "client-ca.pem";
const TOKEN: &str = "client.token";
const VARIABLES: &str = "client.env";
const WITHOUT_HOME: &str = "For an account without a home directory, run `sudo ticketlock join --user NAME`";
/// How long to retry a rejected invitation. A server reloads its access file every 5 s, so it may not know a new token
/// yet.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(12);

pub async fn run(args: JoinArgs) -> anyhow::Result<ExitCode> {
    if !args.misplaced.is_empty() {
        let problem = "`join` takes no arguments because other users can see the command line. Run \
            `ticketlock join` and paste the invitation at the prompt. If you just passed an invitation as an argument, \
            revoke it with `ticketlock invite --remove` and create a new one";
        return Err(Error::Argument(problem.to_owned()).into());
    }
    let account = find_account(&args)?;
    let (path, folder_mode) = match &account {
        Some(account) => (account_file(account)?, 0o755),
        None if geteuid().is_root() => (PathBuf::from(HOST_FILE), 0o755),
        None => (
            user_file().with_context(|| format!("this user has no home directory; set HOME. {WITHOUT_HOME}"))?,
            0o700,
        ),
    };
    ensure!(
        args.config.is_none(),
        "--config: not supported by `join`, which always writes {}; remove the option",
        path.display()
    );

    let invitation = parse_unexpired(&read_invitation()?).map_err(|error| Error::Argument(error.to_string()))?;
    let tls = tls_of(&invitation, &SettingsFile::read(&path)?)?;
    let url = try_connection(&invitation, &tls).await?;

    let folder = path.parent().unwrap_or(&path);
    let _lock = match files::lock_folder(folder, folder_mode) {
        Err(error) if !geteuid().is_root() => bail!("{error:#}. {WITHOUT_HOME}"),
        locked => locked?,
    };
    let settings = SettingsFile::read(&path)?;
    if !args.replace
        && let Some(conflict) = find_conflict(&invitation, &settings)
    {
        let is_confirmed =
            std::io::stdin().is_terminal() && confirm(&format!("{conflict}. Use the invitation instead?"))?;
        ensure!(
            is_confirmed,
            "{conflict}; to use the invitation instead, run `join` again with --replace"
        );
    }

    save(&invitation, folder, settings, account.as_ref())?;
    print_line(&describe(&invitation, folder, &url, account.as_ref()))?;
    if let Some(expires) = invitation.expires {
        print_message(&format!(
            "the access token expires at {}; to keep your locks, join with a new invitation before then",
            rfc3339(expires)
        ));
    }
    warn_about_stores(&invitation, &tls, &url).await;
    if account.is_none() {
        warn_about_variables(&invitation);
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the account of `--user`, unless that is the caller's own.
fn find_account(args: &JoinArgs) -> anyhow::Result<Option<Account>> {
    let Some(name) = &args.user else { return Ok(None) };
    let Some(account) = Account::find(name) else {
        let name = without_secrets(name);
        let problem = format!(
            "--user: account {name:?} does not exist on this host; check the name, or create the account first"
        );
        return Err(Error::Argument(problem).into());
    };
    if account.user == geteuid().as_raw() {
        return Ok(None);
    }
    ensure!(
        geteuid().is_root(),
        "--user: only root can join for another account; use sudo"
    );
    Ok(Some(account))
}

/// Returns the path of an account's client configuration. Fails if the CLI would not use that file when run as the
/// account.
///
/// The directory belongs to root, so that the account can neither redirect root's writes with a symlink nor inject
/// variables into a systemd unit that loads this file as its environment.
fn account_file(account: &Account) -> anyhow::Result<PathBuf> {
    let name = &account.name;
    if let Some(own) = account.home().map(|home| home.join(FILE_IN_HOME)) {
        ensure!(
            !own.exists(),
            "--user: {} would take precedence over the new configuration; move it elsewhere, or run `ticketlock join` \
             as {name}",
            own.display()
        );
    }

    let folder = Path::new(ACCOUNTS_FOLDER).join(name);
    for parent in folder.ancestors() {
        if let Ok(ownership) = Ownership::of(parent) {
            ensure!(
                account.may_enter(ownership),
                "--user: {name} cannot access directory {}; run `chmod a+x` on that directory",
                parent.display()
            );
        }
    }
    Ok(folder.join(CLIENT_SETTINGS))
}

async fn warn_about_stores(invitation: &Invitation, tls: &ClientTls, active_url: &str) {
    let mut urls = invitation.endpoints.clone();
    if !urls.iter().any(|url| url == active_url) {
        urls.push(active_url.to_owned());
    }
    // This needs no access token, which a standby may not know yet.
    let ask = |url| survey::ask(url, |builder| Ok(builder.tls(tls.clone())));
    let answers = join_all(urls.iter().map(String::as_str).map(ask)).await;
    for finding in survey::find_conflicts(answers.iter().flatten()) {
        print_message(&format!("warning: {}", printable(&finding.message)));
    }
}

fn warn_about_variables(invitation: &Invitation) {
    let endpoints = invitation.endpoints.join(",");
    for setting in ["endpoint", "ca", "token", "token-file", "config", "invitation"] {
        let variable = variable_of(setting);
        if std::env::var_os(&variable).is_some_and(|value| value != endpoints.as_str()) {
            print_message(&format!(
                "warning: environment variable {variable} is set and overrides the saved configuration"
            ));
        }
    }
}

fn tls_of(invitation: &Invitation, settings: &SettingsFile) -> anyhow::Result<ClientTls> {
    let mut tls = ClientTls::new().ca_certificates(invitation.authorities());
    if let (Some(certificate), Some(key)) = (settings.get_path("cert")?, settings.get_path("cert-key")?) {
        tls = tls.certificate(certificate, key);
    }
    Ok(tls)
}

/// Returns the URL of the active server, after it has accepted the access token.
async fn try_connection(invitation: &Invitation, tls: &ClientTls) -> anyhow::Result<String> {
    let clock = Clock::new();
    let end = clock.now().after(RELOAD_TIMEOUT);
    loop {
        let builder = builder_for(&invitation.endpoints).tls(tls.clone());
        let error = match builder.token(&invitation.token)?.connect().await {
            Ok(client) => return Ok(client.server_url()),
            Err(error) if matches!(error.reason(), "DIFFERENT_STORES" | "SERVER_TOO_OLD") => {
                return Err(error).context("failed to join");
            }
            Err(error) => error,
        };

        let is_refused =
            matches!(&error, Error::Connect(failures) if failures.iter().any(|failure| !failure.is_retryable));
        if !is_refused && invitation.authorities().is_empty() {
            return Err(error).context(
                "failed to join; check that the server in the invitation is running. If it uses a private CA, ask for \
                 an invitation that includes the CA, because `join` otherwise uses only the system trust store",
            );
        }
        if !is_refused {
            return Err(error).context(
                "failed to join; check that the hostname in the invitation resolves, and that the server is running \
                 and was restarted after `init`. If its CA was replaced, ask for a new invitation",
            );
        }
        if clock.now() >= end {
            return Err(error).context(
                "failed to join; the invitation may have been revoked, or the access file may not have been copied to \
                 the active server",
            );
        }
        clock.sleep(RETRY_PAUSE).await;
    }
}

/// Describes the settings that the invitation would displace, unless they are for the same server and identity.
fn find_conflict(invitation: &Invitation, settings: &SettingsFile) -> Option<String> {
    if !settings.path.exists() {
        // A new file for this user would take precedence over one that root wrote, so check that one instead.
        let hidden = client_files().find(|file| file.exists())?;
        return find_other_server(invitation, &SettingsFile::read(&hidden).ok()?);
    }
    if let Some(conflict) = find_other_server(invitation, settings) {
        return Some(conflict);
    }

    let variables = ticketlock_input::read_text(&settings.path.with_file_name(VARIABLES)).unwrap_or_default();
    let has_identity = variables.lines().any(|line| line == identity_comment(invitation));
    let is_other = settings.get("token-file").is_some() && !has_identity;
    is_other.then(|| {
        format!(
            "{} already uses an access token that did not come from an invitation for {:?}",
            settings.path.display(),
            invitation.identity
        )
    })
}

fn find_other_server(invitation: &Invitation, settings: &SettingsFile) -> Option<String> {
    let path = settings.path.display();
    let endpoint = without_secrets(&settings.get("endpoint")?);
    if !settings.names_any(&invitation.endpoints) {
        return Some(format!(
            "{path} is already configured for a different server ({endpoint})"
        ));
    }

    let authority = match settings.get_path("ca") {
        Ok(path) => path?,
        Err(ambiguity) => return Some(ambiguity.to_string()),
    };
    let trusted = pem::certificates(Path::new(&authority)).ok()?;
    let is_other = to_pem(&trusted) != to_pem(&invitation.authorities());
    is_other.then(|| format!("{path} trusts a different CA for {endpoint}"))
}

/// Order: write the CA before the access token, so that after an interruption the new token is not sent to the previous
/// server.
fn save(
    invitation: &Invitation,
    folder: &Path,
    mut settings: SettingsFile,
    account: Option<&Account>,
) -> anyhow::Result<()> {
    let public = Ownership::of(folder)?.with_mode(PUBLIC);
    let mut values = vec![("endpoint", invitation.endpoints.join(","))];
    let authorities = invitation.authorities();
    if authorities.is_empty() {
        settings.remove("ca");
    } else {
        files::write(&folder.join(AUTHORITY), &to_pem(&authorities), public)?;
        values.push(("ca", folder.join(AUTHORITY).display().to_string()));
    }

    // A user or a group that was given the earlier access token keeps its access.
    let token_file = folder.join(TOKEN);
    let mut secret = match Ownership::of(&token_file) {
        Ok(earlier) => earlier.with_mode(earlier.mode & 0o640),
        Err(_) => public.with_mode(PRIVATE),
    };
    if let Some(account) = account {
        secret.user = account.user;
    }
    files::write(&token_file, &format!("{}\n", invitation.token), secret)?;
    values.push(("token-file", token_file.display().to_string()));

    for setting in ["cert", "cert-key"] {
        if let Some(value) = settings.get_path(setting)? {
            values.push((setting, value));
        }
    }
    let mut variables = format!("{FIRST_LINE}\n{}\n", identity_comment(invitation));
    for (setting, value) in values {
        settings.set(setting, &value);
        variables += &format!("{}={}\n", variable_of(setting), quoted(&value));
    }
    files::write(&folder.join(VARIABLES), &variables, public)?;
    settings.save(public)
}

/// The first line of `client.env`. If an editor adds a byte order mark, this line is no longer a comment. It therefore
/// contains nothing that a shell would expand, and has a `=`, without which `node --env-file` would skip the first
/// variable.
const FIRST_LINE: &str = "# Each setting has the form NAME=VALUE.";

/// The line in the file with the variables by which the next `join` recognises the identity.
/// Files on disk contain this line, so do not reword it.
fn identity_comment(invitation: &Invitation) -> String {
    format!(
        "# Written by `ticketlock join` for the identity {:?}.",
        invitation.identity
    )
}

fn variable_of(setting: &str) -> String {
    format!("TICKETLOCK_{}", setting.to_uppercase().replace('-', "_"))
}

/// Returns a value in a form that systemd and a shell read alike.
fn quoted(value: &str) -> String {
    if shell_word(value) == value {
        return value.to_owned();
    }
    let mut escaped = String::new();
    for letter in value.chars() {
        if "\"\\$`".contains(letter) {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    format!("\"{escaped}\"")
}

fn describe(invitation: &Invitation, folder: &Path, url: &str, account: Option<&Account>) -> String {
    let url = printable(url);
    let mut text = format!("\nJoined {url} as {:?} with permissions for\n", invitation.identity);
    for right in &invitation.rights {
        text += &format!("  {}\n", printable(right));
    }

    let variables = folder.join(VARIABLES).display().to_string();
    text += "\nThe CLI now uses this server";
    if let Some(account) = account {
        text += &format!(" when run as {}", account.name);
    }
    text += ". For applications that use a client library, load the environment variables:\n";
    text += &format!("  in a shell:        set -a; . {}; set +a\n", shell_word(&variables));
    text += &format!("  in a systemd unit: EnvironmentFile={variables}\n");

    text += &format!("\nThe web UI is at {url}/\n");
    if !invitation.authorities().is_empty() {
        text += &format!(
            "  Import {} into your browser as a trusted CA.\n",
            folder.join(AUTHORITY).display()
        );
    }
    text + &format!("  Sign in with the access token in {}.", folder.join(TOKEN).display())
}
