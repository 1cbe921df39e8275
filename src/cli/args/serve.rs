//! The options of `ticketlock serve`.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::ArgAction;
use clap::builder::BoolishValueParser;
use ticketlock::config::values::{StoreUrl, parse_duration, parse_positive, parse_store, parse_ttl};
use ticketlock::telemetry::logging::{LogFilter, LogFormat};
use ticketlock_input::has_months;

use super::limits::LimitArgs;

#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Examples:\n  ticketlock serve\n  ticketlock serve --listen 0.0.0.0:8476 --tls-cert server.pem --tls-key server.key\n\n\
    When the server is ready, it prints a line with its addresses to standard output. To stop it, send SIGTERM or SIGINT, or run \
    `ticketlock drain`. It tells its clients, and exits within 10 s."
)]
pub struct ServeArgs {
    /// Check the configuration, and exit. The exit status is 0 if it is valid, and 78 otherwise.
    #[arg(long)]
    pub check_config: bool,
    /// Print all settings with their sources, in the format of the configuration file, and exit.
    #[arg(long)]
    pub print_config: bool,
    /// Addresses for clients (gRPC), separated by commas: HOST:PORT, or :PORT for all addresses of this machine. Port 0
    /// chooses a free port.
    #[arg(
        long,
        env = "TICKETLOCK_LISTEN",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:8476"
    )]
    pub listen: Vec<ListenAddress>,
    /// Address for monitoring (HTTP): /metrics, /healthz and /readyz. `off` disables it.
    #[arg(
        long,
        env = "TICKETLOCK_HTTP",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:8477"
    )]
    pub http: HttpAddress,
    /// Do not collect metrics. The page /metrics stays empty.
    #[arg(long, env = "TICKETLOCK_NO_METRICS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", hide_default_value = true, hide_possible_values = true, action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub no_metrics: bool,
    /// Let clients on other machines join a lock by stating the name of its owner (same_owner: REENTER). Without
    /// authentication, anybody who can connect can then take part in any lock.
    #[arg(long, env = "TICKETLOCK_TRUST_OWNERS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", hide_default_value = true, hide_possible_values = true, action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub trust_owners: bool,
    /// Address at which clients reach this server, as a URL. Standby servers send clients there, and the dashboard
    /// links to it. Default: the address of `--listen`, or the name of this host.
    #[arg(long, env = "TICKETLOCK_ADVERTISE", value_name = "URL", value_parser = parse_address)]
    pub advertise: Option<String>,
    /// PEM file with the certificate of this server, which enables TLS. The files are loaded again when they change.
    #[arg(long, env = "TICKETLOCK_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// PEM file with the private key of the certificate.
    #[arg(long, env = "TICKETLOCK_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// PEM file with certificate authorities. Only clients with a certificate of one of them can connect.
    #[arg(long, env = "TICKETLOCK_TLS_CLIENT_CA", value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
    /// File with tokens and rules, which determine who may use which keys: see docs/reference/access.md. `ticketlock invite`
    /// adds both to it. It is loaded again when it changes. Default: all clients may use all keys.
    #[arg(long, env = "TICKETLOCK_ACCESS", value_name = "FILE")]
    pub access: Option<PathBuf>,
    /// Allow connections from other machines without TLS. Everybody in the network can then read and change what
    /// clients send.
    #[arg(long, env = "TICKETLOCK_INSECURE", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", hide_default_value = true, hide_possible_values = true, action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub insecure: bool,
    /// Path of the unix socket for operators, which only the user of this process can open. The commands of operators
    /// use it. Default: `admin.sock` in the directory of the file store, otherwise a file in $RUNTIME_DIRECTORY,
    /// $XDG_RUNTIME_DIR, /run or /tmp. If another server uses the path, a number is appended to it.
    #[arg(long, env = "TICKETLOCK_ADMIN_SOCKET", value_name = "FILE")]
    pub admin_socket: Option<PathBuf>,
    /// File that records who has used the commands of operators, and the results. If it cannot be written, the server
    /// refuses them. Default: the records are part of the log.
    #[arg(long, env = "TICKETLOCK_AUDIT_LOG", value_name = "FILE")]
    pub audit_log: Option<PathBuf>,
    /// Storage for the locks. file:DIR keeps them in a directory. postgres://USER:PASSWORD@HOST/DATABASE keeps them in
    /// a database that several servers can use: one of them is active, and another one takes over if it fails.
    /// etcd://HOST:PORT,… does the same with an etcd cluster. With ?partition=NAME, both can have several active
    /// servers: see docs/operate/partitions.md. memory: loses them when the server stops.
    #[arg(long, env = "TICKETLOCK_STORE", hide_env_values = true, default_value = "file:ticketlock-data", value_parser = parse_store)]
    pub store: StoreUrl,
    /// Refuse to start unless the store is a database that servers can share. `ticketlock init` sets this for a
    /// standby, which would otherwise grant the same locks as the active server.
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
    /// When the file store syncs a change to the disk. `always` does that before it answers. `background` answers
    /// requests for short leases first. After a power loss, the server then grants nothing for the time of
    /// `--unsynced-lease-max`.
    #[arg(
        long,
        env = "TICKETLOCK_SYNC",
        value_name = "WHEN",
        default_value = "always",
        hide_short_help = true
    )]
    pub sync: SyncMode,
    /// Longest lease that `--sync background` grants before its sync. It has no effect with `--sync always`.
    #[arg(
        long,
        env = "TICKETLOCK_UNSYNCED_LEASE_MAX",
        value_name = "DURATION",
        default_value = "30s"
    )]
    #[arg(value_parser = parse_ttl, hide_short_help = true)]
    pub unsynced_lease_max: Duration,
    /// Wait for up to this time at the start if the database does not respond. Default: exit at once.
    #[arg(long, env = "TICKETLOCK_WAIT_FOR_STORE", value_name = "DURATION", value_parser = parse_duration)]
    pub wait_for_store: Option<Duration>,
    /// Number of shards of the store, which work in parallel: a power of two from 1 to 1024. It cannot be changed after
    /// the store was created.
    #[arg(long, env = "TICKETLOCK_SHARDS", default_value = "32", value_parser = parse_shards)]
    pub shards: u32,
    /// Format of the log, which is written to standard error.
    #[arg(long, env = "TICKETLOCK_LOG_FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Log level (error, warn, info, debug or trace), or levels for each module, such as info,ticketlock=debug.
    #[arg(long, env = "TICKETLOCK_LOG", value_name = "LEVEL", default_value = "info")]
    pub log: LogFilter,
    /// Ping a client after it has sent nothing for this time.
    #[arg(
        long,
        env = "TICKETLOCK_KEEPALIVE_INTERVAL",
        value_name = "DURATION",
        default_value = "7s"
    )]
    #[arg(value_parser = parse_positive)]
    pub keepalive_interval: Duration,
    /// Close the connection to a client that does not answer a ping within this time. Some gRPC libraries need 5 s.
    #[arg(
        long,
        env = "TICKETLOCK_KEEPALIVE_TIMEOUT",
        value_name = "DURATION",
        default_value = "8s"
    )]
    #[arg(value_parser = parse_positive)]
    pub keepalive_timeout: Duration,
    /// Name that the web page shows in its header and its title, such as `production`. Without it, the page shows its
    /// address.
    #[arg(long, env = "TICKETLOCK_NAME", value_name = "TEXT")]
    pub name: Option<String>,
    /// Prefixes of keys that get their own metrics of grants, waits and holds, separated by commas; at most 100. A key
    /// counts for the longest prefix that matches, and all remaining keys count as `other`.
    #[arg(long, env = "TICKETLOCK_MONITORED_PREFIXES", value_name = "PREFIX")]
    #[arg(value_delimiter = ',', value_parser = parse_prefix)]
    pub monitored_prefixes: Vec<String>,
    /// Prefixes of keys that are meant to be held for ever, such as those of leaders, separated by commas. They do not
    /// count for the alerts about long holds, long waits, and failed or stopped jobs.
    #[arg(long, env = "TICKETLOCK_PERMANENT_PREFIXES", value_name = "PREFIX", value_delimiter = ',', value_parser = parse_prefix)]
    pub permanent_prefixes: Vec<String>,
    /// Keys of jobs that have to succeed regularly, separated by commas. A job is overdue after 25 hours without a
    /// success. The metrics, the web page and `show` report that.
    #[arg(long, env = "TICKETLOCK_MONITORED_JOBS", value_name = "KEY", value_delimiter = ',', value_parser = parse_job_key)]
    pub monitored_jobs: Vec<String>,
    /// Monitored jobs with their own longest time without a success, such as `jobs/weekly=8d`, separated by commas.
    /// These keys need not be in `--monitored-jobs`.
    #[arg(long, env = "TICKETLOCK_OVERDUE_AFTER", value_name = "KEY=DURATION")]
    #[arg(value_delimiter = ',', value_parser = parse_overdue_after)]
    pub overdue_after: Vec<(String, Duration)>,
    /// Number of keys whose runs the server remembers for `history`. Keys on which a job has succeeded with `--once` or
    /// `--sequence` have a second budget of this size. Beyond it, the identity with the most keys loses the one whose
    /// last run is the oldest, so these jobs can run again.
    #[arg(
        long,
        env = "TICKETLOCK_JOB_KEYS_MAX",
        value_name = "NUMBER",
        default_value = "10000"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000_000), help_heading = "Limits", hide_short_help = true)]
    pub job_keys_max: u32,
    /// Number of runs that the server remembers for each of these keys, from 3 to 1000.
    #[arg(
        long,
        env = "TICKETLOCK_RUNS_PER_KEY_MAX",
        value_name = "NUMBER",
        default_value = "20"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(3..=1_000), help_heading = "Limits", hide_short_help = true)]
    pub runs_per_key_max: u32,
    /// Number of successful ids of `--once` that the server remembers for each key, up to 10000. Beyond it, the oldest
    /// id can run again.
    #[arg(
        long,
        env = "TICKETLOCK_IDS_PER_KEY_MAX",
        value_name = "NUMBER",
        default_value = "1000"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000), help_heading = "Limits", hide_short_help = true)]
    pub ids_per_key_max: u32,
    /// Number of such ids for all keys together, beside the latest runs of each key. Beyond it, the identity with the
    /// most ids loses its oldest one.
    #[arg(
        long,
        env = "TICKETLOCK_JOB_IDS_MAX",
        value_name = "NUMBER",
        default_value = "100000"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=100_000_000), help_heading = "Limits", hide_short_help = true)]
    pub job_ids_max: u32,
    #[command(flatten)]
    pub limits: LimitArgs,
}

/// Value of `serve --sync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SyncMode {
    Always,
    Background,
}

/// The maximum size of an address, which is part of every journal entry.
const ADDRESS_BYTES_MAX: usize = 512;

fn parse_address(url: &str) -> Result<String, String> {
    if url.len() > ADDRESS_BYTES_MAX {
        return Err(format!("has {} bytes, but the limit is {ADDRESS_BYTES_MAX}", url.len()));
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
        "" => Err("must not be empty, because that would select all keys".to_owned()),
        prefix if prefix.ends_with('*') => {
            Err("a prefix needs no `*`, because it selects all keys that begin with it".to_owned())
        }
        prefix => Ok(prefix.to_owned()),
    }
}

fn parse_job_key(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("must not be empty; name the key of a job, such as jobs/nightly".to_owned()),
        key if key.ends_with(['*', '/']) => Err(
            "must be a whole key, such as jobs/nightly, because a job that has never run is noticed, too".to_owned(),
        ),
        key => Ok(key.to_owned()),
    }
}

/// A key can contain `=` itself, as in `jobs/shard=3`, so the time follows the last one, and needs a unit.
pub fn parse_overdue_after(text: &str) -> Result<(String, Duration), String> {
    let (key, time) = text.trim().rsplit_once('=').unwrap_or_default();
    if !time.ends_with(char::is_alphabetic) {
        return Err("expected a key and a time with a unit, as in jobs/weekly=8d".to_owned());
    }
    if has_months(time) {
        return Err("`M` could mean minutes or months; write minutes as 5m, and a month as 32d".to_owned());
    }

    let key = parse_job_key(key).map_err(|problem| format!("the key {problem}"))?;
    let time = parse_duration(time)?;
    let limits = Duration::from_secs(1)..=Duration::from_secs(3_650 * 24 * 60 * 60);
    if !limits.contains(&time) {
        return Err("the time without a success must be 1s to 3650d, as in jobs/weekly=8d".to_owned());
    }
    Ok((key, time))
}

fn parse_shards(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(count) if count.is_power_of_two() && count <= 1024 => Ok(count),
        _ => Err("must be a power of two from 1 to 1024".to_owned()),
    }
}

/// An address to listen on: `HOST:PORT`, or `:PORT` for all addresses of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddress {
    pub host: String,
    pub port: u16,
}

impl FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = "expected HOST:PORT or :PORT";
        let (host, port) = text.trim().rsplit_once(':').ok_or(expected)?;
        let port = port.parse().map_err(|_| expected)?;
        // An IPv6 address is written in brackets.
        let host = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .unwrap_or(host);
        Ok(Self {
            host: host.to_owned(),
            port,
        })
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
