//! Reports the progress of a waiting `ticketlock lock`, and describes for whom it waits.

use std::io::IsTerminal as _;
use std::mem::discriminant;
use std::time::Duration;

use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Availability, Client, Freeze, Guard, Holder, LockBuilder, LockInfo, Queued, WaitReason};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::nesting::outer_keys;
use crate::cli::args;
use crate::cli::client::host_name;
use crate::cli::output::jobs::StalledJob;
use crate::cli::output::{
    describe_freeze, describe_holders, describe_obstacle, describe_promotion, or_another_client, pair, print_message,
    printable, short_duration, status_line,
};
use crate::cli::supervisor::processes::is_ancestor;

/// Interval between two lines if standard error is not a terminal.
const PRINT_EVERY: Duration = Duration::from_secs(60);
/// Interval between two updates of the line on a terminal if nothing has changed.
const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// Minimum interval between two updates of the line on a terminal.
const REDRAW_EVERY: Duration = Duration::from_secs(1);
/// Maximum time to wait for the names of the holders before a message is printed without them.
const STATE_TIMEOUT: Duration = Duration::from_secs(1);
const WAITS_FOR_ITSELF: &str =
    "; possible deadlock: this command is already running under the same lock and may be waiting for itself";

#[derive(Clone, Debug, PartialEq)]
enum Progress {
    /// The request was sent, but not answered yet.
    Requested,
    Queued(Queued),
    /// The connection to the server is lost.
    Suspended,
}

impl Progress {
    /// Returns true if the change deserves a new line when progress is printed line by line.
    fn differs_notably(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Queued(own), Self::Queued(other)) => own.freeze != other.freeze || own.promotion != other.promotion,
            _ => discriminant(self) != discriminant(other),
        }
    }
}

/// Prints the progress of a wait. On a terminal, it updates a single line. Otherwise, or with `--verbose`, it prints a
/// line at the start, every minute, and at the end.
pub struct WaitReporter<'a> {
    client: &'a Client,
    key: &'a str,
    progress: watch::Receiver<Progress>,
    /// True if progress is redrawn in place on a single terminal line.
    updates_line: bool,
    verbose: bool,
    quiet: bool,
    has_permits: bool,
    /// True if waiting is routine and normally not reported. With `--once` or `--every`, all hosts but one wait on
    /// every run, and cron would mail that output.
    is_wait_usual: bool,
    /// Time at which the first message was printed.
    first_shown: Option<Duration>,
    /// The latest freeze that was reported.
    reported_freeze: Option<Freeze>,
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
            has_permits: args.permits().is_some(),
            is_wait_usual: args.job_id().is_some() && !args.verbose && !std::io::stderr().is_terminal(),
            first_shown: None,
            reported_freeze: None,
        };
        (reporter, lock)
    }

    /// Prints the progress until the future is dropped.
    pub async fn run(&mut self) {
        let started = BootClock.now();
        loop {
            let current = self.progress.borrow_and_update().clone();
            let is_answered = current != Progress::Requested;
            // Report an unanswered request only after a delay, and only if a person is likely to be watching.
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
        let is_first = self.first_shown.is_none();
        if is_first && !self.is_wait_usual {
            self.first_shown = Some(BootClock.now());
        }
        let text = format!("waiting for {}: {}", printable(self.key), self.describe(progress).await);
        let newly_frozen = self.note_freeze(progress);
        let waits_for_itself = text.contains(WAITS_FOR_ITSELF);

        let needs_own_line = if self.updates_line {
            // A new freeze or a self-deadlock needs the user's attention, so the status line must not truncate it.
            let is_news = newly_frozen.is_some() || (waits_for_itself && is_first);
            is_news && !status_line::fits(&text)
        } else {
            !self.is_wait_usual || newly_frozen.is_some() || waits_for_itself
        };
        if self.updates_line && (needs_own_line || newly_frozen.is_some()) {
            status_line::clear();
        }
        if needs_own_line {
            print_message(&text);
        }
        if let Some(ticket) = newly_frozen {
            self.report_outer_lock(ticket);
        }

        if self.updates_line {
            status_line::replace(&text);
            sleep(REDRAW_EVERY).await;
        }
    }

    /// Returns the ticket of the request if it waits for a freeze that has not been reported yet.
    fn note_freeze(&mut self, progress: &Progress) -> Option<u64> {
        let Progress::Queued(queued) = progress else {
            return None;
        };
        let freeze = queued.freeze.as_deref()?;
        // Ignore the freeze's end time, which a server restart can shift.
        let is_same =
            |known: &Freeze| known.scope == freeze.scope && known.by == freeze.by && known.reason == freeze.reason;
        if self.reported_freeze.as_ref().is_some_and(is_same) {
            return None;
        }
        self.reported_freeze = Some(freeze.clone());
        Some(queued.ticket)
    }

    /// If this command is nested in another lock, explains that the outer lock stays held during the freeze, and how to
    /// let the request through.
    fn report_outer_lock(&self, ticket: u64) {
        if let Some(held_key) = outer_keys().last() {
            let job = StalledJob {
                owner: "this job",
                held_key,
                frozen_key: self.key,
                ticket,
                is_guessed: false,
            };
            print_message(&job.describe());
        }
    }

    /// Returns what the request waits for, its position in the queue, and the expected time.
    async fn describe(&self, progress: &Progress) -> String {
        let queued = match progress {
            Progress::Requested => {
                return "the request has not been accepted yet; the server may be overloaded, or the key is being moved \
                     to another partition".to_owned();
            }
            Progress::Suspended => return "lost the connection to the server; reconnecting".to_owned(),
            Progress::Queued(queued) => queued,
        };

        let LockInfo {
            holders, availability, ..
        } = current_state(self.client, self.key).await;
        let mut text = match &queued.freeze {
            Some(freeze) => describe_freeze(freeze),
            None if queued.reason == WaitReason::Paused => {
                describe_obstacle(Availability::Paused).unwrap_or_default().to_owned()
            }
            None if holders.is_empty() => self.cause_without_holders(queued, availability).to_owned(),
            None => describe_holders(&holders),
        };
        if !holders.is_empty()
            && availability == Availability::TooFewMembers
            && let Some(obstacle) = describe_obstacle(availability)
        {
            text += &format!("; {obstacle}");
        }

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
            text += &format!(", estimated wait {}", short_duration(whole_seconds));
        }

        if let Some(promotion) = &queued.promotion {
            let who = if promotion.ticket == queued.ticket {
                "you"
            } else {
                or_another_client(&promotion.owner)
            };
            text += &format!("; {}", describe_promotion(promotion, who));
        }
        text
    }

    /// Explains why the request waits although the server has named no holder.
    fn cause_without_holders(&self, queued: &Queued, availability: Availability) -> &'static str {
        match queued.reason {
            // There are holders, but this client's access token may not inspect them.
            WaitReason::Held if queued.holders > 0 => "held by another client",
            WaitReason::Held if self.has_permits => "the pool members that this request could use are out of service",
            WaitReason::LockDelay => "not held, but blocked by the previous holder's lock delay or minimum hold time",
            _ if availability == Availability::TooFewMembers => describe_obstacle(availability).unwrap_or_default(),
            _ if queued.position > 0 => "other requests are ahead in the queue",
            _ => "not granted yet",
        }
    }

    /// Prints the end of the wait. `guard` is the lock if it was acquired.
    pub fn finish(self, guard: Option<&Guard>) {
        let server = self.client.server_url();
        match self.first_shown {
            Some(_) if self.updates_line => status_line::clear(),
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

/// Returns true if `holder` is an ancestor of this process, which therefore runs under its lock. Unlike
/// `TICKETLOCK_KEYS`, this also works after `env -i` or `sudo`.
fn is_caller(holder: &Holder) -> bool {
    let pid = holder.metadata.get("pid").and_then(|pid| pid.parse().ok());
    holder.metadata.get("host") == Some(&host_name()) && pid.is_some_and(is_ancestor)
}

/// Asks the server why a key is not free. Returns `None` if it names no obstacle, or does not answer within
/// [`STATE_TIMEOUT`].
pub async fn describe_current_obstacle(client: &Client, key: &str) -> Option<String> {
    let info = current_state(client, key).await;
    if !info.holders.is_empty() {
        return Some(describe_blockers(&info.holders));
    }
    match &info.freeze {
        Some(freeze) => Some(describe_freeze(freeze)),
        None => describe_obstacle(info.availability).map(str::to_owned),
    }
}

/// Returns the state of a key without its queue. It is empty after an error or a timeout, because it is only needed for
/// a message.
async fn current_state(client: &Client, key: &str) -> LockInfo {
    match timeout(STATE_TIMEOUT, client.get_with_limit(key, 1)).await {
        Ok(Ok(info)) => info,
        _ => LockInfo::default(),
    }
}

/// Like [`describe_holders`], followed by the first holder's remaining metadata, such as the ID of its trace.
pub fn describe_blockers(holders: &[Holder]) -> String {
    let text = describe_holders(holders);
    let Some(first) = holders.first() else { return text };

    let is_shown_already = |name: &str, value: &str| match name {
        "pid" | "command" => true,
        "host" => first.owner.ends_with(&format!("@{value}")),
        "until" | "reason" => first.is_manual(),
        _ => false,
    };
    let remaining = first
        .metadata
        .iter()
        .filter(|(name, value)| !is_shown_already(name, value));
    let entries = Vec::from_iter(remaining.map(|(name, value)| pair(name, value)));
    if entries.is_empty() {
        return text;
    }
    format!("{text}; {}", entries.join(" "))
}
