//! The options of `ticketlock init`, `invite` and `join`.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::str::FromStr;

use rustls::pki_types::ServerName;

use crate::cli::invitation::is_endpoint;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  sudo ticketlock init locks.example.com\n  \
    ticketlock init --dir ~/locks locks.example.com 192.0.2.7\n\n\
    Existing keys and settings are kept, so it is safe to run this again. See docs/reference/setup.md.")]
pub struct InitArgs {
    /// Host names or IP addresses at which clients reach this server and its standbys, each with an optional :PORT.
    /// The first one is this machine.
    #[arg(value_name = "NAME", required_unless_present = "renew")]
    pub names: Vec<ServerAddress>,
    /// Keep all files in this folder, which needs no root. Default: set up the service of the package.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Replace the server's certificate, and add the given names to it. Clients need no change.
    #[arg(long)]
    pub renew: bool,
    /// Only renew a certificate of `init` that has less than 60 days left. The package runs this each day.
    #[arg(long, requires = "renew", conflicts_with = "names")]
    pub if_expiring: bool,
    #[arg(from_global)]
    pub config: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  sudo ticketlock invite jobs --prefix jobs/ --prefix deploy/\n  \
    sudo ticketlock invite ann --operator\n  sudo ticketlock invite --remove ann\n\n\
    The printed line is a secret. Give it to `ticketlock join`, or put it into TICKETLOCK_INVITATION.\n\n\
    While the identity has a valid access token, --prefix and --operator only add rights. If all its access tokens have \
    expired, these options replace the rules that `invite` has written, except those whose `allow` you have changed."
)]
pub struct InviteArgs {
    /// Name of the client. It becomes the first part of the owner of its locks.
    #[arg(required_unless_present = "list")]
    pub identity: Option<String>,
    /// Allow locking and reading the keys that start with this text, or all keys with ''. Can be repeated.
    #[arg(long, value_parser = parse_prefix)]
    pub prefix: Vec<String>,
    /// Also allow the actions of operators, such as freeze and revoke. Without --prefix, this applies to all keys.
    #[arg(long)]
    pub operator: bool,
    /// Date from which the access token is not valid any more, in UTC, such as 2027-01-31. Default: it never expires.
    #[arg(long, value_name = "DATE")]
    pub expires: Option<String>,
    /// List the invitations, without their secrets.
    #[arg(long, conflicts_with_all = ["identity", "remove", "prefix", "operator", "expires", "address", "ca"])]
    pub list: bool,
    /// End all invitations of IDENTITY. To end only one, give its id from --list instead.
    ///
    /// The rules of an identity are removed with its last invitation, and its clients then lose their locks.
    #[arg(long, conflicts_with_all = ["prefix", "operator", "expires", "address", "ca"])]
    pub remove: bool,
    /// The folder of `init --dir`. Default: the server's settings are in --config, or in /etc/ticketlock.toml.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// URLs for the client, separated by commas. Default: those in the server's settings and certificate.
    #[arg(long, value_name = "URL", value_delimiter = ',', value_parser = parse_url, hide_short_help = true)]
    pub address: Vec<String>,
    /// PEM file with the authority that has signed the server's certificate, if the command does not find it.
    ///
    /// The command looks for a ca.pem beside the certificate, at the setting `ca` of the server's client.toml, and into
    /// the certificate's own file. If only the authorities of this system accept the certificate, the client uses those
    /// of its own system.
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    #[arg(from_global)]
    pub config: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The command asks for the line of `ticketlock invite`, or reads it from standard input. \
    As root, it writes the settings to /etc/ticketlock, and otherwise to ~/.config/ticketlock."
)]
pub struct JoinArgs {
    /// As root, join for this account, such as www-data. Its settings go to /etc/ticketlock/users/NAME, so it needs no
    /// home directory.
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Replace the settings for another server or another identity.
    #[arg(long)]
    pub replace: bool,
    /// Catches an invitation in the arguments, which the parser would quote in its error.
    #[arg(hide = true)]
    pub misplaced: Vec<String>,
    #[arg(from_global)]
    pub config: Option<PathBuf>,
}

/// A host name in lower case or an IP address, as a certificate contains it, with an optional port.
#[derive(Clone, Debug)]
pub struct ServerAddress {
    pub host: String,
    pub port: Option<u16>,
}

impl ServerAddress {
    pub fn url(&self, default_port: u16) -> String {
        let port = self.port.unwrap_or(default_port);
        if self.host.contains(':') {
            format!("https://[{}]:{port}", self.host)
        } else {
            format!("https://{}:{port}", self.host)
        }
    }
}

impl FromStr for ServerAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let expected = "expected a host name in ASCII or an IP address, such as locks.example.com or 192.0.2.7:8476";
        let text = text.trim().trim_start_matches("https://").trim_end_matches('/');
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
                let port: NonZeroU16 = port.parse().map_err(|_| expected)?;
                (host, Some(port.get()))
            }
            _ => (text, None),
        };

        let host = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => return Err("expected the address to which clients connect"),
            Ok(address) => address.to_canonical().to_string(),
            Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
        };
        ServerName::try_from(host.as_str()).map_err(|_| expected)?;
        Ok(Self { host, port })
    }
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    if text.contains(['*', ',']) || text.trim() != text {
        return Err(
            "expected the literal start of keys, such as deploy/, without *, commas or surrounding spaces. \
            Repeat the option for several prefixes",
        );
    }
    Ok(text.to_owned())
}

fn parse_url(text: &str) -> Result<String, &'static str> {
    let url = text.trim().trim_end_matches('/');
    if !is_endpoint(url) {
        return Err("expected https://HOST:PORT");
    }
    url.parse::<ServerAddress>()?;
    Ok(url.to_owned())
}
