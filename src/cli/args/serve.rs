//! The options of `ticketlock serve`.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::ArgAction;
use clap::builder::BoolishValueParser;
use ticketlock::internals::config::values::{StoreUrl, parse_duration, parse_positive, parse_store, parse_ttl};
pub use ticketlock::internals::launch::ListenAddress;
use ticketlock::internals::telemetry::logging::{LogFilter, LogFormat};
use ticketlock_input::has_months;

use super::limits::LimitArgs;
use crate::cli::settings::default_store;

pub(super) const DEFAULT_SHARDS: &str = "32";

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:\n  \
    ticketlock serve\n  \
    ticketlock serve --listen :8476 --tls-cert server.pem --tls-key server.key --access access.toml\n\n\
    When the server is ready, it prints a line with its addresses to standard output. To stop it, send SIGTERM or \
    SIGINT, or run `ticketlock drain`. The server notifies its clients and exits within 10 s.")]
pub struct ServeArgs {
    /// Validate the configuration, and exit with 0 if it is valid or 78 if not. It warns if the configuration file
    /// names a store that does not exist, but opens neither the ports nor the store, so startup can still fail.
    #[arg(long)]
    pub check_config: bool,
    /// Print the effective configuration as TOML, with the source of each value, and exit.
    #[arg(long)]
    pub print_config: bool,
    /// Comma-separated addresses to listen on for clients (gRPC): HOST:PORT, or :PORT for all interfaces. Port 0 picks
    /// a free port.
    #[arg(
        long,
        env = "TICKETLOCK_LISTEN",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:8476"
    )]
    pub listen: Vec<ListenAddress>,
    /// HTTP address for Prometheus metrics and health checks: /metrics, /healthz and /readyz. `off` disables it.
    #[arg(
        long,
        env = "TICKETLOCK_HTTP",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:8477"
    )]
    pub http: HttpAddress,
    /// Disable metrics collection. The /metrics endpoint returns an empty response.
    #[arg(long, env = "TICKETLOCK_NO_METRICS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", hide_default_value = true, hide_possible_values = true, action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub no_metrics: bool,
    /// Allow reentrant locking (same_owner: REENTER) from remote clients, based on the owner name they send. Without
    /// authentication, anyone who can connect can then join any lock.
    #[arg(long, env = "TICKETLOCK_TRUST_OWNERS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", hide_default_value = true, hide_possible_values = true, action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub trust_owners: bool,
    /// URL at which clients can reach this server. Standbys redirect clients to it, and the dashboard links to it.
    /// Default: the `--listen` address, or the hostname.
    #[arg(long, env = "TICKETLOCK_ADVERTISE", value_name = "URL", value_parser = parse_address)]
    pub advertise: Option<String>,
    /// PEM file with the server certificate. Enables TLS. The TLS files are reloaded when they change.
    #[arg(long, env = "TICKETLOCK_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// PEM file with the server certificate's private key.
    #[arg(long, env = "TICKETLOCK_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// PEM file with the CAs for mutual TLS (mTLS). Clients must present a certificate signed by one of them.
    #[arg(long, env = "TICKETLOCK_TLS_CLIENT_CA", value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
    /// Access file with the tokens and rules for authentication and authorization: see docs/reference/access.md.
    /// `ticketlock invite` adds entries to it, and it is reloaded when it changes. Default: all clients may use all
    /// keys.
    #[arg(long, env = "TICKETLOCK_ACCESS", value_name = "FILE")]
    pub access: Option<PathBuf>,
    /// Allow remote connections without TLS or without authentication. Anyone on the network can then read client
    /// traffic, or acquire and release locks.
    #[arg(long, env = "TICKETLOCK_INSECURE", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", hide_default_value = true, hide_possible_values = true, action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub insecure: bool,
    /// Path of the Unix socket for operator commands. Only the server's OS user can open it. Default: `admin.sock` in
    /// the file store's directory, or otherwise a file in $RUNTIME_DIRECTORY, $XDG_RUNTIME_DIR, /run or /tmp. A number
    /// is appended if another server is using the path.
    #[arg(long, env = "TICKETLOCK_ADMIN_SOCKET", value_name = "FILE")]
    pub admin_socket: Option<PathBuf>,
    /// Audit log file, which records each operator action, who performed it and its result. If it cannot be written,
    /// the server rejects operator actions. Default: audit records go to the server log.
    #[arg(long, env = "TICKETLOCK_AUDIT_LOG", value_name = "FILE")]
    pub audit_log: Option<PathBuf>,
    /// Storage backend: `file:DIR`, `postgres://USER:PASSWORD@HOST/DATABASE`, `etcd://HOST:PORT,…` or `memory:`. The
    /// memory store loses all locks when the server stops. Default: the directory $XDG_STATE_HOME/ticketlock, or else
    /// ~/.local/state/ticketlock.
    ///
    /// The server creates a missing store, unless the configuration file names it: see `ticketlock create-store`.
    ///
    /// For high availability, point several servers at one PostgreSQL database or etcd cluster. One is active, and a
    /// standby takes over if it fails. Add `?partition=NAME` to split the keyspace across several active servers: see
    /// docs/operate/partitions.md.
    #[arg(long, env = "TICKETLOCK_STORE", hide_env_values = true, value_parser = parse_store)]
    #[arg(default_value = default_store::url(), hide_default_value = true)]
    pub store: StoreUrl,
    /// Refuse to start unless the store is a shared database. `ticketlock init` sets this for a standby. With a store
    /// of its own, a standby would grant the same locks as the active server.
    #[arg(
        long,
        env = "TICKETLOCK_REQUIRE_DATABASE",
        value_name = "BOOL",
        hide_short_help = true
    )]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    #[arg(hide_default_value = true, hide_possible_values = true)]
    #[arg(action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub require_database: bool,
    /// When the file store calls fsync. `always` syncs each change before responding. `background` responds to requests
    /// for short leases first, so after a power loss the server pauses grants for `--unsynced-lease-max`.
    #[arg(
        long,
        env = "TICKETLOCK_SYNC",
        value_name = "WHEN",
        default_value = "always",
        hide_short_help = true
    )]
    pub sync: SyncMode,
    /// Longest lease that `--sync background` grants without waiting for fsync. Ignored with `--sync always`.
    #[arg(
        long,
        env = "TICKETLOCK_UNSYNCED_LEASE_MAX",
        value_name = "DURATION",
        default_value = "30s"
    )]
    #[arg(value_parser = parse_ttl, hide_short_help = true)]
    pub unsynced_lease_max: Duration,
    /// How long to wait at startup for an unreachable database, or for the configuration file's store to appear.
    /// Default: exit immediately.
    #[arg(long, env = "TICKETLOCK_WAIT_FOR_STORE", value_name = "DURATION", value_parser = parse_duration)]
    pub wait_for_store: Option<Duration>,
    /// Number of shards, which process keys in parallel: a power of two from 1 to 1024. It is fixed when the store is
    /// created.
    #[arg(long, env = "TICKETLOCK_SHARDS", default_value = DEFAULT_SHARDS, value_parser = parse_shards)]
    pub shards: u32,
    /// Log format. Logs are written to standard error.
    #[arg(long, env = "TICKETLOCK_LOG_FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Log level (error, warn, info, debug or trace), or a per-module filter such as info,ticketlock=debug.
    #[arg(long, env = "TICKETLOCK_LOG", value_name = "LEVEL", default_value = "info")]
    pub log: LogFilter,
    /// Send a keepalive ping after a client has been idle for this long.
    #[arg(
        long,
        env = "TICKETLOCK_KEEPALIVE_INTERVAL",
        value_name = "DURATION",
        default_value = "7s"
    )]
    #[arg(value_parser = parse_positive)]
    pub keepalive_interval: Duration,
    /// Close the connection if a keepalive ping is not answered within this time. Some gRPC libraries take 5 s to
    /// answer.
    #[arg(
        long,
        env = "TICKETLOCK_KEEPALIVE_TIMEOUT",
        value_name = "DURATION",
        default_value = "8s"
    )]
    #[arg(value_parser = parse_positive)]
    pub keepalive_timeout: Duration,
    /// Server name for the web UI's header and title, such as `production`. Default: the web UI's address.
    #[arg(long, env = "TICKETLOCK_NAME", value_name = "TEXT")]
    pub name: Option<String>,
    /// Comma-separated key prefixes that get their own grant, wait and hold metrics, at most 100. Each key counts
    /// toward its longest matching prefix, or toward `other` if none matches.
    #[arg(long, env = "TICKETLOCK_MONITORED_PREFIXES", value_name = "PREFIX")]
    #[arg(value_delimiter = ',', value_parser = parse_prefix)]
    pub monitored_prefixes: Vec<String>,
    /// Also monitor the prefixes in the access rules, so that each invited team gets its own metrics. The
    /// unauthenticated monitoring port then reveals these prefixes.
    #[arg(long, env = "TICKETLOCK_MONITOR_ACCESS_PREFIXES", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", hide_default_value = true, hide_possible_values = true, action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub monitor_access_prefixes: bool,
    /// Comma-separated prefixes of keys that are expected to be held indefinitely, as in leader election. They are
    /// excluded from the alerts for long holds, long waits, and failed or stopped jobs.
    #[arg(long, env = "TICKETLOCK_PERMANENT_PREFIXES", value_name = "PREFIX", value_delimiter = ',', value_parser = parse_prefix)]
    pub permanent_prefixes: Vec<String>,
    /// Log `slow hold` or `slow wait` when a hold or wait ends that lasted longer than this. Jobs, manual holds and keys
    /// under `--permanent-prefixes` are exempt.
    #[arg(
        long,
        env = "TICKETLOCK_LOG_SLOWER_THAN",
        value_name = "DURATION",
        default_value = "1s"
    )]
    #[arg(value_parser = parse_positive)]
    pub log_slower_than: Duration,
    /// Comma-separated keys of jobs that must succeed regularly. After 25 hours without a success, the metrics, the web
    /// UI and `show` report the job as overdue.
    #[arg(long, env = "TICKETLOCK_MONITORED_JOBS", value_name = "KEY", value_delimiter = ',', value_parser = parse_job_key)]
    pub monitored_jobs: Vec<String>,
    /// Comma-separated per-job limits on the time without a success, such as `jobs/weekly=8d`. These jobs are monitored
    /// even if they are not in `--monitored-jobs`.
    #[arg(long, env = "TICKETLOCK_OVERDUE_AFTER", value_name = "KEY=DURATION")]
    #[arg(value_delimiter = ',', value_parser = parse_overdue_after)]
    pub overdue_after: Vec<(String, Duration)>,
    /// Maximum number of keys whose job runs are retained for `history`. Keys of `--once` or `--sequence` jobs have a
    /// separate quota of the same size. Job IDs are remembered regardless of this limit.
    #[arg(
        long,
        env = "TICKETLOCK_JOB_KEYS_MAX",
        value_name = "NUMBER",
        default_value = "10000"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000_000), help_heading = "Limits", hide_short_help = true)]
    pub job_keys_max: u32,
    /// Maximum number of job runs retained per key, from 3 to 1000.
    #[arg(
        long,
        env = "TICKETLOCK_RUNS_PER_KEY_MAX",
        value_name = "NUMBER",
        default_value = "20"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(3..=1_000), help_heading = "Limits", hide_short_help = true)]
    pub runs_per_key_max: u32,
    /// Maximum number of successful `--once` IDs that the server remembers, from 10. A key's highest `--sequence` counts
    /// as one. At the limit, the server evicts unprotected IDs, and rejects new IDs if there are none.
    #[arg(
        long,
        env = "TICKETLOCK_REMEMBERED_IDS_MAX",
        value_name = "NUMBER",
        default_value = "1000000"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(10..=100_000_000), help_heading = "Limits", hide_short_help = true)]
    pub remembered_ids_max: u32,
    /// How long the job IDs of an unused key stay protected from eviction, at least 1d.
    #[arg(
        long,
        env = "TICKETLOCK_PROTECT_IDLE_IDS_FOR",
        value_name = "DURATION",
        default_value = "35d"
    )]
    #[arg(value_parser = parse_idle_time, help_heading = "Limits", hide_short_help = true)]
    pub protect_idle_ids_for: Duration,
    /// Rejects new `--once` IDs of a key that has this many IDs which jobs keep requesting on later days. By default,
    /// only `--remembered-ids-max` applies.
    #[arg(long, env = "TICKETLOCK_PROTECTED_IDS_PER_KEY_MAX", value_name = "NUMBER")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000), help_heading = "Limits", hide_short_help = true)]
    pub protected_ids_per_key_max: Option<u32>,
    /// Has no effect.
    #[arg(long, env = "TICKETLOCK_IDS_PER_KEY_MAX", hide = true)]
    pub ids_per_key_max: Option<u32>,
    /// Removed.
    #[arg(long, env = "TICKETLOCK_JOB_IDS_MAX", value_parser = reject_removed_id_limit, hide = true)]
    job_ids_max: Option<u32>,
    /// Removed.
    #[arg(long, env = "TICKETLOCK_PROTECTED_IDS_MAX", value_parser = reject_removed_id_limit, hide = true)]
    protected_ids_max: Option<u32>,
    #[command(flatten)]
    pub limits: LimitArgs,
}

/// Value of `serve --sync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SyncMode {
    Always,
    Background,
}

/// The maximum length of the `--advertise` URL, which a shared store writes into every journal entry.
const ADDRESS_BYTES_MAX: usize = 512;

fn parse_address(url: &str) -> Result<String, String> {
    if url.len() > ADDRESS_BYTES_MAX {
        return Err(format!("is {} bytes long; the limit is {ADDRESS_BYTES_MAX}", url.len()));
    }
    let parsed: http::Uri = url
        .parse()
        .map_err(|_| "not a valid URL; example: http://10.0.0.5:8476")?;
    match (parsed.scheme_str(), parsed.port()) {
        (Some("http" | "https"), Some(_)) => Ok(url.to_owned()),
        _ => Err("expected http://HOST:PORT or https://HOST:PORT".to_owned()),
    }
}

fn parse_prefix(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("must not be empty because an empty prefix matches all keys".to_owned()),
        prefix if prefix.contains('*') => {
            Err("remove the `*` and what follows it; a prefix already matches all keys that start with it".to_owned())
        }
        prefix => Ok(prefix.to_owned()),
    }
}

fn parse_job_key(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("must not be empty; specify a job's key, such as jobs/nightly".to_owned()),
        key if key.ends_with(['*', '/']) => Err(
            "must be an exact key, such as jobs/nightly; with a prefix, the server could not detect a job that has \
            never run"
                .to_owned(),
        ),
        key => Ok(key.to_owned()),
    }
}

/// Parses `KEY=DURATION`. A key can itself contain `=`, as in `jobs/shard=3`, so the duration follows the last `=` and
/// must have a unit.
pub fn parse_overdue_after(text: &str) -> Result<(String, Duration), String> {
    let (key, time) = text.trim().rsplit_once('=').unwrap_or_default();
    if !time.ends_with(char::is_alphabetic) {
        return Err("expected KEY=DURATION with a unit, such as jobs/weekly=8d".to_owned());
    }
    if has_months(time) {
        return Err("`M` could mean minutes or months; write minutes as 5m, and a month as 32d".to_owned());
    }

    let key = parse_job_key(key).map_err(|problem| format!("the key {problem}"))?;
    let time = parse_duration(time)?;
    let limits = Duration::from_secs(1)..=Duration::from_secs(3_650 * 24 * 60 * 60);
    if !limits.contains(&time) {
        return Err("the duration must be between 1s and 3650d, as in jobs/weekly=8d".to_owned());
    }
    Ok((key, time))
}

fn parse_idle_time(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    let limits = Duration::from_hours(24)..=Duration::from_hours(3_650 * 24);
    if !limits.contains(&time) {
        return Err("must be between 1d and 3650d, as in 35d".to_owned());
    }
    Ok(time)
}

fn reject_removed_id_limit(_: &str) -> Result<u32, String> {
    Err("this setting was replaced by remembered-ids-max, which limits all job IDs of the server".to_owned())
}

pub(super) fn parse_shards(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(count) if count.is_power_of_two() && count <= 1024 => Ok(count),
        _ => Err("must be a power of two from 1 to 1024".to_owned()),
    }
}

/// Value of `serve --http`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HttpAddress {
    Off,
    At(ListenAddress),
}

impl FromStr for HttpAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self::Off);
        }
        text.parse()
            .map(Self::At)
            .map_err(|_| "expected HOST:PORT, :PORT or off".to_owned())
    }
}
