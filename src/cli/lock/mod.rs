//! The `ticketlock lock` subcommand: waits for the lock, runs the command, and releases the lock. If the lock is lost,
//! it terminates the command.

mod acquire;
mod detach;
mod known_ends;
mod mistakes;
mod nesting;
pub mod progress;
mod refusal;
mod release;
mod shared_connection;
mod supervised_command;

use std::io::{IsTerminal as _, stderr};
use std::process::ExitCode;
use std::time::Duration;

use rustix::process::Signal;
use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Client, Error, Guard, GuardEvent, LostReason, OnDisconnect, Outcome, ReleaseRequest};
use ticketlock_input::log_thread::LogThread;
use tokio::time::{sleep, timeout};

use super::args::connection::HOST_FILE;
use super::args::{LockArgs, OnLost};
use super::exit;
use super::output::{print_message, printable, printable_lines, short_duration};
use super::signals::{self, ForwardedSignals};
use super::supervisor::ipc::{CleanUp, Job};
use acquire::{Refusal, command_line, connect, wait_for_lock};
use detach::detach;
use known_ends::KnownEnds;
use nesting::outer_keys;
use release::Ending;
use shared_connection::ConnectionTracker;
use supervised_command::{CommandEvent, SupervisedCommand};

/// How long the CLI waits before exiting for the server to release its lock or cancel its request. After a timeout, the
/// supervisor tries again.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// After losing the lock to unconfirmed renewals, how long to spend checking whether the server rejects this client.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Bound: characters of the previous holder's note in `TICKETLOCK_PREVIOUS_NOTE`. `exec` fails if an environment
/// variable exceeds 128 KiB.
const NOTE_CHARACTERS_MAX: usize = 4_096;

/// Runs the subcommand. `has_default_endpoint` is true if no option, variable or file names a server.
pub async fn run(args: Box<LockArgs>, has_default_endpoint: bool) -> anyhow::Result<ExitCode> {
    if args.detach && args.on_disconnect != Some(OnDisconnect::Lease) {
        let problem =
            "--on-disconnect: --detach supports only `lease` because no connection stays open; remove the option";
        return Err(Error::Argument(problem.to_owned()).into());
    }
    refusal::write_skip_file(&args, "")?;
    mistakes::check(&args)?;

    let started = BootClock.now();
    let connections = ConnectionTracker::default();
    let client = connect(&args, &connections, started).await?;
    if has_default_endpoint {
        warn_about_default_endpoint(&args);
    }

    let mut signals = ForwardedSignals::listen()?;
    let mut command = if args.detach {
        None
    } else {
        Some(SupervisedCommand::prepare()?)
    };

    let wait_end = tokio::select! {
        biased;
        // Order: if a signal and the lock arrive together, the command must not start.
        signal = signals.next_termination() => WaitEnd::Interrupted(signal),
        result = wait_for_lock(&client, &args, command.as_mut(), started) => match result {
            Ok(guard) => WaitEnd::Acquired(guard),
            Err(refusal) => WaitEnd::Failed(refusal),
        },
    };

    let code = match wait_end {
        WaitEnd::Acquired(guard) => {
            let Some(command) = &mut command else {
                let result = detach(&client, guard, args.output).await;
                // If detaching failed, the lock is being released in the background. Wait for that.
                let _ = timeout(FLUSH_TIMEOUT, client.flush()).await;
                return result;
            };
            Ok(run_command(&client, guard, command, &args, &mut signals, &connections).await?)
        }
        WaitEnd::Failed(refusal) => refusal::report(&client, &args, refusal).await,
        WaitEnd::Interrupted(signal) => Ok(signals::exit_code(signal)),
    };

    // After an error, such as an unresponsive server, leave the cancellation to the supervisor. Waiting for it here
    // would overrun `--wait`.
    let flush_timeout = if code.is_err() && command.is_some() {
        Duration::ZERO
    } else {
        FLUSH_TIMEOUT
    };
    let is_flushed = timeout(flush_timeout, client.flush()).await.is_ok();
    if let Some(command) = command
        && is_flushed
    {
        command.finish().await;
    }
    Ok(signals.exit_with(code?))
}

/// How the wait for the lock ended.
enum WaitEnd {
    Acquired(Guard),
    Failed(Refusal),
    Interrupted(Signal),
}

/// Warns that the lock only excludes clients of this host's server, if the options suggest a job that runs on several
/// hosts. Otherwise, warns only with `--verbose`, because the local server may be the intended one.
fn warn_about_default_endpoint(args: &LockArgs) {
    let is_for_several_hosts = args.min_hold.is_some() || args.job_id().is_some();
    if is_for_several_hosts || args.verbose {
        print_message(&format!(
            "no endpoint is set, so this lock only applies to clients of this host's server; to lock across hosts, \
             set the endpoint with --endpoint or in {HOST_FILE}"
        ));
    }
}

/// Returns what the supervisor needs to start the command, and to terminate it before the lock ends.
fn job(client: &Client, guard: &Guard, ends: &KnownEnds<'_>, args: &LockArgs) -> Job {
    Job {
        command: command_line(args),
        variables: variables(client, guard),
        signal: Signal::from(args.signal).as_raw(),
        grace: ends.grace(),
        finish_time: args.grace,
        deadline: (args.on_lost != OnLost::Ignore).then(|| ends.deadline()),
        waits_for_descendants: args.tree,
        clean_up_limit: args.is_grace_stated.then_some(args.grace),
    }
}

/// Returns the environment variables of the command.
fn variables(client: &Client, guard: &Guard) -> Vec<(String, String)> {
    let previous = guard.previous_outcome();
    let note: String = previous.note.chars().take(NOTE_CHARACTERS_MAX).collect();
    let mut held_keys = outer_keys();
    held_keys.push(guard.key().to_owned());

    let mut variables = vec![
        ("TICKETLOCK_KEY", guard.key().to_owned()),
        ("TICKETLOCK_KEYS", held_keys.join("\t")),
        ("TICKETLOCK_GRANTED_BY", client.server_url()),
        ("TICKETLOCK_FENCING_TOKEN", guard.fencing_token().to_string()),
        ("TICKETLOCK_LOWEST_VALID", guard.lowest_valid().to_string()),
        ("TICKETLOCK_OWNER", guard.owner().to_owned()),
        ("TICKETLOCK_PREVIOUS_STATUS", previous.status.as_str().to_owned()),
        // Sanitize the note, which another client wrote. A NUL in it would prevent the command from starting.
        ("TICKETLOCK_PREVIOUS_NOTE", printable_lines(&note)),
    ];
    if let Some(slot) = guard.slot() {
        variables.push(("TICKETLOCK_SLOT", slot.to_string()));
    }
    if let Some(member) = guard.member() {
        variables.push(("TICKETLOCK_MEMBER", member.to_owned()));
        variables.push(("TICKETLOCK_MEMBERS", guard.members().join(",")));
    }

    variables
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// Runs the command, releases the lock, and returns the exit code of this program.
async fn run_command(
    client: &Client,
    guard: Guard,
    command: &mut SupervisedCommand,
    args: &LockArgs,
    signals: &mut ForwardedSignals,
    connections: &ConnectionTracker,
) -> anyhow::Result<u8> {
    let ends = KnownEnds::new(&guard, args);
    command.start(job(client, &guard, &ends, args), connections.latest().as_deref())?;
    // Only a few messages are ever queued, so none is dropped.
    let messages = LogThread::new(|_| {});
    let CommandEnd { code, lost_reason } =
        wait_for_command(command, &guard, ends, args, signals, connections, &messages).await;
    // A signal sent to the whole process group can terminate the command before this process has read its own copy.
    // Read it now, so that `command.stops()` includes it.
    while signals.has_unread_termination() {
        command.forward_signal(signals.next().await);
    }

    let was_killed = code.is_none();
    if was_killed {
        print_message(&format!(
            "{}: the child process was killed because its supervisor process was killed",
            args.key
        ));
        command.abandon().await;
    }
    let code = code.unwrap_or(signals::exit_code(Signal::KILL));

    if lost_reason.is_some()
        && let Some(delay) = args.lock_delay
        && guard.is_held()
    {
        // The server applies the lock delay only when it takes the lock away itself. Here the lock is still held, so
        // emulate the delay by holding it for that long.
        tokio::select! {
            biased;
            _ = signals.next_termination() => {}
            () = sleep(delay) => {}
        }
    }

    let ending = Ending {
        code,
        stops: command.stops(),
        was_killed,
        had_lost_lock: lost_reason.is_some(),
    };
    let is_lost = match lost_reason {
        None => !release::after_command(client, guard, &ending, args).await,
        Some(LostReason::MaxHold) => {
            release::report_error(args, guard.unlock_at_max_hold().await);
            true
        }
        // The supervisor terminates the command before the lock ends, so the lock may still be held on the server.
        // Start an unlock, which continues in the background.
        Some(reason) => {
            let outcome = Outcome::failure(format!("lost the lock while the child process was running: {reason}"));
            let _ = timeout(Duration::ZERO, guard.unlock(outcome)).await;
            if reason == LostReason::Unconfirmed {
                report_refusal(client, args).await;
            }
            true
        }
    };

    messages.flush().await;
    Ok(report_ending(&ending, is_lost, args))
}

/// Returns the CLI's exit code. If a job exited with 0 but may run again, prints why.
fn report_ending(ending: &Ending, is_lost: bool, args: &LockArgs) -> u8 {
    if ending.is_unfinished_job(args) {
        let problem = "the child process exited with 0 after a request to stop, so the run does not count as a \
             success; the job can run again";
        print_message(&format!("{}: {problem}", printable(&args.key)));
        return exit::LOST;
    }
    if !is_lost {
        return ending.code;
    }

    if ending.code == 0 && args.depends_on_runs() {
        let problem = if ending.had_lost_lock {
            "the child process exited with 0 after losing the lock, so the run does not count as a success; the job \
             can run again"
        } else {
            "the child process exited with 0, but no server acknowledged its success; the job may run again"
        };
        print_message(&format!("{}: {problem}", printable(&args.key)));
        return exit::LOST;
    }
    if args.on_lost == OnLost::Ignore {
        ending.code
    } else {
        exit::LOST
    }
}

/// The result of [`wait_for_command`].
struct CommandEnd {
    /// The exit code of the command, or `None` if its supervisor was killed.
    code: Option<u8>,
    /// Set if the lock was lost while the command ran.
    lost_reason: Option<LostReason>,
}

/// Waits for the command to exit. Meanwhile, forwards signals, tells the supervisor about renewals, revokes and new
/// connections, and terminates the command if the lock is lost. Anything that it prints before that goes through
/// `messages`, because a write to stderr can block.
async fn wait_for_command(
    command: &mut SupervisedCommand,
    guard: &Guard,
    mut ends: KnownEnds<'_>,
    args: &LockArgs,
    signals: &mut ForwardedSignals,
    connections: &ConnectionTracker,
    messages: &LogThread,
) -> CommandEnd {
    let needs_lock = args.on_lost != OnLost::Ignore;
    let mut new_connections = connections.subscribe();
    let mut has_new_connection = false;
    let mut events = guard.events();
    let mut lost = std::pin::pin!(guard.lost());

    let mut lost_reason = None;
    loop {
        // Order: subscribe before reading the lease, so that the supervisor misses no renewal.
        let changed = guard.next_change();
        let deadline = ends.deadline();
        // Do not report the zero lease of a lost lock, or the supervisor would kill the command without its grace
        // period. Order: check that after computing the deadline, because the lock can be lost at any moment.
        if needs_lock && !guard.promised_for().is_zero() {
            command.set_deadline(deadline);
        }
        // Order: the supervisor keeps the old connection open until the server has confirmed the lock on the new one.
        // Otherwise, a server that recovers from a stall would see the old connection close first, and release the
        // lock.
        if has_new_connection && guard.is_held() {
            has_new_connection = false;
            if let Some(connection) = connections.latest() {
                command.replace_connection(&connection);
            }
        }

        // Order: stop the command before printing the reason, because a write to stderr can block.
        tokio::select! {
            biased;
            event = command.next_event() => match event {
                CommandEvent::Expiring => {
                    if lost_reason.is_none() {
                        let reason = ends.reason();
                        report_loss(args, guard, &reason);
                        lost_reason = Some(reason);
                    }
                }
                CommandEvent::SlowCleanUp(clean_up) => report_clean_up(args, &clean_up, messages),
                CommandEvent::EndingLeftovers(processes) => report_leftovers(args, &processes, messages),
                CommandEvent::StoppedWaiting { code, processes } => {
                    exit_without_release(args, code, &processes, messages).await;
                }
                CommandEvent::Ended(code) => return CommandEnd { code: Some(code), lost_reason },
                CommandEvent::SupervisorKilled => return CommandEnd { code: None, lost_reason },
            },
            received = signals.next() => command.forward_signal(received),
            Some(GuardEvent::ReleaseRequested(request)) = events.next() => {
                if let Some(signal) = args.revoke_signal {
                    command.ask_to_stop(signal.into());
                }
                ends.add_revoke(request.clone());
                let ReleaseRequest { by, message, within } = request;
                let within = short_duration(within);
                let text = format!("{}: {by} requested release of the lock within {within}: {message}", args.key);
                messages.write(move || print_message(&printable(&text)));
            }
            reason = &mut lost, if lost_reason.is_none() => {
                if needs_lock {
                    command.end_after_loss();
                }
                report_loss(args, guard, &reason);
                lost_reason = Some(reason);
            }
            Ok(()) = new_connections.changed(), if !has_new_connection => has_new_connection = true,
            () = changed => {}
        }
    }
}

/// Tells a user who has interrupted the command why the CLI has not exited yet.
fn report_clean_up(args: &LockArgs, clean_up: &CleanUp, messages: &LogThread) {
    let is_watched = args.verbose || stderr().is_terminal();
    if args.quiet || !is_watched {
        return;
    }

    let text = format!(
        "{}: the child process exited; --tree is waiting up to {} for the child's descendants to exit: {}",
        printable(&args.key),
        short_duration(clean_up.time_left),
        clean_up.processes
    );
    messages.write(move || print_message(&text));
}

fn report_leftovers(args: &LockArgs, processes: &str, messages: &LogThread) {
    let text = format!(
        "{}: the child process failed; terminating the processes that it left behind: {processes}",
        printable(&args.key)
    );
    messages.write(move || print_message(&text));
}

/// Exits with `code`, and leaves the lock to expire because `processes` are still running.
async fn exit_without_release(args: &LockArgs, code: u8, processes: &str, messages: &LogThread) {
    let text = format!(
        "{}: exiting without releasing the lock, because processes of another user are still running: {processes}. \
         They can overlap with the next holder once the lease has expired, so kill them as root",
        printable(&args.key)
    );
    messages.write(move || print_message(&text));
    messages.flush().await;
    // Skip the destructors, because those of the guard and the client would release the lock.
    std::process::exit(code.into());
}

/// Prints why the lock was lost, and what is now happening to the command.
fn report_loss(args: &LockArgs, guard: &Guard, reason: &LostReason) {
    let stall = match guard.stalled_for() {
        Some(stall) => format!(" (this process stalled for {})", short_duration(stall)),
        None => String::new(),
    };
    let consequence = match args.on_lost {
        OnLost::Term => "; terminating the child process",
        OnLost::Kill => "; killing the child process",
        OnLost::Ignore => "",
    };
    print_message(&printable(&format!(
        "{}: the lock was lost: {reason}{stall}{consequence}",
        args.key
    )));
}

/// Prints the error if the server rejects this client, for example because its access token was removed. The lock's
/// loss reason does not distinguish that from an unresponsive server.
async fn report_refusal(client: &Client, args: &LockArgs) {
    if let Ok(Err(error)) = timeout(REFUSAL_TIMEOUT, client.server_info()).await
        && !error.is_retryable()
    {
        let text = format!("{}: failed to renew the lease: {error}", args.key);
        print_message(&printable(&text));
    }
}
