//! Parses the URL of an etcd store. Error messages never quote text that could be part of the password.

use std::path::Path;
use std::sync::Arc;

use ticketlock_etcd::{Config, Tls, load_client_certificate};
use ticketlock_input::credentials::{Credentials, Password, PasswordBytes, load_authorities};
use ticketlock_input::{NOT_UTF8, read_password};

use crate::store::SharedCredentials;
use crate::store::journal::Partition;

const PARAMETERS: [&str; 9] = [
    "prefix=",
    "partition=",
    "password_file=",
    "tls=on",
    "ca_file=",
    "cert_file=",
    "key_file=",
    "compact=on",
    "compact=off",
];

pub(super) struct ClusterUrl {
    /// The client configuration, except for the password and the certificates, which are in `credentials`.
    pub(super) config: Config,
    pub(super) credentials: Arc<Credentials>,
    pub(super) prefix: String,
    /// The partition name, or empty if the store is not partitioned.
    pub(super) partition: String,
    /// Whether the server compacts etcd, if the URL says so.
    pub(super) compacts: Option<bool>,
}

impl ClusterUrl {
    pub(super) fn parse(url: &str, shared: &SharedCredentials) -> Result<Self, String> {
        let url = url.strip_prefix("etcd://").unwrap_or(url);
        let (address, parameters) = split_parameters(url);
        let address = address.trim_end_matches('/');
        let (user, endpoints) = address.rsplit_once('@').unwrap_or(("", address));
        let (name, password) = user.split_once(':').unwrap_or((user, ""));

        let mut password_file = None;
        let mut ca_file = None;
        let mut cert_file = None;
        let mut key_file = None;
        let mut prefix = "ticketlock/".to_owned();
        let mut compacts = None;
        let mut has_tls = false;
        let mut partition = String::new();
        for (parameter, number) in parameters.split('&').filter(|text| !text.is_empty()).zip(1..) {
            match parameter.split_once('=').unwrap_or((parameter, "")) {
                ("prefix", name) if !name.is_empty() => name.clone_into(&mut prefix),
                ("partition", name) => {
                    Partition::check_name(name)?;
                    name.clone_into(&mut partition);
                }
                ("password_file", path) => password_file = Some(Path::new(path)),
                ("tls", "on") => has_tls = true,
                ("ca_file", path) => ca_file = Some(Path::new(path)),
                ("cert_file", path) => cert_file = Some(Path::new(path)),
                ("key_file", path) => key_file = Some(Path::new(path)),
                ("compact", "on") => compacts = Some(true),
                ("compact", "off") => compacts = Some(false),
                _ => {
                    return Err(format!(
                        "unknown or invalid parameter at position {number}; the supported parameters are {}",
                        PARAMETERS.join(", ")
                    ));
                }
            }
        }

        let identity_files = match (cert_file, key_file) {
            (Some(_), None) => return Err("cert_file requires key_file=FILE".to_owned()),
            (None, Some(_)) => return Err("key_file requires cert_file=FILE".to_owned()),
            _ => cert_file.zip(key_file),
        };

        let credentials = shared.get_or_load(|| {
            let mut password = Password::fixed(Some(password.into()));
            if let Some(path) = password_file {
                let loaded = Password::load("password_file", path, read_password_file);
                let loaded = loaded.map_err(|error| format!("password_file={error}"))?;
                // Without a user name the client never logs in, so a changed password could never be accepted.
                if !name.is_empty() {
                    password = loaded;
                }
            }
            let authorities = ca_file.map(|path| load_authorities("ca_file", path)).transpose();
            let authorities = authorities.map_err(|error| format!("ca_file={error}"))?;
            let mut credentials = Credentials::new(password, authorities);
            if let Some((cert_file, key_file)) = identity_files {
                let identity = load_client_certificate(cert_file, key_file);
                let identity = identity.map_err(|error| format!("cannot use cert_file and key_file: {error}"))?;
                credentials.identity = Some(identity);
            }
            Ok::<_, String>(credentials)
        })?;

        let config = Config {
            endpoints: endpoints
                .split(',')
                .map(|endpoint| endpoint.trim().to_owned())
                .collect(),
            user: (!name.is_empty()).then(|| (name.to_owned(), String::new())),
            tls: (has_tls || ca_file.is_some() || cert_file.is_some()).then(Tls::default),
            response_timeout: Some(super::HEDGE_DELAY),
        };
        Ok(Self {
            config,
            credentials,
            prefix,
            partition,
            compacts,
        })
    }
}

fn read_password_file(path: &Path) -> Result<PasswordBytes, String> {
    let bytes = read_password(path).map_err(|error| error.to_string())?;
    let text = String::from_utf8(bytes).map_err(|_| format!("{}: {NOT_UTF8}", path.display()))?;
    Ok(Some(text.trim_end().into()))
}

/// Splits a URL into its address and query string. The separator is not always the first `?`: a password can contain
/// `?`, and a parameter value can contain `@`.
fn split_parameters(url: &str) -> (&str, &str) {
    for (at, _) in url.match_indices('?') {
        let (address, rest) = url.split_at(at);
        let rest = rest.strip_prefix('?').unwrap_or(rest);
        let starts_with_parameter = PARAMETERS.iter().any(|name| rest.starts_with(name));
        if starts_with_parameter || !rest.contains('@') || rest.contains("password=") {
            return (address, rest);
        }
    }
    (url, "")
}
