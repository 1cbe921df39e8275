//! Options that name the server, and identify the client.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::builder::{StringValueParser, TypedValueParser as _};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::geteuid;
use rustls::RootCertStore;
use ticketlock_client::{Client, ClientBuilder, ClientTls, Error};
use ticketlock_input::pem;

use crate::cli::invitation;

/// The default address of `ticketlock serve`.
pub const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:8476";
/// The host-wide client configuration. It is a file because cron jobs do not inherit environment variables.
pub const HOST_FILE: &str = "/etc/ticketlock/client.toml";
/// Contains one directory for each account that root configured with `ticketlock join --user`.
pub const ACCOUNTS_FOLDER: &str = "/etc/ticketlock/users";
pub const FILE_IN_HOME: &str = ".config/ticketlock/client.toml";

/// Returns the candidate paths of this user's client configuration, in order. At most one file is used: the first that
/// exists and, if the endpoints are set elsewhere, names all of them.
pub fn client_files() -> impl Iterator<Item = PathBuf> {
    [user_file(), account_file(), Some(HOST_FILE.into())]
        .into_iter()
        .flatten()
}

/// Returns the path of the settings that `join --user` has written for this user.
fn account_file() -> Option<PathBuf> {
    let mut folders = std::fs::read_dir(ACCOUNTS_FOLDER)
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let folder = match whoami::username() {
        Ok(name) => Path::new(ACCOUNTS_FOLDER).join(name),
        // The statically linked binary cannot look up LDAP users, so find the directory whose token file this user
        // owns.
        Err(_) => folders.find(|folder| is_own(&folder.join("client.token")))?,
    };
    Some(folder.join("client.toml"))
}

fn is_own(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.uid() == geteuid().as_raw())
}

/// Returns the path of the client configuration in this user's home directory.
///
/// Returns `None` for root, because `sudo` can preserve another user's HOME. XDG_CONFIG_HOME is ignored, because it is
/// not set under cron.
pub fn user_file() -> Option<PathBuf> {
    if geteuid().is_root() {
        return None;
    }
    let home = std::env::home_dir().filter(|home| home.is_absolute())?;
    Some(home.join(FILE_IN_HOME))
}

/// True if the permissions of a file do not let this user read it.
pub fn is_forbidden(path: &Path) -> bool {
    access(path, Access::READ_OK) == Err(Errno::ACCESS)
}

/// Returns a client builder without credentials. Every CLI client that connects to an endpoint URL is built from this.
pub fn builder_for(endpoints: &[String]) -> ClientBuilder {
    Client::builder()
        .endpoints(endpoints)
        .proxy_from_environment()
        .user_agent(concat!("ticketlock-command/", env!("CARGO_PKG_VERSION")))
}

#[derive(Clone, Debug, clap::Args)]
pub struct ServerArgs {
    /// Server URL: http://HOST:PORT or https://HOST:PORT.
    ///
    /// The default port for https is 443. For failover, pass a comma-separated list, which is tried in order. The
    /// default comes from TICKETLOCK_INVITATION, or from the client.toml written by `ticketlock join`.
    #[arg(
        long,
        env = "TICKETLOCK_ENDPOINT",
        default_value = DEFAULT_ENDPOINT,
        value_delimiter = ',',
        value_name = "URL"
    )]
    pub endpoint: Vec<String>,
    #[command(flatten)]
    pub credentials: CredentialArgs,
}

/// Settings for encrypted connections, and for servers that identify their clients.
#[derive(Clone, Debug, clap::Args, serde::Deserialize, serde::Serialize)]
pub struct CredentialArgs {
    /// File containing the access token, if the server requires authentication. Alternatively, set TICKETLOCK_TOKEN to
    /// the token itself.
    #[arg(long, env = "TICKETLOCK_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// PEM file with the CA certificates to trust for https. Default: the system trust store.
    #[arg(long, env = "TICKETLOCK_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// PEM file with the client certificate, if the server requires mutual TLS (mTLS).
    #[arg(long, env = "TICKETLOCK_CERT", value_name = "FILE", requires = "cert_key")]
    pub cert: Option<PathBuf>,
    /// PEM file with the client certificate's private key.
    #[arg(long, env = "TICKETLOCK_CERT_KEY", value_name = "FILE", requires = "cert")]
    pub cert_key: Option<PathBuf>,
}

impl CredentialArgs {
    /// Applies the TLS settings and the access token to a client builder.
    pub fn apply(&self, builder: ClientBuilder) -> Result<ClientBuilder, Error> {
        let builder = self.apply_tls(builder);
        match (&self.token_file, std::env::var_os(TOKEN_VARIABLE)) {
            (Some(path), _) => builder
                .token_file(path)
                .map_err(|error| explain_token_file(path, error)),
            (None, Some(token)) if !token.is_empty() => builder
                .token(&token.to_string_lossy())
                .map_err(|error| Error::Argument(format!("{TOKEN_VARIABLE}: {error}"))),
            (None, _) => match invitation::from_variable() {
                Some(invitation) => builder.token(&invitation.token),
                None => Ok(builder),
            },
        }
    }

    pub fn has_token(&self) -> bool {
        self.token_file.is_some()
            || std::env::var_os(TOKEN_VARIABLE).is_some_and(|token| !token.is_empty())
            || invitation::from_variable().is_some()
    }

    /// Applies only the TLS settings.
    pub fn apply_tls(&self, builder: ClientBuilder) -> ClientBuilder {
        let mut tls = ClientTls::new();
        if let Some(ca) = &self.ca {
            tls = tls.ca_file(ca);
        } else if let Some(invitation) = invitation::from_variable() {
            tls = tls.ca_certificates(invitation.authorities());
        } else if let Some(authorities) = extra_authorities() {
            tls = tls.ca_certificates(authorities).keep_system_roots();
        }
        if let (Some(certificate), Some(key)) = (&self.cert, &self.cert_key) {
            tls = tls.certificate(certificate, key);
        }
        builder.tls(tls)
    }
}

/// Returns the usable CA certificates in the file that [`EXTRA_CA_VARIABLE`] names.
fn extra_authorities() -> Option<Vec<Vec<u8>>> {
    let path = PathBuf::from(std::env::var_os(EXTRA_CA_VARIABLE)?);
    let mut authorities = pem::certificates(&path).ok()?;
    // Drop unusable certificates, because the client would reject the whole list.
    authorities.retain(|authority| RootCertStore::empty().add(authority.clone()).is_ok());
    Some(authorities.iter().map(|authority| authority.to_vec()).collect())
}

/// Adds advice to the error if the token file is unreadable. That is common after `sudo ticketlock join`: all users
/// find the host's configuration, but only root can read its access token.
fn explain_token_file(path: &Path, error: Error) -> Error {
    if !is_forbidden(path) {
        return error;
    }
    let name = whoami::username().unwrap_or_else(|_| "NAME".to_owned());
    Error::Argument(format!(
        "{error}; use sudo, or configure this user with `ticketlock join` or `sudo ticketlock join --user {name}`"
    ))
}

/// Names a PEM file with additional CAs to trust, which may be missing or empty. The Helm chart sets it, because it
/// cannot know whether the TLS Secret also contains the CA.
const EXTRA_CA_VARIABLE: &str = "TICKETLOCK_EXTRA_CA";

/// The environment variable with the access token. `ticketlock lock` does not pass it on to its command.
pub const TOKEN_VARIABLE: &str = "TICKETLOCK_TOKEN";

/// For commands that send the name of the client to the server.
#[derive(Clone, Debug, clap::Args)]
pub struct ConnectionArgs {
    #[command(flatten)]
    pub server: ServerArgs,
    /// Name of this client, shown to other users and in the server's log. Default: USER@HOST. Under sudo,
    /// operator commands add the invoking user, as in root+ann@HOST.
    #[arg(long, env = "TICKETLOCK_OWNER")]
    #[arg(value_parser = StringValueParser::new().map(|name| name.trim_end_matches(['\r', '\n']).to_owned()))]
    pub owner: Option<String>,
}
