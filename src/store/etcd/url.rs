//! Parses the URL of an etcd store. Errors quote nothing that can be a part of the password.

use ticketlock_etcd::{Config, Tls};
use ticketlock_input::{pem, read_password};

use crate::store::journal::Partition;

const PARAMETERS: [&str; 6] = [
    "prefix=",
    "partition=",
    "password_file=",
    "tls=on",
    "ca_file=",
    "compact=off",
];

/// The cluster that a URL describes.
pub(super) struct ClusterUrl {
    pub(super) config: Config,
    pub(super) prefix: String,
    /// Empty if there are no partitions.
    pub(super) partition: String,
    pub(super) compacts: bool,
}

impl ClusterUrl {
    pub(super) fn parse(url: &str) -> Result<Self, String> {
        let url = url.strip_prefix("etcd://").unwrap_or(url);
        // A password can contain `?`, and the value of a parameter can contain `@`.
        let is_query = |text: &str| {
            !text.contains('@') || text.contains("password=") || PARAMETERS.iter().any(|name| text.starts_with(name))
        };
        let mut splits = url
            .match_indices('?')
            .filter_map(|(at, _)| url.get(..at).zip(url.get(at + 1..)));
        let (address, parameters) = splits.find(|(_, rest)| is_query(rest)).unwrap_or((url, ""));
        let address = address.trim_end_matches('/');
        let (user, endpoints) = address.rsplit_once('@').unwrap_or(("", address));
        let (name, password) = user.split_once(':').unwrap_or((user, ""));
        let mut password = password.to_owned();
        let (mut prefix, mut compacts, mut tls) = ("ticketlock/".to_owned(), true, None);
        let mut partition = String::new();
        for (parameter, number) in parameters.split('&').filter(|it| !it.is_empty()).zip(1..) {
            match parameter.split_once('=').unwrap_or((parameter, "")) {
                ("prefix", name) if !name.is_empty() => name.clone_into(&mut prefix),
                ("partition", name) => partition = Partition::check_name(name).map(|()| name.to_owned())?,
                ("password_file", path) => {
                    let bytes = read_password(path.as_ref()).map_err(|error| format!("password_file={error}"))?;
                    let text = String::from_utf8(bytes).map_err(|_| format!("{parameter}: not a text in UTF-8"))?;
                    text.trim_end().clone_into(&mut password);
                }
                ("tls", "on") => tls = tls.or(Some(Tls::default())),
                ("ca_file", path) => {
                    let text = pem::certificates_as_text(path.as_ref()).map_err(|error| format!("ca_file={error}"))?;
                    tls.get_or_insert_default().ca_certificates = Some(text);
                }
                ("compact", "off") => compacts = false,
                _ => {
                    return Err(format!(
                        "unknown parameter at position {number}; there are {}",
                        PARAMETERS.join(", ")
                    ));
                }
            }
        }
        let config = Config {
            endpoints: endpoints.split(',').map(|it| it.trim().to_owned()).collect(),
            user: (!name.is_empty()).then(|| (name.to_owned(), password)),
            tls,
            response_timeout: Some(super::RESPONSE_TIMEOUT),
        };
        Ok(Self {
            config,
            prefix,
            partition,
            compacts,
        })
    }
}
