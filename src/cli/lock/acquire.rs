//! The first half of `ticketlock lock`: finds a server, and waits for the lock.

use std::ffi::OsString;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Client, Error, Guard, JobSummary, LockBuilder, LostReason, RefusedReason};
use tokio::time::{sleep, timeout};

use super::nesting::enclosing_keys;
use super::progress::WaitReporter;
use super::shared_connection::ConnectionTracker;
use super::supervised_command::SupervisedCommand;
use crate::cli::args::LockArgs;
use crate::cli::client::{Redirects, client_builder, host_name};
use crate::cli::output::{print_message, printable, short_duration};
use crate::cli::supervisor::cleanup::OpenRequest;

/// Range of the connect timeout if `--wait` is set. The minimum is long enough for a distant server.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// The time between two attempts to reach a server.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Bound: bytes of the command line that other users see.
const SHOWN_BYTES_MAX: usize = 200;
/// Bound: bytes of all metadata. This is the default limit of the server.
const METADATA_BYTES_MAX: usize = 1024;
/// The programs that service accounts have as their `$SHELL`. They exit without running the command.
const NO_LOGIN_SHELLS: [&str; 3] = ["nologin", "false", "true"];

/// Connects to a server. Retries unless `--no-wait` is set, because the server may be restarting or a proxy may not be
/// ready yet.
pub async fn connect(args: &LockArgs, connections: &ConnectionTracker, started: Duration) -> Result<Client, Error> {
    let limit = args.wait.unwrap_or(CONNECT_TIMEOUT_MAX);
    let attempt = || async {
        client_builder(&args.connection)?
            .dial_addresses(connections.dial())
            .connect_timeout(limit.clamp(CONNECT_TIMEOUT_MIN, CONNECT_TIMEOUT_MAX))
            .wait_for_lookups(args.wait)
            .connect()
            .await
    };

    let mut result = attempt().await;
    // The errors that were printed, so that each appears only once.
    let mut shown = Vec::new();
    while let Err(error) = &result
        && error.is_retryable()
        && !args.no_wait
    {
        let Some(left) = limit.checked_sub(BootClock.now() - started + RETRY_PAUSE) else {
            break;
        };

        let text = printable(&format!("{}: {error}", args.key));
        if args.wait.is_some() && !args.quiet && !shown.contains(&text) {
            print_message(&format!("{text}. Retrying for up to {}", short_duration(left)));
            shown.push(text);
        }

        sleep(RETRY_PAUSE).await;
        // If the time runs out during this attempt, the error of the previous one is returned.
        if let Ok(latest) = timeout(left, attempt()).await {
            result = latest;
        }
    }

    result
}

/// The reason why the lock was not acquired.
pub struct Refusal {
    pub error: Error,
    /// If the request was skipped, the other request or run that caused the skip.
    pub winner: Option<Box<JobSummary>>,
}

/// Requests the lock, and waits until the server has confirmed its lease.
pub async fn wait_for_lock(
    client: &Client,
    args: &LockArgs,
    command: Option<&mut SupervisedCommand>,
    started: Duration,
) -> Result<Guard, Refusal> {
    let winner = Arc::default();
    let result = acquire_with_retries(client, args, command, started, &winner).await;
    if let Ok(guard) = &result {
        warn_about_pool(guard, args);
    }
    result.map_err(|error| Refusal {
        error,
        winner: winner.get().cloned().map(Box::new),
    })
}

/// Implements [`wait_for_lock`], and sets `winner` if the request is skipped. Retries the request in three cases:
/// - The key belongs to another partition.
/// - The server becomes unavailable before it accepts the request. Retries continue only briefly, to cover a restart or
///   failover. With `--wait`, the client library retries instead.
/// - The lock or the queue position is lost before the command starts, for example because this process stalled. A
///   `--newest` request without `--sequence` fails instead, because a retry would make it the newest again.
async fn acquire_with_retries(
    client: &Client,
    args: &LockArgs,
    mut command: Option<&mut SupervisedCommand>,
    started: Duration,
    winner: &Arc<OnceLock<JobSummary>>,
) -> Result<Guard, Error> {
    let mut redirects = Redirects::default();
    loop {
        let may_retry = args.wait.is_none() && !args.no_wait && BootClock.now() < started + CONNECT_TIMEOUT_MAX;
        let wait = args.wait.map(|wait| wait.saturating_sub(BootClock.now() - started));
        let request = OpenRequest::new(client, &args.connection.server.credentials, &args.key);
        let mut lock = client
            .lock(&args.key)
            .ttl(args.ttl)
            .fresh_request_id(request.id)
            .record_run();
        let winner = Arc::clone(winner);
        lock = lock.on_skipped(move |job| {
            winner.get_or_init(|| job);
        });
        // Without `--on-disconnect`, the supervisor abandons the request if this process is killed.
        if let Some(policy) = args.on_disconnect {
            lock = lock.on_disconnect(policy);
        } else if let Some(command) = &mut command {
            command.set_request(request);
        }

        match acquire(client, args, lock, wait).await {
            Ok(guard) => match confirm(&guard, wait).await? {
                None => return Ok(guard),
                Some(_) if args.depends_on_arrival() => return Err(not_acknowledged()),
                Some(reason) => report_requeue(args, &reason),
            },
            Err(error) if has_lost_its_place(&error) && !args.depends_on_arrival() => {
                if error.reason() == "NOT_ACKED" && !args.quiet {
                    report_requeue(args, &LostReason::NotAcked);
                }
            }
            Err(error) if may_retry && error.is_unavailable() && error.reason() != "STORE_FULL" => {
                // Order: wait for the failed attempt to be cancelled before retrying. It may still be queued, in which
                // case the retry would supersede it, and the history would show this job as skipped.
                let replaces_older = args.newest || args.sequence.is_some();
                if replaces_older && timeout(CONNECT_TIMEOUT_MAX, client.flush()).await.is_err() {
                    return Err(error);
                }
                sleep(RETRY_PAUSE).await;
            }
            Err(error) => {
                let Some(redirect) = redirects.follow(&error) else {
                    return Err(error);
                };
                client.set_endpoints(redirect.endpoints)?;
                sleep(redirect.pause).await;
            }
        }
    }
}

/// Tells the user that the lock was lost before the command started, and that the request is queued again.
fn report_requeue(args: &LockArgs, reason: &LostReason) {
    print_message(&format!(
        "{}: the lock was lost before it was used: {reason}; requeuing the request",
        printable(&args.key)
    ));
}

/// Warns if the key has a pool, and the user has probably forgotten `--permits`.
fn warn_about_pool(guard: &Guard, args: &LockArgs) {
    let has_chosen_mode = args.permits().is_some() || args.exclusive || args.depends_on_runs();
    if guard.has_pool() && !has_chosen_mode && !args.quiet {
        print_message(&format!(
            "warning: {} is a pool, so without --permits this request gets no member and blocks other jobs from the \
             whole pool. Add --permits 1 to get a member, or --exclusive to lock the whole pool on purpose",
            printable(&args.key)
        ));
    }
}

/// Checks that the lease has not expired since the grant was delivered, as it can if this process stalls. Returns
/// `None` if the lock is held, the reason if it was lost by accident, and an error if it was taken away on purpose or
/// the check timed out.
async fn confirm(guard: &Guard, wait: Option<Duration>) -> Result<Option<LostReason>, Error> {
    let limit = wait.unwrap_or(Duration::MAX).max(CONNECT_TIMEOUT_MAX);
    let Ok(confirmed) = timeout(limit, guard.confirmed()).await else {
        return Err(not_acknowledged());
    };
    let Err(reason) = confirmed else {
        return Ok(None);
    };
    match reason {
        LostReason::Expired
        | LostReason::Disconnected
        | LostReason::NotAcked
        | LostReason::StoreChanged
        | LostReason::Unconfirmed => Ok(Some(reason)),
        _ => Err(Error::Lost(reason)),
    }
}

/// Returns true if the request lost its queue position or its unused grant because this process stalled or
/// disconnected. The error can come from the server, the client library or [`not_acknowledged`].
pub fn has_lost_its_place(error: &Error) -> bool {
    matches!(
        error,
        Error::NotAcquired {
            reason: RefusedReason::NotAcked | RefusedReason::Disconnected,
            ..
        }
    )
}

fn not_acknowledged() -> Error {
    Error::NotAcquired {
        reason: RefusedReason::NotAcked,
        obstacle: None,
    }
}

/// Applies the command-line options to a request, sends it, and reports progress while it waits.
async fn acquire(
    client: &Client,
    args: &LockArgs,
    mut lock: LockBuilder,
    wait: Option<Duration>,
) -> Result<Guard, Error> {
    lock = with_options(lock, args, wait);
    if let Some(keys) = enclosing_keys(client, args) {
        lock = lock.enclosing(keys);
    }
    for (name, value) in metadata(args) {
        lock = lock.metadata(name, value);
    }

    let (mut reporter, lock) = WaitReporter::attach(client, args, lock);
    let guard = tokio::select! {
        biased;
        guard = lock.into_future() => guard,
        () = reporter.run() => unreachable!("internal error: the progress reporter stopped unexpectedly"),
    };
    reporter.finish(guard.as_ref().ok());
    guard
}

/// Sets a request's mode, time limits and job conditions. `wait` is what is left of `--wait`.
fn with_options(mut lock: LockBuilder, args: &LockArgs, wait: Option<Duration>) -> LockBuilder {
    if args.shared {
        lock = lock.shared();
    }
    if let Some(permits) = args.permits() {
        lock = lock.permits(permits, args.capacity.unwrap_or_default());
    }

    if let Some(wait) = wait {
        lock = lock.wait(wait);
    }
    if args.no_wait {
        lock = lock.no_wait();
    }

    if let Some(max_hold) = args.max_hold {
        lock = lock.max_hold(max_hold);
    }
    if let Some(min_hold) = args.min_hold {
        lock = lock.min_hold(min_hold);
    }

    if args.newest {
        lock = lock.newest();
    }
    if let Some(id) = args.job_id() {
        lock = lock.once_literal(id);
    }
    if let Some(number) = args.sequence {
        lock = lock.sequence(number);
    }

    if let Some(delay) = args.lock_delay {
        lock = lock.lock_delay(delay);
    }
    lock
}

/// Returns the user's metadata, followed by the host, process id and command line if they fit into
/// [`METADATA_BYTES_MAX`].
fn metadata(args: &LockArgs) -> Vec<(String, String)> {
    let mut pairs = args.metadata.clone();
    let mut automatic = vec![("host", host_name())];
    if !args.detach {
        automatic.push(("pid", std::process::id().to_string()));
    }
    if !args.detach
        && !args.hide_command
        && let Some(command) = shown_command(args)
    {
        automatic.push(("command", command));
    }

    for (name, value) in automatic {
        let used_bytes: usize = pairs.iter().map(|(name, value)| name.len() + value.len()).sum();
        let fits = used_bytes + name.len() + value.len() <= METADATA_BYTES_MAX;
        let is_set_by_user = pairs.iter().any(|(existing, _)| existing == name);
        if fits && !is_set_by_user {
            pairs.push((name.to_owned(), value));
        }
    }
    pairs
}

/// Returns the program's name for other users, or the start of the command line with `--show-command`. Any argument can
/// be a secret.
fn shown_command(args: &LockArgs) -> Option<String> {
    let words = command_line(args);
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy()).collect();
    let line = if args.show_command {
        words.join(" ")
    } else {
        let program: &str = words.first()?;
        // A quoted command line or a variable assignment is not a program name, and can contain a secret.
        let is_name = !program.contains([' ', '\t', '\n', '=']) || Path::new(program).is_file();
        is_name.then(|| program.to_owned())?
    };
    let mut line = printable(&line);
    // Remove whole characters, because a limit in bytes can be in the middle of one.
    while line.len() > SHOWN_BYTES_MAX {
        line.pop();
    }
    Some(line)
}

/// Returns the program to run, followed by its arguments.
pub fn command_line(args: &LockArgs) -> Vec<OsString> {
    if let Some(text) = &args.shell_command {
        return vec![shell(), "-c".into(), text.clone()];
    }
    match args.command.split_first() {
        // In `lock -- -key -- CMD`, the second `--` is not part of the command.
        Some((first, rest)) if first == "--" => rest.to_vec(),
        _ => args.command.clone(),
    }
}

/// Returns the shell for `-c`. It prefers `$SHELL`, because `sh` can misread the user's syntax: dash runs
/// `cmd &>/dev/null` in the background.
fn shell() -> OsString {
    let shell = std::env::var_os("SHELL").unwrap_or_default();
    match Path::new(&shell).file_name() {
        Some(name) if !NO_LOGIN_SHELLS.iter().any(|placeholder| name == *placeholder) => shell,
        _ => "sh".into(),
    }
}
