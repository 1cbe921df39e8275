//! Reports the progress of a waiting `ticketlock lock`, and describes for whom it waits.

use std::io::{IsTerminal as _, Write as _};
use std::mem::discriminant;
use std::time::Duration;

use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Client, Error, Guard, Holder, LockBuilder, Obstacle, Queued, WaitDetails, WaitReason};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cli::args;
use crate::cli::client::host_name;
use crate::cli::output::{describe_freeze, describe_promotion, print_message, printable, short_duration};
use crate::cli::supervisor::processes::is_ancestor;

/// Interval between two lines if standard error is not a terminal.
const PRINT_EVERY: Duration = Duration::from_secs(60);
/// Interval between two updates of the line on a terminal if nothing has changed.
const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// Minimum interval between two updates of the line on a terminal.
const REDRAW_EVERY: Duration = Duration::from_secs(1);
/// Maximum time to wait for the names of the holders before a message is printed without them.
const HOLDERS_TIMEOUT: Duration = Duration::from_secs(1);
const WAITS_FOR_ITSELF: &str = ". This command already runs under the same lock, so it may wait for itself";

#[derive(Clone, Debug, PartialEq)]
enum Progress {
    /// The request was sent, but not answered yet.
    Requested,
    Queued(Queued, Box<WaitDetails>),
    /// The connection to the server is lost.
    Suspended,
}

impl Progress {
    /// Returns true if the difference is worth a line of its own in a log.
    fn differs_notably(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Queued(_, own), Self::Queued(_, other)) => own != other,
            _ => discriminant(self) != discriminant(other),
        }
    }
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
    has_permits: bool,
    /// True if the wait is not reported. With `--once`, all hosts but one wait each time, and cron would mail that output.
    is_wait_usual: bool,
    /// Time at which the first message was printed.
    first_shown: Option<Duration>,
}

impl<'a> WaitReporter<'a> {
    /// Adds callbacks to the request, and returns a reporter that receives its progress.
    pub fn attach(client: &'a Client, args: &'a args::LockArgs, lock: LockBuilder) -> (Self, LockBuilder) {
        let (sender, progress) = watch::channel(Progress::Requested);
        let queued_sender = sender.clone();
        let lock = lock
            .on_queued_with_details(move |queued, details| {
                queued_sender.send_replace(Progress::Queued(queued, Box::new(details)));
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
            has_permits: args.permits.is_some(),
            is_wait_usual: args.once.is_some() && !args.verbose && !std::io::stderr().is_terminal(),
            first_shown: None,
        };
        (reporter, lock)
    }

    /// Prints the progress until the future is dropped.
    pub async fn run(&mut self) {
        let started = BootClock.now();
        loop {
            let current = self.progress.borrow_and_update().clone();
            let is_answered = current != Progress::Requested;
            // A request without an answer is only reported after some time, and only if a person is likely to read it.
            let is_late = BootClock.now() >= started + REFRESH_EVERY && (self.updates_line || self.verbose);
            let has_report = is_answered || is_late;
            if has_report && !self.quiet {
                self.show(&current).await;
            }
            let updates_line = self.updates_line;
            let has_changed = |new: &Progress| new.differs_notably(&current) || (updates_line && *new != current);
            let pause = if updates_line || !has_report {
                REFRESH_EVERY
            } else {
                PRINT_EVERY
            };
            let _ = timeout(pause, self.progress.wait_for(has_changed)).await;
        }
    }

    async fn show(&mut self, progress: &Progress) {
        if !self.is_wait_usual && self.first_shown.is_none() {
            self.first_shown = Some(BootClock.now());
        }
        let text = format!("waiting for {}: {}", printable(self.key), self.describe(progress).await);
        if self.updates_line {
            replace_line(&text);
            sleep(REDRAW_EVERY).await;
        } else if !self.is_wait_usual || text.contains(WAITS_FOR_ITSELF) {
            print_message(&text);
        }
    }

    /// Returns what the request waits for, its position in the queue, and the expected time.
    async fn describe(&self, progress: &Progress) -> String {
        let (queued, details) = match progress {
            Progress::Requested => {
                return "not accepted yet: the server is overloaded, or the key is being moved".to_owned();
            }
            Progress::Suspended => return "the connection to the server is lost, reconnecting".to_owned(),
            Progress::Queued(queued, details) => (queued, details),
        };
        let holders = current_holders(self.client, self.key).await;
        let mut text = match &details.freeze {
            Some(freeze) => describe_freeze(freeze),
            None if holders.is_empty() => self.cause_without_holders(queued).to_owned(),
            None => describe_holders(&holders),
        };
        let waits_for_itself = outer_keys().iter().any(|held| held == self.key) || holders.iter().any(is_caller);
        if waits_for_itself {
            text += WAITS_FOR_ITSELF;
        }
        match queued.position {
            0 => text += "; you are next",
            ahead => text += &format!("; {ahead} ahead of you"),
        }
        // The estimate would be wrong during a lock delay, because it does not include that time.
        if let Some(eta) = queued.eta
            && queued.reason != WaitReason::LockDelay
        {
            let whole_seconds = Duration::from_secs(eta.as_secs());
            text += &format!(", about {}", short_duration(whole_seconds));
        }
        if let Some(promotion) = &details.promotion {
            let who = if promotion.ticket == queued.ticket {
                "you"
            } else if promotion.owner.is_empty() {
                "another client"
            } else {
                &promotion.owner
            };
            text += &format!("; {}", describe_promotion(promotion, who));
        }
        text
    }

    /// Explains why the request waits although the server has named no holder.
    fn cause_without_holders(&self, queued: &Queued) -> &'static str {
        match queued.reason {
            // The access token does not allow it to see the holders.
            WaitReason::Held if queued.holders > 0 => "held by another client",
            WaitReason::Held if self.has_permits => "the members of its pool that fit this request are taken out",
            WaitReason::LockDelay => "nobody holds it, but it stays blocked for some time after the last holder",
            _ => "free in a moment",
        }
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

/// Returns true if this process runs under the lock of a holder. Unlike the variables, this also works after `env -i` or `sudo`.
fn is_caller(holder: &Holder) -> bool {
    let pid = holder.metadata.get("pid").and_then(|pid| pid.parse().ok());
    holder.metadata.get("host") == Some(&host_name()) && pid.is_some_and(is_ancestor)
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
        Some(other) => Some(printable(&other.to_string())),
        None => describe_current_holders(client, key).await,
    };
    match cause {
        Some(cause) => format!("not acquired: {reason} ({cause})"),
        None => format!("not acquired: {reason}"),
    }
}

/// Asks the server for the holders, and describes them. Returns `None` if there are none, or if the server does not answer within
/// [`HOLDERS_TIMEOUT`].
pub async fn describe_current_holders(client: &Client, key: &str) -> Option<String> {
    let holders = current_holders(client, key).await;
    if holders.is_empty() {
        return None;
    }
    Some(describe_holders(&holders))
}

/// Returns the holders of a key. The list is empty after an error or a timeout, because it is only needed for a message.
async fn current_holders(client: &Client, key: &str) -> Vec<Holder> {
    match timeout(HOLDERS_TIMEOUT, client.holders(key)).await {
        Ok(Ok(holders)) => holders,
        _ => Vec::new(),
    }
}

/// Describes holders, for example "held by alice@web1, pid 4711 (./deploy.sh), for 3m".
pub fn describe_holders(holders: &[Holder]) -> String {
    let Some((first, others)) = holders.split_first() else {
        return String::new();
    };
    let metadata = |name: &str| first.metadata.get(name).map(|value| printable(value));
    let mut text = match first.owner.as_str() {
        "" => "held by another client".to_owned(),
        owner => format!("held by {}", printable(owner)),
    };
    if let Some(pid) = metadata("pid") {
        text += &format!(", pid {pid}");
    }
    if let Some(command) = metadata("command") {
        text += &format!(" ({command})");
    }
    text += &format!(", for {}", short_duration(first.held));
    if first.is_manual()
        && let Some(until) = metadata("until")
        && let Some(reason) = metadata("reason")
    {
        text += &format!(", until {until}: {reason}");
    }
    if !others.is_empty() {
        text += &format!(", and {} more", others.len());
    }
    text
}
