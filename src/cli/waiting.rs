//! Reports the progress of a waiting `ticketlock lock`, and implements the subcommand `ticketlock wait`.

use std::io::{IsTerminal as _, Write as _};
use std::mem::discriminant;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;
use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Client, Error, Guard, Holder, LockBuilder, Obstacle, Queued, WaitReason, WatchChange};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::args;
use super::output::{Format, print_json, printable, short_duration};
use super::partitions::is_moving;
use super::{connect_without_owner, exit, print_message};

/// Interval between two lines if standard error is not a terminal.
const PRINT_EVERY: Duration = Duration::from_secs(60);
/// Interval between two updates of the line on a terminal if nothing has changed.
const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// Minimum interval between two updates of the line on a terminal.
const REDRAW_EVERY: Duration = Duration::from_secs(1);
/// Pause before the next attempt to reconnect to a server.
pub const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Maximum time to wait for the names of the holders before a message is printed without them.
const HOLDERS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Progress {
    /// The request was sent, but not answered yet.
    Requested,
    Queued(Queued),
    /// The connection to the server is lost.
    Suspended,
}

/// Prints the progress of a wait. On a terminal, it updates a single line. Otherwise, or with `--verbose`, it prints a line at
/// the start, every minute, and at the end.
pub struct WaitReporter<'a> {
    client: &'a Client,
    key: &'a str,
    progress: watch::Receiver<Progress>,
    /// True if a single line is updated.
    updates_line: bool,
    verbose: bool,
    quiet: bool,
    /// Time at which the first message was printed.
    first_shown: Option<Duration>,
}

impl<'a> WaitReporter<'a> {
    /// Adds callbacks to the request, and returns a reporter that receives its progress.
    pub fn attach(client: &'a Client, args: &'a args::LockArgs, lock: LockBuilder) -> (Self, LockBuilder) {
        let (sender, progress) = watch::channel(Progress::Requested);
        let queued_sender = sender.clone();
        let lock = lock
            .on_queued(move |queued| {
                queued_sender.send_replace(Progress::Queued(queued));
            })
            .on_suspended(move || {
                sender.send_replace(Progress::Suspended);
            });
        let reporter = Self {
            client,
            key: &args.key,
            progress,
            updates_line: std::io::stderr().is_terminal() && !args.verbose,
            verbose: args.verbose,
            quiet: args.quiet,
            first_shown: None,
        };
        (reporter, lock)
    }

    /// Prints the progress until the future is dropped.
    pub async fn run(&mut self) {
        let started = BootClock.now();
        loop {
            let now = *self.progress.borrow_and_update();
            let is_late = BootClock.now() >= started + REFRESH_EVERY && (self.updates_line || self.verbose);
            if (now != Progress::Requested || is_late) && !self.quiet {
                self.first_shown.get_or_insert_with(|| BootClock.now());
                let text = format!("waiting for {}: {}", printable(self.key), self.describe(now).await);
                if self.updates_line {
                    replace_line(&text);
                    sleep(REDRAW_EVERY).await;
                } else {
                    print_message(&text);
                }
            }
            let updates_line = self.updates_line;
            let has_changed = |new: &Progress| discriminant(new) != discriminant(&now) || updates_line && *new != now;
            let pause = if updates_line || (now == Progress::Requested && !is_late) {
                REFRESH_EVERY
            } else {
                PRINT_EVERY
            };
            let _ = timeout(pause, self.progress.wait_for(has_changed)).await;
        }
    }

    async fn describe(&self, progress: Progress) -> String {
        let queued = match progress {
            Progress::Requested => {
                return "not accepted yet: the server is overloaded, or the key is being moved".to_owned();
            }
            Progress::Suspended => return "the connection to the server is lost, reconnecting".to_owned(),
            Progress::Queued(queued) => queued,
        };
        let cause = match describe_current_holders(self.client, self.key).await {
            Some(holders) => holders,
            None if queued.reason == WaitReason::LockDelay => {
                "nobody holds it, but it stays blocked for some time after the last holder".to_owned()
            }
            None => "free in a moment".to_owned(),
        };
        let waits_for_itself = outer_keys().iter().any(|held| held == self.key);
        let warning = if waits_for_itself {
            ". This command already runs under the same lock, so it may wait for itself"
        } else {
            ""
        };
        let position = match queued.position {
            0 => "you are next".to_owned(),
            ahead => format!("{ahead} ahead of you"),
        };
        // The estimate does not include the time for which the lock stays closed.
        let eta = queued
            .eta
            .filter(|_| queued.reason != WaitReason::LockDelay)
            .map(|eta| format!(", about {}", short_duration(Duration::from_secs(eta.as_secs()))));
        format!("{cause}{warning}; {position}{}", eta.unwrap_or_default())
    }

    /// Prints the end of the wait. `guard` is the lock if it was acquired.
    pub fn finish(self, guard: Option<&Guard>) {
        let server = self.client.server_url();
        match self.first_shown {
            Some(_) if self.updates_line => replace_line(""),
            Some(first_shown) if guard.is_some() => {
                print_message(&format!(
                    "{}: acquired after {} from {server}",
                    printable(self.key),
                    short_duration(BootClock.now() - first_shown)
                ));
            }
            None if self.verbose && guard.is_some() => {
                print_message(&format!("{}: acquired from {server}", printable(self.key)))
            }
            _ => {}
        }
    }
}

/// Returns the keys of all `ticketlock lock` that this process runs under.
pub fn outer_keys() -> Vec<String> {
    let keys = std::env::var("TICKETLOCK_KEYS").or_else(|_| std::env::var("TICKETLOCK_KEY"));
    keys.unwrap_or_default()
        .split_terminator('\t')
        .map(str::to_owned)
        .collect()
}

/// Replaces the current line of the terminal.
fn replace_line(line: &str) {
    let mut stderr = std::io::stderr().lock();
    let _ = write!(stderr, "\r\x1b[K{line}");
    let _ = stderr.flush();
}

/// Describes why a lock was not acquired, with the name of the holder if it is known.
pub async fn describe_refusal(client: &Client, key: &str, error: &Error) -> String {
    let Error::NotAcquired { reason, obstacle } = error else {
        return error.to_string();
    };
    let cause = match obstacle {
        Some(Obstacle::Holder(holder)) => Some(describe_holders(std::slice::from_ref(&**holder))),
        Some(other) => Some(other.to_string()),
        None => describe_current_holders(client, key).await,
    };
    format!(
        "not acquired: {reason}{}",
        cause.map(|it| format!(" ({it})")).unwrap_or_default()
    )
}

/// Asks the server for the holders, and describes them. Returns `None` if there are none, or if the server does not answer within
/// [`HOLDERS_TIMEOUT`].
async fn describe_current_holders(client: &Client, key: &str) -> Option<String> {
    let holders = timeout(HOLDERS_TIMEOUT, client.holders(key)).await.ok()?.ok()?;
    (!holders.is_empty()).then(|| describe_holders(&holders))
}

/// Describes holders, for example "held by alice@web1, pid 4711 (./deploy.sh), for 3m".
pub fn describe_holders(holders: &[Holder]) -> String {
    let Some((first, others)) = holders.split_first() else {
        return String::new();
    };
    let metadata = |name: &str| first.metadata.get(name).map(|value| printable(value));
    let pid = metadata("pid").map(|pid| format!(", pid {pid}")).unwrap_or_default();
    let command = metadata("command")
        .map(|command| format!(" ({command})"))
        .unwrap_or_default();
    let manual = metadata("until").zip(metadata("reason")).filter(|_| first.is_manual());
    let manual = manual
        .map(|(until, reason)| format!(", until {until}: {reason}"))
        .unwrap_or_default();
    let others = match others.len() {
        0 => String::new(),
        count => format!(", and {count} more"),
    };
    format!(
        "held by {}{pid}{command}, for {}{manual}{others}",
        printable(&first.owner),
        short_duration(first.held)
    )
}

/// Implements the subcommand `ticketlock wait`.
pub async fn wait_until_free(args: args::WaitArgs) -> anyhow::Result<ExitCode> {
    let client = connect_without_owner(&args.server).await?;
    let wait = async {
        loop {
            match watch_until_free(&client, &args.key).await {
                Ok(true) => return Ok(()),
                // The server has stopped. Locks can survive that, so continue to wait.
                Ok(false) => {}
                Err(error) if error.is_unavailable() || is_moving(&error) => {}
                Err(error) => return Err(error),
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    match timeout(args.wait.unwrap_or(Duration::MAX), wait).await {
        Ok(result) => {
            result?;
            if args.output == Format::Json {
                print_json(&json!({ "key": args.key, "free": true }))?;
            }
            Ok(ExitCode::SUCCESS)
        }
        Err(_) if args.output == Format::Json => {
            print_json(&json!({ "key": args.key, "free": false }))?;
            Ok(ExitCode::from(exit::NOT_ACQUIRED))
        }
        Err(_) => {
            let holders = describe_current_holders(&client, &args.key)
                .await
                .unwrap_or_else(|| "there are waiting clients, or a lock delay".to_owned());
            let waited = short_duration(args.wait.unwrap_or_default());
            print_message(&format!(
                "{}: still not free after {waited}: {holders}",
                printable(&args.key)
            ));
            Ok(ExitCode::from(exit::NOT_ACQUIRED))
        }
    }
}

/// Waits until the lock is free. Returns false if the server has ended the watch before that.
async fn watch_until_free(client: &Client, key: &str) -> Result<bool, Error> {
    let mut watch = client.watch(key).await?;
    while let Some(event) = watch.next().await {
        let may_be_free = match event?.change {
            // The watch reports all changes from here on, so read the current state.
            WatchChange::SnapshotEnd => true,
            WatchChange::Changed(event) => event.key == key,
            _ => false,
        };
        if may_be_free {
            let mut info = client.get(key).await?;
            while info.holders.is_empty() && info.waiters_total == 0 {
                // There is no event when a lock delay or a minimum hold ends.
                let Some(left) = info.lock_delay_left else {
                    return Ok(true);
                };
                sleep(left).await;
                info = client.get(key).await?;
            }
        }
    }
    Ok(false)
}
