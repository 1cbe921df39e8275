//! The subcommand `ticketlock serve`: translates its options into a configuration, and runs the server.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use ticketlock::internals::access::Access;
use ticketlock::internals::config::limits::Limits;
use ticketlock::internals::config::values::StoreUrl;
use ticketlock::internals::config::{AdminAccess, ServerConfig, TlsFiles};
use ticketlock::internals::grpc::audit::AuditLog;
use ticketlock::internals::grpc::tls::Tls;
use ticketlock::internals::launch::{
    ConfigReloader, Instance, LaunchError, Listeners, OpenStore, StoreOptions, is_store_missing,
};
use ticketlock::internals::store::file;
use ticketlock::internals::telemetry::logging::{self, FilterHandle, LogFormat};
use ticketlock_core::job::{HistoryLimits, short_time};
use ticketlock_core::sharding::ShardCount;
use ticketlock_input::without_secrets;

use super::create_store::describe_missing;
use crate::cli::args::{Command, HttpAddress, ServeArgs, SyncMode};
use crate::cli::client::host_name;
use crate::cli::exit::{self, ConfigurationError};
use crate::cli::settings::{Settings, default_store, is_database, list_problems};
use crate::cli::signals::ServerSignals;
use crate::cli::{output, volume};

/// The time limit for a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(9);
/// The process exits this long after a shutdown signal, even if the shutdown has not finished.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `--check-config` waits for a database to say whether the store exists.
const STORE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// File descriptors reserved for the store, the HTTP server and the log, so that client connections cannot use them up.
const RESERVED_FILES: u32 = 128;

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
        if args.check_config {
            warn_about_missing_store(&args.store, &settings).await;
        }
        return Ok(ExitCode::SUCCESS);
    }

    // Order: check before the log starts. Otherwise, the warnings about files would appear twice, because the server
    // reads them again.
    let checked = check(&args, &settings).await;
    let log = start_log()?;
    let result = match checked {
        Ok(config) => serve(&args, settings, config, log.filter_handle()).await,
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
    log_filter: FilterHandle,
) -> anyhow::Result<ExitCode> {
    config.limits = limits(args);

    // Order: check for a terminal before installing the signal handlers. Once SIGHUP is handled, the server survives
    // the terminal closing, and `wants_reload` needs the original state to detect that.
    let has_terminal = std::io::stderr().is_terminal();
    let mut signals = ServerSignals::listen(EXIT_TIMEOUT)?;

    let http = match &args.http {
        HttpAddress::Off => None,
        HttpAddress::At(address) => Some(address),
    };
    let listeners = Listeners::bind(&args.listen, http).await.map_err(classify)?;
    let address = match &args.advertise {
        Some(address) => address.clone(),
        None => listeners.default_url(&host_name(), config.tls.is_some()),
    };
    let page = format!("{}/", without_secrets(address.trim_end_matches('/')));
    config.page_url = Some(page.clone());
    config.host = format!("{}:{}", host_name(), listeners.port()?);

    if args.store == StoreUrl::Memory {
        tracing::warn!(
            "locks are kept in memory: if this server stops, all locks are lost while their holders may still be \
             running"
        );
    }
    let options = StoreOptions {
        url: args.store.clone(),
        shards: config.shards,
        unsynced_lease_max: (args.sync == SyncMode::Background).then_some(args.unsynced_lease_max),
        address,
        may_create: settings.store_file().is_none(),
        wait: args.wait_for_store.unwrap_or_default(),
    };
    let opened = tokio::select! {
        biased;
        opened = OpenStore::open(options) => opened,
        () = until_stopped(&mut signals, has_terminal), if args.wait_for_store.is_some() => return Ok(ExitCode::SUCCESS),
    };
    let store = match (opened, settings.store_file()) {
        (Err(LaunchError::StoreMissing), Some(file)) => {
            return Err(ConfigurationError(anyhow::Error::msg(describe_missing(&args.store, file))).into());
        }
        (opened, _) => opened.map_err(classify)?,
    };
    let instance = Instance::start(store, config).await?;
    tracing::info!(url = page, "web UI available");
    print_ready(&ready_line(&listeners)?);

    let reloader = instance.reloader();
    let shutdown = async move {
        while wants_reload(&mut signals, has_terminal).await {
            reload(&settings, &reloader, &log_filter).await;
        }
    };
    match instance
        .run(Box::new(listeners.grpc), listeners.http, Box::pin(shutdown))
        .await
    {
        // Log the error instead of returning it: the caller would write it to standard error, which may block.
        Err(LaunchError::StoreFailed(failure)) => {
            tracing::error!("{failure}");
            return Ok(ExitCode::FAILURE);
        }
        result => result?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Gives a startup error that a restart cannot fix the exit status of a configuration error.
fn classify(error: LaunchError) -> anyhow::Error {
    if error.is_transient() {
        return error.into();
    }
    ConfigurationError(error.into()).into()
}

/// Only warns, because a configuration is often checked before its volume or database is available.
async fn warn_about_missing_store(store: &StoreUrl, settings: &Settings) {
    let Some(file) = settings.store_file() else { return };
    match tokio::time::timeout(STORE_CHECK_TIMEOUT, is_store_missing(store)).await {
        Ok(Ok(false)) => {}
        Ok(Ok(true)) => tracing::warn!("{}", describe_missing(store, file)),
        Ok(Err(error)) => tracing::warn!("cannot check whether the store exists: {error}"),
        Err(_) => tracing::warn!("cannot check whether the store exists: the database did not respond in time"),
    }
}

fn log_warnings(settings: &Settings) {
    if !settings.is_default("ids-per-key-max") {
        tracing::warn!("ids-per-key-max has no effect, because only remembered-ids-max limits job IDs; remove it");
    }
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

/// Reloads the configuration. Applies every setting that can change at runtime, or none if any setting is invalid.
async fn reload(earlier: &Settings, reloader: &ConfigReloader, log_filter: &FilterHandle) {
    let reloaded = async {
        let (args, settings) = Settings::read(std::env::args_os().collect())?;
        log_warnings(&settings);
        if let Command::Serve(args) = args.command {
            let mut config = check(&args, &settings).await?;
            config.limits = limits(&args);
            reloader.apply(&config)?;
            log_filter.set(args.log);
        }
        anyhow::Ok(settings.differences(earlier))
    };

    match reloaded.await {
        Ok(changed) => reloader.finish(changed).await,
        Err(error) => reloader.fail(format!("{error:#}")),
    }
}

/// Validates the settings and the files that they name. Returns the server configuration, or an error that lists all
/// problems.
async fn check(args: &ServeArgs, settings: &Settings) -> anyhow::Result<ServerConfig> {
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
    problems.extend(check_exposure(args, &listen, tls.is_some()));
    check_files(args, &mut problems);
    check_monitored_prefixes(&args.monitored_prefixes, &mut problems);
    check_overdue_after(&args.overdue_after, &mut problems);
    if !problems.is_empty() {
        return Err(ConfigurationError(anyhow::Error::msg(list_problems(&problems))).into());
    }

    Ok(ServerConfig {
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
        history: history_limits(args),
        ..ServerConfig::default()
    })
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
async fn check_addresses(args: &ServeArgs, problems: &mut Vec<String>) -> Vec<SocketAddr> {
    let mut listen = Vec::new();
    for address in &args.listen {
        match address.resolve().await {
            Ok(addresses) => listen.extend(addresses),
            Err(error) => problems.push(format!("--listen: {error}")),
        }
    }

    if let HttpAddress::At(address) = &args.http {
        if address.host.contains(',') {
            problems.push("--http: takes one address, not a list; use :PORT to serve all addresses".to_owned());
        } else if let Err(error) = address.resolve().await {
            problems.push(format!("--http: {error}"));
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

fn history_limits(args: &ServeArgs) -> HistoryLimits {
    HistoryLimits {
        ids_max: args.remembered_ids_max as usize,
        repeated_ids_per_key_max: args.protected_ids_per_key_max.map(|limit| limit as usize),
        idle_seconds: short_time(args.protect_idle_ids_for.as_secs()),
        keys_max: args.job_keys_max as usize,
        runs_per_key_max: args.runs_per_key_max as usize,
        ..HistoryLimits::default()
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

/// Returns a line with the addresses, for programs that start the server with port 0.
fn ready_line(listeners: &Listeners) -> std::io::Result<String> {
    let mut grpc_addresses = Vec::new();
    for listener in &listeners.grpc {
        grpc_addresses.push(listener.local_addr()?.to_string());
    }
    // Scripts parse this whole line. Do not reword it.
    let mut line = format!("listening grpc={}", grpc_addresses.join(","));
    if let Some(listener) = listeners.http.last() {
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
