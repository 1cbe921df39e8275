//! The options of `ticketlock init`, `invite` and `join`.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::str::FromStr;

use rustls::pki_types::ServerName;

use crate::cli::invitation::is_endpoint;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    sudo ticketlock init locks.example.com\n  \
    ticketlock init --dir ~/locks locks.example.com 192.0.2.7\n\n\
    Existing private keys and configuration are kept, so `init` is safe to rerun. Only its first run creates the \
    store. See docs/reference/setup.md.")]
pub struct InitArgs {
    /// Hostnames or IP addresses at which clients reach this server and its standbys, each with an optional :PORT. List
    /// this host first.
    #[arg(value_name = "NAME", required_unless_present = "renew")]
    pub names: Vec<ServerAddress>,
    /// Write all files to this directory, which does not require root. Default: configure the packaged system service.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Reissue the server certificate, adding any names given. Clients need no changes.
    #[arg(long)]
    pub renew: bool,
    /// Renew only if the certificate was issued by `init` and expires in less than 60 days. The package runs this
    /// daily.
    #[arg(long, requires = "renew", conflicts_with = "names")]
    pub if_expiring: bool,
    #[arg(from_global)]
    pub config: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    sudo ticketlock invite jobs --prefix jobs/ --prefix deploy/\n  \
    sudo ticketlock invite ann --operator\n  \
    sudo ticketlock invite --remove ann\n\n\
    The invitation is printed as one line. Keep it secret, and pass it to `ticketlock join` or set it as \
    TICKETLOCK_INVITATION.\n\n\
    With PostgreSQL or etcd, run this command on the active server's host. It records the change in the shared store, so \
    that it also applies after a failover.\n\n\
    While the identity has a valid access token, --prefix and --operator cannot change its permissions. Once all its \
    tokens have expired, these options replace the rules that `invite` wrote, except rules whose `allow` list you edited.")]
pub struct InviteArgs {
    /// Identity of the client. It is prepended to the owner name of the client's locks.
    #[arg(required_unless_present_any = ["list", "export"])]
    pub identity: Option<String>,
    /// Allow locking and inspecting keys with this prefix, or all keys with ''. Can be repeated.
    #[arg(long, value_parser = parse_prefix)]
    pub prefix: Vec<String>,
    /// Also allow operator actions, such as freeze and revoke. Without --prefix, this applies to all keys.
    #[arg(long)]
    pub operator: bool,
    /// Expiry date of the access token, such as 2027-01-31. It expires at the start of that day, in UTC. Default:
    /// never.
    #[arg(long, value_name = "DATE")]
    pub expires: Option<String>,
    /// List the invitations, without their secrets.
    #[arg(long, conflicts_with_all = ["identity", "remove", "prefix", "operator", "expires", "address", "ca"])]
    pub list: bool,
    /// Move the invitations and removals from the running server's store into its access file. Do this before a
    /// downgrade, a move to the file store, or adding partitions.
    #[arg(long, conflicts_with_all = ["identity", "list", "remove", "prefix", "operator", "expires", "address", "ca"])]
    pub export: bool,
    /// Revoke all invitations for IDENTITY. To revoke only one, pass its ID from --list instead.
    ///
    /// Revoking an identity's last invitation also removes its access rules, and its clients then lose their locks.
    #[arg(long, conflicts_with_all = ["prefix", "operator", "expires", "address", "ca"])]
    pub remove: bool,
    /// Directory that was passed to `init --dir`. Default: read the server configuration from --config or
    /// /etc/ticketlock.toml.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Comma-separated server URLs for the client. Default: derived from the server's configuration and certificate.
    #[arg(long, value_name = "URL", value_delimiter = ',', value_parser = parse_url, hide_short_help = true)]
    pub address: Vec<String>,
    /// PEM file with the CA that signed the server certificate, if it is not found automatically.
    ///
    /// The search covers ca.pem next to the certificate, the `ca` setting in the server's client.toml, and the
    /// certificate file itself. If only the system trust store validates the certificate, the client uses its own
    /// system trust store.
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    #[arg(from_global)]
    pub config: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prompts for the invitation from `ticketlock invite`, or reads it from standard input. The \
    configuration is written to /etc/ticketlock when run as root, and otherwise to ~/.config/ticketlock."
)]
pub struct JoinArgs {
    /// As root, configure this account, such as www-data. Its configuration goes in /etc/ticketlock/users/NAME, so it
    /// needs no home directory.
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Overwrite an existing configuration for a different server or identity.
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
        let expected = "expected an ASCII hostname or an IP address, such as locks.example.com or 192.0.2.7:8476";
        let text = text.trim().trim_start_matches("https://").trim_end_matches('/');
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
                let port: NonZeroU16 = port.parse().map_err(|_| expected)?;
                (host, Some(port.get()))
            }
            _ => (text, None),
        };

        let host = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => {
                return Err("expected an address that clients can connect to, not a wildcard address");
            }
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
            "expected a literal key prefix, such as deploy/, without *, commas or surrounding spaces. \
            Repeat --prefix for multiple prefixes",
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
