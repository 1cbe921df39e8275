//! Parses the URLs of psql.
//!
//! General URL parsers accept only one host, and end the password at `?` or `#`. The parser of tokio-postgres refuses parameters that
//! it does not implement, and quotes them in its errors.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;
use std::sync::Arc;

use percent_encoding::percent_decode_str;
use ticketlock_input::lookup::HostName;

use crate::error::{InvalidSetting, invalid};

const DEFAULT_PORT: u16 = 5432;
const ENCODING: &str = "in a username or password, encode @ as %40, / as %2F, ? as %3F, & as %26 and % as %25";

/// The parameters that a connector reads.
const USED: &str = "host hostaddr port user password password_file dbname options application_name target_session_attrs \
    channel_binding gssencmode sslmode sslrootcert sslcert sslkey sslnegotiation sslsni ssl_min_protocol_version";
/// Parameters that are accepted but ignored, because they affect neither security nor the choice of database. Timeouts
/// are among them, because failover depends on our own values.
const IGNORED: &str = "connect_timeout tcp_user_timeout keepalives keepalives_idle keepalives_interval keepalives_count \
    keepalives_retries load_balance_hosts client_encoding fallback_application_name sslcompression krbsrvname gsslib gssdelegation";
/// Parameters of psql that are not supported, with their alternatives.
const REFUSED: [(&str, &str); 6] = [
    (
        "passfile",
        "use PGPASSWORD, or password_file=FILE with a file that contains only the password",
    ),
    ("service", "put the service's connection parameters in the URL"),
    ("sslpassword", "set sslkey to an unencrypted private key"),
    ("ssl", "use sslmode=verify-full"),
    ("requiressl", "use sslmode=verify-full"),
    ("require_auth", "use channel_binding=require, which requires SCRAM"),
];
/// The parameters that can also come from `PG*` environment variables. `PGHOST`, `PGDATABASE` and the like are not
/// read, because the same URL must mean the same locks in every environment.
const FROM_ENVIRONMENT: &str = "password channel_binding sslmode sslrootcert sslcert sslkey sslnegotiation";

/// The parameters of a connection, with the names that psql uses.
#[derive(Default)]
pub struct Settings {
    values: BTreeMap<String, OsString>,
    /// The hosts in the URL's authority part, each with its port, which can be empty.
    authority: Vec<(String, String)>,
    /// True if a second `@` follows the host. The host may then be a part of a password, so messages do not name it.
    is_ambiguous: bool,
}

/// One of the hosts of a URL.
#[derive(Clone)]
pub(crate) struct Host {
    /// A name, an address, or the directory of a socket.
    pub name: String,
    /// The value of `hostaddr`, which replaces the lookup of the name.
    pub address: Option<IpAddr>,
    /// Set if the name has to be looked up.
    pub dns_name: Option<Arc<HostName>>,
    pub port: u16,
    /// Describes the host in messages.
    pub label: String,
}

impl Settings {
    /// Parses a URL. `own` names further parameters, which the caller reads with [`text`](Self::text).
    ///
    /// # Errors
    /// If the URL is malformed, or has a parameter that is not supported.
    pub fn parse(url: &str, own: &[&str]) -> Result<Self, InvalidSetting> {
        let Some(("postgres" | "postgresql", rest)) = url.split_once("://") else {
            return Err(invalid("expected postgres://USER@HOST:PORT/DATABASE?NAME=VALUE"));
        };
        let is_known =
            |name: &str| own.contains(&name) || USED.split(' ').chain(IGNORED.split(' ')).any(|known| known == name);
        // A password can contain `/` and `?`, and the value of a parameter can contain `@`.
        let ends_in_query = |text: &str| {
            let first = text.split_once('?').and_then(|(_, query)| query.split_once('='));
            text.contains('/') && first.is_some_and(|(name, _)| is_known(name))
        };
        let credentials = rest.split_once('@').filter(|(before, _)| !ends_in_query(before));
        let (credentials, rest) = credentials.unwrap_or(("", rest));
        let mut settings = Self {
            is_ambiguous: rest.contains('@') || credentials.contains("password="),
            ..Self::default()
        };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (hosts, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        for host in hosts.split_terminator(',').map(str::trim) {
            settings.authority.push(split_port(host)?);
        }
        settings.parse_query(query, is_known)?;
        for (name, value) in [("user", user), ("password", password), ("dbname", database)] {
            settings.set_default(name, decode(value));
        }
        Ok(settings)
    }

    /// Parses the parameters after the `?`. An error only names a parameter if it cannot be part of a password.
    fn parse_query(&mut self, query: &str, is_known: impl Fn(&str) -> bool) -> Result<(), InvalidSetting> {
        for (parameter, number) in query.split('&').filter(|part| !part.is_empty()).zip(1..) {
            let Some((name, value)) = parameter.split_once('=') else {
                return Err(invalid(format!("parameter {number}: expected NAME=VALUE; {ENCODING}")));
            };
            if !is_known(name) {
                return Err(invalid(match REFUSED.iter().find(|(refused, _)| *refused == name) {
                    Some((_, alternative)) => format!("{name} is not supported; {alternative}"),
                    None if self.is_ambiguous || self.values.contains_key("password") => {
                        format!("parameter {number} is not supported; remove it, or check the encoding: {ENCODING}")
                    }
                    None => format!("parameter {name:?} is not supported; correct or remove it"),
                }));
            }
            let entry = self.values.entry(name.to_owned()).or_default();
            match name {
                "host" | "hostaddr" | "port" if !entry.is_empty() => entry.extend([",".into(), decode(value)]),
                "password_file" => *entry = value.into(),
                _ => *entry = decode(value),
            }
        }
        // As in psql, `require` with a custom CA file verifies the chain but not the hostname.
        if self.text("sslmode").as_deref() == Some("require") && self.authority_file().is_some() {
            self.values.insert("sslmode".to_owned(), "verify-ca".into());
        }
        Ok(())
    }

    /// Sets a parameter, unless it has a value already, or the new one is empty.
    pub fn set_default(&mut self, name: &str, value: impl Into<OsString>) {
        let value = value.into();
        if !value.is_empty() {
            self.values.entry(name.to_owned()).or_insert(value);
        }
    }

    /// Completes the password and the settings for TLS from `PGPASSWORD`, `PGSSLMODE` and the like.
    pub fn read_environment(&mut self) {
        let names_authority = self.get("sslrootcert").is_some();
        for name in FROM_ENVIRONMENT.split(' ') {
            let variable = format!("PG{}", name.replace('_', "").to_uppercase());
            self.set_default(name, std::env::var_os(variable).unwrap_or_default());
        }
        if names_authority {
            self.set_default("sslmode", "verify-full");
        }
    }

    /// Returns the value of a parameter.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<String> {
        self.values.get(name).map(|value| value.to_string_lossy().into_owned())
    }

    /// Returns a description and the way out if psql would connect to another host with these settings.
    #[must_use]
    pub fn warning(&self) -> Option<&'static str> {
        let has_both = self.get("host").is_some() && self.authority.iter().any(|(name, _)| !name.is_empty());
        has_both.then_some(
            "the URL has both a hostname and a host= parameter. psql uses only the parameter, but Ticketlock tries \
             the hostname first. Remove one of them, as in postgres://USER@/DATABASE?host=HOST",
        )
    }

    /// Returns true if all hosts are on loopback or Unix sockets. Other names are not resolved, because a forged DNS
    /// response must not turn off certificate verification.
    #[must_use]
    pub fn is_local(&self) -> bool {
        let is_local = |host: &Host| match host.address.or(host.name.parse().ok()) {
            Some(address) => address.to_canonical().is_loopback(),
            None => host.name.starts_with('/') || host.name.eq_ignore_ascii_case("localhost"),
        };
        self.hosts().is_ok_and(|hosts| hosts.iter().all(is_local))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&OsString> {
        self.values.get(name).filter(|value| !value.is_empty())
    }

    /// Returns the CA file from `sslrootcert`, or `None` for the system trust store.
    pub(crate) fn authority_file(&self) -> Option<&OsString> {
        self.get("sslrootcert").filter(|file| *file != "system")
    }

    /// Returns the value of a parameter that must be one of `allowed`. The first one is the default.
    pub(crate) fn choice<'a>(&self, name: &str, allowed: &[&'a str]) -> Result<&'a str, InvalidSetting> {
        let value = self.values.get(name);
        let found = match value {
            Some(value) => allowed.iter().find(|choice| value == **choice),
            None => allowed.first(),
        };
        found
            .copied()
            .ok_or_else(|| invalid(format!("{name} must be one of: {}", allowed.join(", "))))
    }

    /// Returns the hosts before the path of the URL and those of the parameters, each with its port and address.
    pub(crate) fn hosts(&self) -> Result<Vec<Host>, InvalidSetting> {
        let list = |name| -> Vec<String> {
            let text = self.text(name).unwrap_or_default();
            text.split_terminator(',').map(str::to_owned).collect()
        };
        let (mut names, mut ports): (Vec<_>, Vec<_>) = self.authority.iter().cloned().unzip();
        names.extend(list("host"));
        names.retain(|name| !name.is_empty());
        let addresses = list("hostaddr");
        if names.is_empty() {
            names.clone_from(&addresses);
        }
        // If `port` has one value per `host` parameter, it applies to those hosts. Otherwise, it replaces the ports in
        // the URL's authority part.
        if self.get("port").is_some() && ports.len() + list("port").len() != names.len() {
            ports.clear();
        }
        ports.extend(list("port"));
        if names.is_empty() {
            return Err(invalid(
                "the host is missing; use postgres://USER@HOST/DATABASE, or add host=DIRECTORY for a Unix socket",
            ));
        }
        // A single port applies to all hosts.
        let ports_match = ports.len() <= 1 || ports.len() == names.len();
        let addresses_match = addresses.is_empty() || addresses.len() == names.len();
        if !ports_match || !addresses_match {
            return Err(invalid("port and hostaddr must have one value for each host"));
        }
        let host = |(index, name): (usize, String)| {
            let port = ports.get(index).or(ports.first()).filter(|port| !port.is_empty());
            let port = port.map_or(Ok(DEFAULT_PORT), |port| port.parse());
            let port = port.map_err(|_| invalid(format!("invalid port: expected a number up to 65535; {ENCODING}")))?;
            let address = addresses.get(index).map(|address| address.parse()).transpose();
            let address = address.map_err(|_| invalid("hostaddr must be an IP address; use host= for a hostname"))?;
            let label = match &name {
                _ if self.is_ambiguous => format!("host {} (name hidden; encode any extra @ as %40)", index + 1),
                name if name.contains(':') => format!("[{name}]:{port}"),
                name => format!("{name}:{port}"),
            };
            let needs_address = address.is_none() && !name.starts_with('/');
            Ok(Host {
                dns_name: HostName::of(&name).filter(|_| needs_address),
                name,
                address,
                port,
                label,
            })
        };
        names.into_iter().enumerate().map(host).collect()
    }
}

#[cfg(unix)]
fn decode(text: &str) -> OsString {
    std::os::unix::ffi::OsStringExt::from_vec(percent_decode_str(text).collect())
}

#[cfg(windows)]
fn decode(text: &str) -> OsString {
    percent_decode_str(text).decode_utf8_lossy().into_owned().into()
}

/// Splits `HOST:PORT` or `[ADDRESS]:PORT`. The port can be missing.
fn split_port(text: &str) -> Result<(String, String), InvalidSetting> {
    let malformed = || invalid(format!("invalid host: expected HOST:PORT; {ENCODING}"));
    if text.contains(['@', '&', '=', ' ']) {
        return Err(malformed());
    }
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => match rest.split_once("]:") {
            Some(parts) => parts,
            None => (rest.strip_suffix(']').ok_or_else(malformed)?, ""),
        },
        None => text.split_once(':').unwrap_or((text, "")),
    };
    // If the `@` was left out, this "port" is the start of the password, so fail before an error can quote the rest.
    if !port.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(malformed());
    }
    Ok((decode(host).to_string_lossy().into_owned(), port.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::Settings;
    use crate::Connector;

    /// Returns the hosts of a URL as messages show them, or its error.
    fn describe(rest: &str) -> String {
        let connector = Settings::parse(&format!("postgres://{rest}"), &[]).and_then(|mut settings| {
            // The default would need the system's CA certificates.
            settings.set_default("sslmode", "prefer");
            Connector::new(&settings)
        });
        connector.map_or_else(|error| error.to_string(), |connector| connector.hosts())
    }

    /// Goal: no character of a password changes the other settings.
    #[test]
    fn passwords_do_not_hide_parameters() {
        for password in [
            "a?b",
            "a/b",
            "a/b?c=d",
            "a#b",
            "a:b",
            "a&b",
            "a?sslmode=disable&",
            "100%",
            "a%40b",
        ] {
            let url = format!("postgres://me:{password}@db/locks?sslmode=require");
            let settings = Settings::parse(&url, &[]).expect(password);
            let values = ["user", "password", "dbname", "sslmode"].map(|name| settings.text(name).expect(name));
            assert_eq!(values, ["me", &password.replace("%40", "@"), "locks", "require"]);
        }
        let settings = Settings::parse("postgres://db:1/locks?user=me@server", &[]).expect("valid");
        assert_eq!(settings.text("user").as_deref(), Some("me@server"));
    }

    /// Goal: hosts have all forms of psql, and an error names the alternative.
    #[test]
    fn urls_work_or_name_the_alternative() {
        for (url, expected) in [
            ("a,b:2,[::1]:3,[::2]/db", "a:5432, b:2, [::1]:3, [::2]:5432"),
            ("/db?host=a,b&port=1", "a:1, b:1"),
            ("a/db?port=7", "a:7"),
            ("a:1?host=b&port=2&host=c&port=3", "a:1, b:2, c:3"),
            ("%2Frun/db?connect_timeout=10", "/run:5432"),
            (":7/db?host=/run", "/run:7"),
            ("?hostaddr=127.0.0.1", "127.0.0.1:5432"),
            ("/db", "host=DIRECTORY"),
            ("a?passfile=x", "password_file"),
            ("a?sslmode=", "verify-full"),
            ("a?sslmode=verify-ca", "sslrootcert=FILE"),
            ("a?sslnegotiation=direct", "sslmode=verify-full"),
            ("a?target_session_attrs=standby", "primary"),
            ("a?gssencmode=require", "disable"),
        ] {
            assert!(describe(url).contains(expected), "{url}: {}", describe(url));
        }
    }

    /// Goal: only a connection that stays on this host may skip certificate verification by default.
    #[test]
    fn loopback_and_sockets_are_local() {
        for (rest, is_local) in [
            ("localhost,127.0.0.2,[::1]/db", true),
            ("/db?host=/run", true),
            ("db?hostaddr=127.0.0.1", true),
            ("localhost?hostaddr=192.0.2.1", false),
            ("localhost,db", false),
            ("localhost.example", false),
        ] {
            let settings = Settings::parse(&format!("postgres://{rest}"), &[]).expect(rest);
            assert_eq!(settings.is_local(), is_local, "{rest}");
        }
    }

    /// Goal: only a URL that psql reads differently causes a warning.
    #[test]
    fn two_kinds_of_hosts_cause_a_warning() {
        for (rest, warns) in [
            ("a/db?host=b", true),
            ("a,b/db", false),
            ("me@:5433/db?host=/run", false),
            ("a/db?host=", false),
        ] {
            let settings = Settings::parse(&format!("postgres://{rest}"), &[]).expect(rest);
            assert_eq!(settings.warning().is_some(), warns, "{rest}");
        }
    }

    /// Goal: however a password breaks a URL, no message contains a part of it.
    #[test]
    fn messages_contain_no_passwords() {
        let separators = ["", "@", "/", "?", "&", "=", ":", ",", "[", "%", "#", " "];
        for (one, other) in separators.iter().flat_map(|one| separators.map(|other| (one, other))) {
            for form in [
                "me:*@db/locks",
                "me:*=@db?sslmode=no",
                "me:*/locks",
                "me@db/locks?password=*",
                "db?password=*",
            ] {
                let url = form.replace('*', &format!("SECRET{one}SECRET{other}SECRET"));
                // Without the host, a password with `@` is a valid URL of another host.
                let is_other_url = form == "me:*/locks" && url.contains('@');
                assert!(
                    is_other_url || !describe(&url).contains("SECRET"),
                    "{url}: {}",
                    describe(&url)
                );
            }
        }
    }
}
