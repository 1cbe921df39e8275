//! The connection settings of each store: one section of the configuration per backend.

use std::fmt;
use std::net::Ipv6Addr;
use std::path::PathBuf;

#[cfg(feature = "database")]
use ticketlock_input::credentials::{Password, PasswordBytes};
#[cfg(any(feature = "redis", feature = "mysql", feature = "etcd"))]
use ticketlock_input::credentials::{Reloadable, load_authorities};

#[cfg(feature = "database")]
use crate::config_error::ConfigError;

/// The connection settings of the stores. Only the section of the selected backend is used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "serde", serde(default))]
pub struct StoresConfig {
    /// The name of this process, which other clients see as the owner of its locks. Default: host name, process id and a random
    /// part.
    pub owner: Option<String>,
    /// The servers for the backend `remote`, as `http://HOST:PORT`, in order of preference. Default: `http://127.0.0.1:8476`,
    /// unless an invitation or `ticketlock join` has set up this machine for another server.
    pub endpoints: Vec<String>,
    /// The directory for the backend `file`.
    pub dir: Option<PathBuf>,
    /// The settings for the backend `redis`.
    #[cfg_attr(feature = "serde", serde(alias = "Redis"))]
    pub redis: RedisConfig,
    /// The settings for the backend `mysql`.
    #[cfg_attr(feature = "serde", serde(alias = "MySQL"))]
    pub mysql: SqlConfig,
    /// The settings for the backend `postgres`.
    pub postgres: SqlConfig,
    /// The settings for the backend `etcd`.
    #[cfg_attr(feature = "serde", serde(alias = "Etcd"))]
    pub etcd: EtcdConfig,
}

/// The connection settings for Redis.
#[derive(Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct RedisConfig {
    /// The address as `HOST:PORT`. Default: `127.0.0.1:6379`. A server with `maxmemory` and an evicting policy is refused,
    /// unless you append `?eviction=allow`. With `?eviction=refuse`, the server must report the policy `noeviction`.
    #[cfg_attr(feature = "serde", serde(alias = "Addr"))]
    pub addr: String,
    /// The user name, if Redis has an access control list. Default: the default user.
    pub username: Option<String>,
    /// The password of the user.
    #[cfg_attr(feature = "serde", serde(alias = "Password"))]
    pub password: Secret,
    /// The number of the database. Default: 0.
    #[cfg_attr(feature = "serde", serde(alias = "DB"))]
    pub db: u32,
    /// Encrypts the connection if this is set.
    pub tls: Option<TlsConfig>,
}

impl fmt::Debug for RedisConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisConfig")
            .field("addr", &printable(&self.addr))
            .field("username", &self.username)
            .field("password", &self.password)
            .field("db", &self.db)
            .field("tls", &self.tls)
            .finish()
    }
}

impl Default for RedisConfig {
    fn default() -> Self {
        Self {
            addr: "127.0.0.1:6379".to_owned(),
            username: None,
            password: Secret::None,
            db: 0,
            tls: None,
        }
    }
}

/// The connection settings for MySQL, MariaDB or PostgreSQL.
#[derive(Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct SqlConfig {
    /// The address as `HOST:PORT`, or a Unix socket: its path for MySQL, its directory for PostgreSQL. Default: the standard port
    /// on `127.0.0.1`.
    ///
    /// PostgreSQL also accepts several hosts with commas, or a URL as for psql, whose values replace those of the other fields. An
    /// address with a password is printed and serialized as `***`. MySQL accepts `HOST:PORT?ssl-mode=VERIFY_CA&pool_max=8`.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialize_address"))]
    pub addr: Option<String>,
    /// The user name. Default: `root` for MySQL, `postgres` for PostgreSQL.
    #[cfg_attr(feature = "serde", serde(alias = "username"))]
    pub user: Option<String>,
    /// The password of the user.
    pub password: Secret,
    /// The name of the database. Default: `locks`.
    pub database: String,
    /// The name of the table, which is created if it does not exist: up to 63 letters, digits and `_`, not beginning with a
    /// digit. `SCHEMA.TABLE` also names its schema. Default: `distributed_locks`.
    #[cfg_attr(feature = "serde", serde(alias = "TableName", alias = "tablename"))]
    pub table_name: String,
    /// Encrypts the connection if this is set. PostgreSQL also does that by default, except on loopback and Unix sockets, unless
    /// `PGSSLMODE` or the `sslmode` in a URL says otherwise.
    pub tls: Option<TlsConfig>,
    /// PostgreSQL only: each release notifies the waiting clients. They get the lock faster, but a release is more expensive.
    pub notify: bool,
}

impl fmt::Debug for SqlConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqlConfig")
            .field("addr", &self.addr.as_deref().map(printable))
            .field("user", &self.user)
            .field("password", &self.password)
            .field("database", &self.database)
            .field("table_name", &self.table_name)
            .field("tls", &self.tls)
            .field("notify", &self.notify)
            .finish()
    }
}

impl Default for SqlConfig {
    fn default() -> Self {
        Self {
            addr: None,
            user: None,
            password: Secret::None,
            database: "locks".to_owned(),
            table_name: "distributed_locks".to_owned(),
            tls: None,
            notify: false,
        }
    }
}

/// The connection settings for etcd.
#[derive(Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct EtcdConfig {
    /// The members of the cluster, as `HOST:PORT`. Default: `127.0.0.1:2379`.
    #[cfg_attr(feature = "serde", serde(alias = "Endpoints"))]
    pub endpoints: Vec<String>,
    /// The user, if the cluster requires authentication.
    #[cfg_attr(feature = "serde", serde(alias = "Username"))]
    pub username: Option<String>,
    /// The password of the user.
    #[cfg_attr(feature = "serde", serde(alias = "Password"))]
    pub password: Secret,
    /// Encrypts the connection if this is set.
    pub tls: Option<TlsConfig>,
}

impl fmt::Debug for EtcdConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdConfig")
            .field(
                "endpoints",
                &Vec::from_iter(self.endpoints.iter().map(|endpoint| printable(endpoint))),
            )
            .field("username", &self.username)
            .field("password", &self.password)
            .field("tls", &self.tls)
            .finish()
    }
}

impl Default for EtcdConfig {
    fn default() -> Self {
        Self {
            endpoints: vec!["127.0.0.1:2379".to_owned()],
            username: None,
            password: Secret::None,
            tls: None,
        }
    }
}

/// The settings of an encrypted connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct TlsConfig {
    /// A file with the accepted certificate authorities in PEM format. Default: those of the operating system; for MySQL, the
    /// list of Mozilla. A regular file is reloaded when it changes.
    pub ca_file: Option<PathBuf>,
}

impl TlsConfig {
    /// Loads `ca_file`.
    #[cfg(any(feature = "redis", feature = "mysql", feature = "etcd"))]
    pub(crate) fn load(&self, section: &str) -> Result<Option<Reloadable<Vec<u8>>>, ConfigError> {
        let field = format!("{section}.tls.ca_file");
        let loaded = self.ca_file.as_deref().map(|path| load_authorities(&field, path));
        loaded.transpose().map_err(|problem| ConfigError::field(field, problem))
    }
}

/// A password, or the file or environment variable that contains it. It is never printed or serialized.
///
/// ```yaml
/// password: {file: /run/secrets/redis}
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(from = "Option<SecretSource>"))]
pub enum Secret {
    /// There is no password.
    #[default]
    None,
    /// The text of the password.
    Text(String),
    /// A file whose first line is the password. A regular file is reloaded when it changes, and the last accepted password is used
    /// until the database accepts the new one.
    File(PathBuf),
    /// The name of an environment variable.
    Env(String),
}

/// The syntax of a secret in a configuration.
#[cfg(feature = "serde")]
#[derive(serde::Deserialize)]
#[serde(untagged)]
enum SecretSource {
    Text(String),
    File { file: PathBuf },
    Env { env: String },
}

#[cfg(feature = "serde")]
impl From<Option<SecretSource>> for Secret {
    fn from(source: Option<SecretSource>) -> Self {
        match source {
            None => Self::None,
            Some(SecretSource::Text(text)) if text.is_empty() => Self::None,
            Some(SecretSource::Text(text)) => Self::Text(text),
            Some(SecretSource::File { file }) => Self::File(file),
            Some(SecretSource::Env { env }) => Self::Env(env),
        }
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Secret {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_none()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("None"),
            Self::Text(_) => f.write_str("***"),
            Self::File(file) => f.debug_tuple("File").field(file).finish(),
            Self::Env(name) => f.debug_tuple("Env").field(name).finish(),
        }
    }
}

impl Secret {
    /// Loads the password from its source.
    #[cfg(feature = "database")]
    pub(crate) fn load(&self, section: &str) -> Result<Password, ConfigError> {
        let field = format!("{section}.password");
        let invalid = |problem| ConfigError::field(&field, problem);
        match self {
            Self::None => Ok(Password::fixed(None)),
            Self::Text(text) => Ok(Password::fixed(Some(text.clone().into()))),
            Self::File(file) => Password::load(&field, file, read_first_line).map_err(invalid),
            Self::Env(name) => match std::env::var(name) {
                Ok(text) => Ok(Password::fixed(Some(text.into()))),
                // Do not print this error, because its message contains the variable's value.
                Err(std::env::VarError::NotUnicode(_)) => Err(invalid(format!("{name}: not valid UTF-8"))),
                Err(error) => Err(invalid(format!("{name}: {error}"))),
            },
        }
    }
}

#[cfg(feature = "database")]
fn read_first_line(file: &std::path::Path) -> Result<PasswordBytes, String> {
    use ticketlock_input::{NOT_UTF8, read_password};

    let bytes = read_password(file).map_err(|error| error.to_string())?;
    let text = String::from_utf8(bytes).map_err(|_| format!("{}: {NOT_UTF8}", file.display()))?;
    Ok(text.lines().next().map(Vec::from))
}

/// Returns an address, or `***` if it may contain a password.
fn printable(addr: &str) -> &str {
    let rest = match addr.split_once("://") {
        Some((scheme, rest)) if !scheme.contains(':') => rest,
        _ => addr,
    };
    // If the `@` was left out, `USER:PASSWORD` looks like a host with an invalid port.
    let has_bad_port = |host: &str| {
        let is_ipv6 = host.starts_with('[') || host.parse::<Ipv6Addr>().is_ok();
        match host.split_once(':') {
            Some((_, port)) if !is_ipv6 => port.parse::<u16>().is_err(),
            _ => false,
        }
    };
    let has_password = match rest.rsplit_once('@') {
        Some((user, _)) => user.contains(':'),
        None => {
            let hosts = rest.split(['/', '?']).next().unwrap_or_default();
            hosts.split(',').any(has_bad_port)
        }
    };
    let text = addr.to_lowercase().replace(' ', "");
    if has_password || text.contains("password=") || text.contains("pwd=") {
        "***"
    } else {
        addr
    }
}

#[cfg(feature = "serde")]
fn serialize_address<S: serde::Serializer>(addr: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    serde::Serialize::serialize(&addr.as_deref().map(printable), serializer)
}

/// Splits `HOST:PORT`. If the port is missing, it is `default_port`.
#[cfg(any(feature = "redis", feature = "mysql", feature = "postgres"))]
pub(crate) fn host_and_port(section: &str, addr: &str, default_port: u16) -> Result<(String, u16), ConfigError> {
    // The value is not printed, because it could contain a password.
    let problem = "expected HOST:PORT; set the user, password and TLS options in their own fields";
    let invalid = || ConfigError::field(format!("{section}.addr"), problem);
    if addr.is_empty() || addr.starts_with(':') || addr.contains(['/', '@', ' ', '=']) {
        return Err(invalid());
    }
    // An IPv6 address is written in brackets if it has a port.
    let (host, port) = match addr.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            (host, port.parse().map_err(|_| invalid())?)
        }
        _ => (addr, default_port),
    };
    Ok((host.trim_matches(['[', ']']).to_owned(), port))
}

/// Accepts only table names that need no quotes in SQL statements.
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) fn check_table_name(section: &str, name: &str) -> Result<(), ConfigError> {
    let is_plain = |part: &str| {
        part.chars()
            .all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
            && (1..=63).contains(&part.len())
            && !part.starts_with(|first: char| first.is_ascii_digit())
    };
    if name.splitn(2, '.').all(is_plain) {
        return Ok(());
    }
    let problem = format!(
        "expected TABLE or SCHEMA.TABLE (each 1 to 63 letters, digits or '_', with no leading digit), got {name:?}"
    );
    Err(ConfigError::field(format!("{section}.table_name"), problem))
}
