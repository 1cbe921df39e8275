//! The subcommand `ticketlock serve`: translates its options into a configuration, and runs the server.

use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};
use ticketlock::internals::access::Access;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::config::limits::Limits;
use ticketlock::internals::config::values::StoreUrl;
use ticketlock::internals::config::{AdminAccess, TlsFiles};
use ticketlock::internals::grpc::audit::AuditLog;
use ticketlock::internals::grpc::tls::Tls;
use ticketlock::internals::grpc::{Reloader, Server};
use ticketlock::internals::service::{Clock, IdSource, unix_seconds};
use ticketlock::internals::store::journal::DriverError;
use ticketlock::internals::store::{
    BoxFuture, JournalStore, Logins, MemoryStore, SharedCredentials, Store, etcd, file, postgres,
};
use ticketlock::internals::telemetry::logging::{self, FilterHandle, LogFormat};
use ticketlock_core::job::RunLimits;
use ticketlock_core::sharding::ShardCount;
use ticketlock_input::without_secrets;
use tokio::net::TcpListener;

use crate::cli::args::{Command, HttpAddress, ListenAddress, ServeArgs, SyncMode};
use crate::cli::client::host_name;
use crate::cli::exit::{self, ConfigurationError};
use crate::cli::settings::{Settings, default_store, is_database, list_problems};
use crate::cli::signals::ServerSignals;
use crate::cli::{output, volume};

/// The time limit for a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(9);
/// The process exits this long after a shutdown signal, even if the shutdown has not finished.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between attempts to reach the database at startup.
const STORE_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// File descriptors reserved for the store, the HTTP server and the log, so that client connections cannot use them up.
const RESERVED_FILES: u32 = 128;
/// The listen backlog, which must hold all clients that reconnect after a restart. The kernel caps it at `somaxconn`.
const BACKLOG: i32 = 65_535;

/// The socket addresses of one `HOST:PORT`, in the resolver's order and without duplicates.
type HostAddresses = Vec<SocketAddr>;

/// Runs the server until a signal or an operator stops it.
pub async fn run(args: ServeArgs, settings: Settings) -> anyhow::Result<ExitCode> {
    if args.print_config {
        output::print_line(settings.to_toml().trim_end())?;
    }
    let start_log = || {
        let log = logging::init(args.log.clone(), args.log_format);
        log_warnings(&settings);
        log
    };
    if args.print_config || args.check_config {
        let _log = start_log()?;
        check(&args, &settings).await?;
        return Ok(ExitCode::SUCCESS);
    }

    // Order: check before the log starts. Otherwise, the warnings about files would appear twice, because the server
    // reads them again.
    let checked = check(&args, &settings).await;
    let log = start_log()?;
    let result = match checked {
        Ok((config, listen)) => serve(&args, settings, config, &listen, log.filter_handle()).await,
        Err(error) => Err(error),
    };

    match result {
        Err(error) if args.log_format == LogFormat::Json => {
            // As with text logging, no filter may hide why the server exits.
            log.filter_handle().set("error".parse()?);
            let remedy = volume::find_store_remedy(&args.store);
            tracing::error!(remedy, "{error:#}");
            Ok(exit::code_of_error(&error))
        }
        result => result,
    }
}

/// Starts the server with a validated configuration, and waits until it stops.
async fn serve(
    args: &ServeArgs,
    settings: Settings,
    mut config: ServerConfig,
    listen: &[HostAddresses],
    log_filter: FilterHandle,
) -> anyhow::Result<ExitCode> {
    config.limits = limits(args);

    // Order: check for a terminal before installing the signal handlers. Once SIGHUP is handled, the server survives
    // the terminal closing, and `wants_reload` needs the original state to detect that.
    let has_terminal = std::io::stderr().is_terminal();
    let mut signals = ServerSignals::listen(EXIT_TIMEOUT)?;

    let grpc = bind("--listen", &args.listen, listen)?;
    let http = match &args.http {
        HttpAddress::Off => Vec::new(),
        HttpAddress::At(address) => bind("--http", std::slice::from_ref(address), &[resolve(address).await?])?,
    };

    let ids = IdSource::system();
    let address = args
        .advertise
        .clone()
        .unwrap_or_else(|| default_address(&grpc, config.tls.is_some()));
    let is_new = matches!(&args.store, StoreUrl::File(dir) if !file::exists(dir));
    let credentials = SharedCredentials::default();
    let open = async || open_store(args, credentials.clone(), address.clone(), &ids, config.shards).await;
    let OpenStore { store, failure, logins } = tokio::select! {
        biased;
        opened = wait_for_store(open, args.wait_for_store.unwrap_or_default()) => opened?,
        () = until_stopped(&mut signals, has_terminal), if args.wait_for_store.is_some() => return Ok(ExitCode::SUCCESS),
    };

    let addresses = ready_line(&grpc, http.last())?;
    let port = grpc
        .first()
        .map_or(Ok(0), |listener| listener.local_addr().map(|address| address.port()))?;
    let page = format!("{}/", without_secrets(address.trim_end_matches('/')));
    let config = ServerConfig {
        page_url: Some(page.clone()),
        host: format!("{}:{port}", host_name()),
        ..config
    };
    let server = Server::start(store, config, ids).await?;
    log_store(&args.store, is_new, &server);
    tracing::info!(url = page, "web UI available");
    print_ready(&addresses);

    let reloader = server.reloader();
    let shutdown = async move {
        let reloads = async {
            while wants_reload(&mut signals, has_terminal).await {
                reload(&settings, &reloader, logins.as_ref(), &log_filter).await;
            }
        };
        let test_logins = async {
            match &logins {
                Some(logins) => logins.run(|problem| reloader.set_credential_problem(problem)).await,
                None => std::future::pending::<()>().await,
            }
        };
        tokio::select! {
            biased;
            () = reloads => {}
            () = test_logins => {}
        }
    };
    let serving = server.run_boxed(Box::new(grpc), http, Box::pin(shutdown));
    tokio::select! {
        biased;
        // Exit immediately, because the store can no longer persist what the server would grant.
        failure = failure => {
            // Log the error instead of returning it: the caller would write it to standard error, which may block.
            tracing::error!("{failure}");
            return Ok(ExitCode::FAILURE);
        }
        result = serving => result?,
    }
    Ok(ExitCode::SUCCESS)
}

fn log_warnings(settings: &Settings) {
    for warning in &settings.warnings {
        tracing::warn!("{warning}");
    }
}

/// Waits for a signal. Returns true if it requests a configuration reload, and false if the server must shut down.
async fn wants_reload(signals: &mut ServerSignals, has_terminal: bool) -> bool {
    match signals.next().await {
        // SIGHUP requests a reload, unless the server's terminal has closed, which is a reason to shut down.
        Signal::HUP if std::io::stderr().is_terminal() == has_terminal => true,
        signal => {
            let name = format!("{signal:?}").replace("Signal::", "SIG");
            tracing::info!(signal = name.trim_matches('"'), "received a shutdown signal");
            false
        }
    }
}

/// Waits for a signal to stop while the server is starting.
async fn until_stopped(signals: &mut ServerSignals, has_terminal: bool) {
    while wants_reload(signals, has_terminal).await {
        tracing::warn!("ignoring SIGHUP; the configuration cannot be reloaded while the server is starting");
    }
}

/// Retries `open` for up to `limit` while the database is unresponsive. Any other error is a configuration error.
async fn wait_for_store<T>(open: impl AsyncFn() -> anyhow::Result<T>, limit: Duration) -> anyhow::Result<T> {
    let clock = Clock::new();
    // The problem that was logged last, so that it is not repeated for each attempt.
    let mut logged = String::new();
    let end = clock.now().after(limit);
    loop {
        let error = match open().await {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };

        match error.downcast_ref::<DriverError>() {
            Some(DriverError::Unknown(_)) if clock.now() >= end => return Err(error),
            Some(DriverError::Unknown(problem)) if *problem == logged => {}
            Some(DriverError::Unknown(problem)) => {
                tracing::warn!(problem, "waiting for the database");
                logged.clone_from(problem);
            }
            _ => return Err(ConfigurationError(error).into()),
        }
        clock.sleep(STORE_RETRY_PAUSE).await;
    }
}

/// Tells the operator which directory is used, and what it contains.
fn log_store(store: &StoreUrl, is_new: bool, server: &Server) {
    let StoreUrl::File(dir) = store else { return };
    let path = dir.canonicalize().unwrap_or_else(|_| dir.clone());
    if is_new {
        tracing::info!(path = path.to_str(), "new store");
    } else {
        let locks: u64 = server.service().totals().iter().map(|shard| shard.holders).sum();
        tracing::info!(path = path.to_str(), locks, "existing store");
    }
}

/// Reloads the configuration. Applies every setting that can change at runtime, or none if any setting is invalid.
async fn reload(earlier: &Settings, reloader: &Reloader, logins: Option<&Logins>, log_filter: &FilterHandle) {
    let reloaded = async {
        let (args, settings) = Settings::read(std::env::args_os().collect())?;
        log_warnings(&settings);
        let changed = settings.differences(earlier);
        let Command::Serve(args) = args.command else {
            return Ok(changed);
        };
        let (config, _) = check(&args, &settings).await?;
        reloader.reload(limits(&args))?;
        reloader.set_monitoring(&config);
        log_filter.set(args.log);
        anyhow::Ok(changed)
    };

    let result = reloaded.await;
    reloader.set_problem(result.as_ref().err().map(|error| format!("{error:#}")));
    match result {
        Ok(changed) => {
            let (applied, after_restart): (Vec<_>, Vec<_>) = changed.into_iter().partition(|name| is_reloadable(name));
            let changed_since_start = applied.join(", ");
            // A problem with the database must not keep an operator from changing limits or revoking tokens.
            let credentials = match logins {
                Some(logins) => logins.reload().await,
                None => Ok(()),
            };
            reloader.set_credential_problem(credentials.clone().err());
            match credentials {
                Ok(()) => tracing::info!(changed_since_start, "configuration reloaded"),
                Err(error) => tracing::error!(
                    changed_since_start,
                    error,
                    "reloaded the configuration, but the database credential files cannot be used"
                ),
            }
            if !after_restart.is_empty() {
                tracing::warn!(
                    settings = after_restart.join(", "),
                    "some changed settings require a restart to take effect"
                );
            }
        }
        Err(error) => tracing::error!("failed to reload the configuration; nothing was changed: {error:#}"),
    }
}

/// Returns true if a running server can change the option with this name: the log filter, the monitored jobs and
/// prefixes, and most limits.
fn is_reloadable(option: &str) -> bool {
    let name = option.replace('-', "_");
    let is_limit = Limits::default().get(&name).is_some();
    let is_monitoring = matches!(
        name.as_str(),
        "monitored_jobs" | "overdue_after" | "monitored_prefixes" | "monitor_access_prefixes" | "permanent_prefixes"
    );
    name == "log" || is_monitoring || (is_limit && !Limits::FIXED.contains(&name.as_str()))
}

/// Validates the settings and the files that they name. Returns the server configuration and the resolved `--listen`
/// addresses, or an error that lists all problems.
async fn check(args: &ServeArgs, settings: &Settings) -> anyhow::Result<(ServerConfig, Vec<HostAddresses>)> {
    let mut problems = settings.problems.clone();
    // An invalid setting may have been meant to configure the store.
    if settings.is_default("store") && problems.is_empty() {
        problems.extend(default_store::find_problem());
    }
    check_database(args, settings, &mut problems);
    let listen = check_addresses(args, &mut problems).await;
    for problem in args.limits.0.contradictions() {
        // The names of options have hyphens, but those of the limits have underscores.
        problems.push(problem.replace('_', "-"));
    }
    let tls = check_tls(args, &mut problems);
    problems.extend(check_exposure(args, &listen.concat(), tls.is_some()));
    check_files(args, &mut problems);
    check_monitored_prefixes(&args.monitored_prefixes, &mut problems);
    check_overdue_after(&args.overdue_after, &mut problems);
    if !problems.is_empty() {
        return Err(ConfigurationError(anyhow::Error::msg(list_problems(&problems))).into());
    }

    let config = ServerConfig {
        shutdown_timeout: SHUTDOWN_TIMEOUT,
        trust_owners: args.trust_owners,
        metrics: !args.no_metrics,
        tls,
        access: args.access.clone(),
        admin: admin_access(args.admin_socket.clone(), &args.store),
        audit_log: args.audit_log.clone(),
        shards: ShardCount::new(args.shards).context("--shards must be a power of two")?,
        keepalive_interval: args.keepalive_interval,
        keepalive_timeout: args.keepalive_timeout,
        name: args.name.clone().unwrap_or_default(),
        monitored_prefixes: args.monitored_prefixes.clone(),
        monitor_access_prefixes: args.monitor_access_prefixes,
        permanent_prefixes: args.permanent_prefixes.clone().into(),
        log_slower_than: args.log_slower_than,
        monitored_jobs: args.monitored_jobs.clone(),
        overdue_after: args.overdue_after.iter().cloned().collect(),
        runs: run_limits(args),
        ..ServerConfig::default()
    };
    Ok((config, listen))
}

/// Reports a problem if the server is meant to share a database with other servers, but would use a store of its own.
fn check_database(args: &ServeArgs, settings: &Settings, problems: &mut Vec<String>) {
    problems.extend(settings.store_conflict.clone());
    if args.require_database && !is_database(&args.store) {
        problems.push(format!(
            "{}: the store is not a database. A standby must share the active server's database; otherwise, both \
             servers would grant the same locks. Set the store ({}) to that database's URL or, if this is the only \
             server, remove require-database",
            settings.source("require-database"),
            settings.source("store")
        ));
    }
}

fn check_overdue_after(jobs: &[(String, Duration)], problems: &mut Vec<String>) {
    let mut times = BTreeMap::new();
    for (key, time) in jobs {
        if times.insert(key, time).is_some_and(|earlier| earlier != time) {
            problems.push(format!(
                "--overdue-after: {key:?} is listed with two different durations; remove one of the entries"
            ));
        }
    }
}

fn check_monitored_prefixes(prefixes: &[String], problems: &mut Vec<String>) {
    let limit = ServerConfig::MONITORED_PREFIXES_MAX;
    if prefixes.len() > limit {
        problems.push(format!(
            "--monitored-prefixes: the list has {} prefixes, but the limit is {limit}. Use shorter \
             prefixes, such as one for each team",
            prefixes.len()
        ));
    }

    let other = ServerConfig::OTHER_PREFIX;
    if prefixes.iter().any(|prefix| prefix == other) {
        problems.push(format!(
            "--monitored-prefixes: `{other}` is reserved as the metric label for all remaining keys; remove it, or \
             use {other}/"
        ));
    }
}

/// Resolves the addresses of `--listen` and `--http`, and returns those of `--listen`.
async fn check_addresses(args: &ServeArgs, problems: &mut Vec<String>) -> Vec<HostAddresses> {
    let mut listen = Vec::new();
    for address in &args.listen {
        match resolve(address).await {
            Ok(addresses) => listen.push(addresses),
            Err(error) => problems.push(format!("--listen: {error:#}")),
        }
    }

    if let HttpAddress::At(address) = &args.http {
        if address.host.contains(',') {
            problems.push("--http: takes one address, not a list; use :PORT to serve all addresses".to_owned());
        } else if let Err(error) = resolve(address).await {
            problems.push(format!("--http: {error:#}"));
        }
    }

    listen
}

/// Checks the files for TLS, and returns their paths.
fn check_tls(args: &ServeArgs, problems: &mut Vec<String>) -> Option<TlsFiles> {
    let tls = match (&args.tls_cert, &args.tls_key) {
        (Some(certificate), Some(key)) => Some(TlsFiles {
            certificate: certificate.clone(),
            key: key.clone(),
            client_ca: args.tls_client_ca.clone(),
        }),
        _ => None,
    };
    match &tls {
        Some(files) => {
            if let Err(error) = Tls::load(files.clone()) {
                problems.push(format!("TLS: {error}"));
            }
        }
        None if args.tls_cert.is_some() || args.tls_key.is_some() || args.tls_client_ca.is_some() => {
            problems.push("--tls-cert and --tls-key must be used together".to_owned());
        }
        None => {}
    }

    tls
}

/// Returns a problem if other hosts could connect without TLS or without authentication, unless `--insecure` is set.
fn check_exposure(args: &ServeArgs, listen: &[SocketAddr], has_tls: bool) -> Option<String> {
    if args.insecure {
        return None;
    }
    let address = listen.iter().find(|address| !address.ip().is_loopback())?;
    let has_authentication = args.access.is_some() || args.tls_client_ca.is_some();
    let missing = match (has_tls, has_authentication) {
        (true, true) => return None,
        (true, false) => "authentication is",
        (false, true) => "TLS is",
        (false, false) => "TLS and authentication are",
    };
    Some(format!(
        "--listen {address}: other hosts can reach this address, but {missing} not configured. Set --tls-cert and \
         --tls-key together with --access or --tls-client-ca (`ticketlock init` creates the files). Or, if you trust \
         every host on this network, set TICKETLOCK_INSECURE=true or pass --insecure"
    ))
}

/// Checks the access file, the settings of the file store, and the audit log.
fn check_files(args: &ServeArgs, problems: &mut Vec<String>) {
    if let Some(path) = &args.access
        && let Err(error) = Access::load(path)
    {
        problems.push(format!("access file {error}"));
    }

    if let StoreUrl::File(dir) = &args.store
        && let Err(error) = file::check(dir)
    {
        problems.push(error.to_string());
    }
    if args.sync == SyncMode::Background && !matches!(args.store, StoreUrl::File(_)) {
        problems.push(
            "--sync background: only supported by the file store; remove the setting, or use --store file:DIR"
                .to_owned(),
        );
    }

    if let Some(path) = &args.audit_log
        && let Err(error) = AuditLog::open(Some(path))
    {
        problems.push(format!("--audit-log {}: {error}", path.display()));
    }
}

/// Returns the limits, with `connections_max` capped to fit this process's open file limit.
fn limits(args: &ServeArgs) -> Limits {
    let files = raise_file_limit();
    // If the limit of open files is very low, the connections still get a quarter of it.
    let files_for_connections = files.saturating_sub(RESERVED_FILES).max(files / 4);
    let mut limits = args.limits.0.clone();
    limits.connections_max = limits.connections_max.min(files_for_connections);
    limits
}

fn run_limits(args: &ServeArgs) -> RunLimits {
    RunLimits {
        ids_per_key_max: args.ids_per_key_max as usize,
        ids_max: args.job_ids_max as usize,
        protected_per_key_max: args.protected_ids_per_key_max as usize,
        protected_max: args.protected_ids_max as usize,
        keys_max: args.job_keys_max as usize,
        runs_per_key_max: args.runs_per_key_max as usize,
        ..RunLimits::default()
    }
}

/// Returns the location of the admin socket.
fn admin_access(socket: Option<PathBuf>, store: &StoreUrl) -> AdminAccess {
    match (socket, store) {
        (Some(path), _) => AdminAccess::Socket(path),
        (None, StoreUrl::File(dir)) => AdminAccess::Socket(dir.join("admin.sock")),
        (None, _) => AdminAccess::UserSocket,
    }
}

/// Raises the soft limit of open files to the hard limit. Each connection needs a file descriptor, and the usual soft
/// limit is 1,024. Returns the limit.
fn raise_file_limit() -> u32 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
    let current = getrlimit(Resource::Nofile).current;
    current.map_or(u32::MAX, |current| u32::try_from(current).unwrap_or(u32::MAX))
}

struct OpenStore {
    store: Arc<dyn Store>,
    /// Completes with an error message when the store has failed permanently.
    failure: BoxFuture<'static, String>,
    /// Only set for a database.
    logins: Option<Logins>,
}

impl OpenStore {
    fn of_journal(store: JournalStore, logins: Option<Logins>) -> Self {
        Self {
            failure: Box::pin(store.failed()),
            store: Arc::new(store),
            logins,
        }
    }
}

async fn open_store(
    args: &ServeArgs,
    credentials: SharedCredentials,
    address: String,
    ids: &IdSource,
    shards: ShardCount,
) -> anyhow::Result<OpenStore> {
    match &args.store {
        StoreUrl::Memory => {
            tracing::warn!(
                "locks are kept in memory: if this server stops, all locks are lost while their holders may still be \
                 running"
            );
            let store = MemoryStore::new(ids.draw_id(), shards, unix_seconds());
            Ok(OpenStore {
                store: Arc::new(store),
                failure: Box::pin(std::future::pending()),
                logins: None,
            })
        }
        StoreUrl::File(dir) => {
            let unsynced_lease_max = (args.sync == SyncMode::Background).then_some(args.unsynced_lease_max);
            let store = file::open(dir, shards, unsynced_lease_max, Clock::new(), ids).await?;
            Ok(OpenStore::of_journal(store, None))
        }
        StoreUrl::Postgres(url) => {
            let (store, logins) = postgres::open(url, credentials, address, shards, Clock::new(), ids).await?;
            Ok(OpenStore::of_journal(store, Some(logins)))
        }
        StoreUrl::Etcd(url) => {
            let (store, logins) = etcd::open(url, credentials, address, shards, Clock::new(), ids).await?;
            Ok(OpenStore::of_journal(store, Some(logins)))
        }
    }
}

/// Returns the address of the first listener as a URL, with the name of this host if the server listens on all
/// addresses.
fn default_address(listeners: &[TcpListener], is_encrypted: bool) -> String {
    let scheme = if is_encrypted { "https" } else { "http" };
    match listeners.first().map(TcpListener::local_addr) {
        Some(Ok(address)) if !address.ip().is_unspecified() => format!("{scheme}://{address}"),
        Some(Ok(address)) => format!("{scheme}://{}:{}", host_name(), address.port()),
        _ => String::new(),
    }
}

/// Looks up the socket addresses for `HOST:PORT`. An empty host means all addresses of this machine.
async fn resolve(address: &ListenAddress) -> anyhow::Result<HostAddresses> {
    let ListenAddress { host, port } = address;
    if host.is_empty() {
        // A socket for IPv6 also accepts connections over IPv4, but is not available on all machines.
        let has_ipv6 = std::net::TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
        let all = if has_ipv6 {
            SocketAddr::from((Ipv6Addr::UNSPECIFIED, *port))
        } else {
            SocketAddr::from((Ipv4Addr::UNSPECIFIED, *port))
        };
        return Ok(vec![all]);
    }
    let found = tokio::net::lookup_host((host.as_str(), *port))
        .await
        .with_context(|| format!("DNS resolution of {host} failed"))?;

    // Order: keep the resolver's order, because the first address is advertised.
    let mut addresses = Vec::new();
    for address in found {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}

/// Listens on all addresses of an option. If IPv6 is disabled, a host's IPv4 addresses are enough. Any other error is
/// fatal, because two servers could otherwise each get some addresses of one name. `hosts` has the addresses of each
/// entry in `requested`.
fn bind(option: &str, requested: &[ListenAddress], hosts: &[HostAddresses]) -> anyhow::Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    for (ListenAddress { host, port }, addresses) in requested.iter().zip(hosts) {
        // `:PORT` includes IPv4 whatever the system's default is, unless another entry serves IPv4 on that port.
        let serves_ipv4 = |other: &SocketAddr| other.is_ipv4() && other.port() == *port && *port != 0;
        let is_dual_stack = host.is_empty() && !hosts.iter().flatten().any(serves_ipv4);
        let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
        for address in addresses {
            let error = match open_listener(*address, is_dual_stack) {
                Ok(listener) => {
                    listeners.push(listener);
                    continue;
                }
                Err(error) => error,
            };

            let is_in_use = error.kind() == ErrorKind::AddrInUse;
            if address.is_ipv6() && has_ipv4 && !is_in_use && is_ipv6_disabled() {
                tracing::warn!(option, %address, "not listening on this address because IPv6 is disabled");
                continue;
            }
            let mut problem = format!("{option} {address}: {error}");
            if is_in_use && has_both_wildcards(&hosts.concat(), address.port()) {
                problem += &format!(
                    "; for all IPv4 and IPv6 addresses, use only {option} :{}",
                    address.port()
                );
            }
            return Err(ConfigurationError(anyhow::Error::msg(problem)).into());
        }
    }
    Ok(listeners)
}

fn open_listener(address: SocketAddr, is_dual_stack: bool) -> std::io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if is_dual_stack && address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Without this option, the previous process's closed connections would block the port for a minute.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

fn is_ipv6_disabled() -> bool {
    std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_err()
}

/// Returns true for `0.0.0.0:PORT` together with `[::]:PORT`. They conflict, because the latter also accepts IPv4.
fn has_both_wildcards(addresses: &[SocketAddr], port: u16) -> bool {
    addresses.contains(&(Ipv4Addr::UNSPECIFIED, port).into())
        && addresses.contains(&(Ipv6Addr::UNSPECIFIED, port).into())
}

/// Returns a line with the addresses, for programs that start the server with port 0.
fn ready_line(grpc: &[TcpListener], http: Option<&TcpListener>) -> std::io::Result<String> {
    let mut grpc_addresses = Vec::new();
    for listener in grpc {
        grpc_addresses.push(listener.local_addr()?.to_string());
    }
    // Scripts parse this whole line. Do not reword it.
    let mut line = format!("listening grpc={}", grpc_addresses.join(","));
    if let Some(listener) = http {
        line += &format!(" http={}", listener.local_addr()?);
    }
    line.push('\n');
    Ok(line)
}

/// Prints the line, and tells systemd that the server is ready. Errors are ignored: standard output may be closed.
fn print_ready(line: &str) {
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    let mut stdout = std::io::stdout().lock();
    let _ = stdout.write_all(line.as_bytes());
    let _ = stdout.flush();
}
