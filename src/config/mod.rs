//! The settings of a server, each with a default.
//!
//! This module reads no command line options, files or environment variables. The code that starts a server sets the
//! fields.

pub mod limits;
pub(crate) mod permanent_prefixes;
pub mod toml_text;
pub mod values;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use ticketlock_core::job::HistoryLimits;
use ticketlock_core::sharding::ShardCount;

use limits::Limits;
use permanent_prefixes::PermanentPrefixes;

/// The settings of one server.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// Records metrics for `/metrics`. Default `true`.
    pub metrics: bool,
    /// Clients on other machines may join a lock by stating the name of its owner (`REENTER`). Anybody who can connect
    /// can then take part in any lock. Default `false`.
    pub trust_owners: bool,
    /// The certificate for encrypted connections. `None` disables TLS. Default `None`.
    pub tls: Option<TlsFiles>,
    /// The file with tokens and rules, as in docs/reference/access.md. `None` allows everything to all clients. Default `None`.
    pub access: Option<PathBuf>,
    /// The clients that can call `AdminService`. Default: the user of this process, over a unix socket.
    pub admin: AdminAccess,
    /// A file that records the operations of `AdminService`. `None` adds the records to the normal log. Default `None`.
    pub audit_log: Option<PathBuf>,
    /// The number of shards. It cannot be changed for an existing store. Default 32.
    pub shards: ShardCount,
    /// The server pings a connection that has been silent for this time. Default 7 s.
    pub keepalive_interval: Duration,
    /// The server closes a connection if a ping is not answered within this time. Default 8 s.
    pub keepalive_timeout: Duration,
    /// The maximum duration of a shutdown, from the first signal to the end of the last stream. Default 10 s.
    pub shutdown_timeout: Duration,
    /// After a failure, the server acquires the shard from the store again, at first without delay. This is the delay
    /// after the second failure; it doubles with each further one. Default 50 ms.
    pub shard_retry_min: Duration,
    /// The maximum delay between two attempts to acquire a shard. Default 2 s.
    pub shard_retry_max: Duration,
    /// Limits of requests, connections and buffers, when the server starts. [`Service::limits`](crate::service::Service::limits)
    /// returns the current ones.
    pub limits: Limits,
    /// The settings of the lock rules. The server replaces the hash seed by a random one whenever it opens a shard.
    pub core: ticketlock_core::Config,
    /// The name that the web page shows, such as `production`. Default: none.
    pub name: String,
    /// The address of the web page, to which the dashboard links. A loopback server without TLS or an access file
    /// accepts its hostname in `Host`. Default: none.
    pub page_url: Option<String>,
    /// This process's hostname and port, which tell it apart from the other servers of a shared store. Default: empty.
    pub host: String,
    /// The prefixes of keys that get their own metrics of grants, waits and holds, when the server starts. Default:
    /// none.
    pub monitored_prefixes: Vec<String>,
    /// Also monitors the prefixes of the access rules. Default `false`.
    pub monitor_access_prefixes: bool,
    /// The size of the record of runs, for all shards together. Default: 20 runs and 1,000 ids of 10,000 keys.
    pub history: HistoryLimits,
    /// The metrics of runs, and of the oldest hold and wait, leave out keys with these prefixes, such as those of
    /// leaders. Default: none.
    pub permanent_prefixes: PermanentPrefixes,
    /// Holds and waits that last longer are logged when they end. Default: 1 s.
    pub log_slower_than: Duration,
    /// The keys of the jobs that have to succeed regularly, when the server starts. They are overdue after 25 hours
    /// without a success. Default: none.
    pub monitored_jobs: Vec<String>,
    /// The jobs that are overdue after another time. They are monitored even if `monitored_jobs` lacks their keys.
    /// Default: none.
    pub overdue_after: BTreeMap<String, Duration>,
}

/// The files of the server's certificate, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate, followed by intermediate ones.
    pub certificate: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
    /// Certificate authorities. Clients must have a certificate of one of them.
    pub client_ca: Option<PathBuf>,
}

/// The clients that can call `AdminService`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAccess {
    /// The user of this process, over a unix socket in the directory for such files. Its name contains the port of the
    /// server.
    UserSocket,
    /// The user of this process, over a unix socket at this path.
    Socket(PathBuf),
    /// All clients. Only for servers to which nobody else can connect, such as embedded ones.
    AllClients,
}

/// Together with `KEEPALIVE_TIMEOUT`, this detects a dead client within 15 s.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(7);
/// Must exceed 5 s with room for a busy host: outside a call, gRPC's C library only checks for pings every 5 s.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(8);
/// The API promises a keepalive message on a stream that has been idle for this long, or twice as long for a `Lock`
/// call without `client_renews`.
const QUIET_MAX: Duration = Duration::from_secs(15);

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            metrics: true,
            trust_owners: false,
            tls: None,
            access: None,
            admin: AdminAccess::UserSocket,
            audit_log: None,
            shards: default_shards(),
            keepalive_interval: KEEPALIVE_INTERVAL,
            keepalive_timeout: KEEPALIVE_TIMEOUT,
            shutdown_timeout: Duration::from_secs(10),
            shard_retry_min: Duration::from_millis(50),
            shard_retry_max: Duration::from_secs(2),
            limits: Limits::default(),
            core: ticketlock_core::Config::default(),
            name: String::new(),
            page_url: None,
            host: String::new(),
            monitored_prefixes: Vec::new(),
            monitor_access_prefixes: false,
            history: HistoryLimits::default(),
            permanent_prefixes: PermanentPrefixes::default(),
            log_slower_than: Duration::from_secs(1),
            monitored_jobs: Vec::new(),
            overdue_after: BTreeMap::new(),
        }
    }
}

impl ServerConfig {
    /// The label that the metrics by prefix give to all keys outside of `monitored_prefixes`.
    pub const OTHER_PREFIX: &str = "other";
    /// Bound: each monitored prefix adds about 100 series to the metrics.
    pub const MONITORED_PREFIXES_MAX: usize = 100;

    pub(crate) fn is_permanent(&self, key: &str) -> bool {
        self.permanent_prefixes.matches(key)
    }

    /// How long a stream may be idle before it gets a keepalive message. `Lock` doubles this for clients that may not
    /// read them. Proxies close idle streams, and do not count HTTP/2 pings as activity.
    pub(crate) fn quiet_max(&self) -> Duration {
        // Some clients never read these messages, so only send them more often if the operator has changed the
        // interval.
        if self.keepalive_interval == KEEPALIVE_INTERVAL {
            return QUIET_MAX;
        }
        QUIET_MAX.min(self.keepalive_interval.saturating_mul(3) / 2)
    }
}

fn default_shards() -> ShardCount {
    match ShardCount::new(32) {
        Some(count) => count,
        None => unreachable!("internal error: the default shard count was rejected"),
    }
}
