//! Arguments of `ticketlock lock`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use clap::builder::ArgPredicate;
use clap_complete::engine::{ArgValueCandidates, ArgValueCompleter};
use rustix::process::Signal;
use ticketlock::internals::config::values::{
    OnDisconnect, parse_duration, parse_on_disconnect, parse_pair, parse_positive,
};

use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::job_id::{complete_periods, parse_every, parse_once};
use crate::cli::args::key_completion::complete_keys;
use crate::cli::args::literal::LiteralArg;
use crate::cli::exit;
use crate::cli::output::Format;

pub const SHORT_HELP: &str = "\
Example:
  ticketlock lock jobs/nightly --wait 10m -- ./backup.sh

For all options, more examples and the exit codes, use --help.";

pub const HELP: &str = "\
Examples:
  ticketlock lock jobs/nightly -- ./backup.sh
  ticketlock lock db/migrate --wait 10m --ttl 15s -- make migrate

  # Run at most four builds at a time:
  ticketlock lock builds --capacity 4 -- cargo build

  # Use any free environment in the `staging` pool:
  ticketlock lock staging --permits 1 -- sh -c './test.sh \"$TICKETLOCK_MEMBER\"'

  # Cron starts this job at 23:00 on several hosts, and it succeeds once a day:
  ticketlock lock jobs/report --every day@23:00 -- ./report.sh

  # Skip this deployment if a newer one is waiting, running or has succeeded:
  ticketlock lock deploy/web --sequence \"$(git rev-list --count HEAD)\" -- ./deploy.sh

  # In a script, hold a lock without a command:
  token=$(ticketlock lock deploy --detach --ttl 5m) || exit
  ticketlock unlock deploy --token \"$token\"

Environment variables passed to the command:
  TICKETLOCK_KEY              key of the lock
  TICKETLOCK_KEYS             keys of all nested locks, separated by tabs;
                              preserve it across sudo or env -i, so that
                              `ticketlock why` can find deadlocks
  TICKETLOCK_GRANTED_BY       URL of the server that granted the lock
  TICKETLOCK_OWNER            owner of the lock
  TICKETLOCK_FENCING_TOKEN    number that increases with each grant of the key
  TICKETLOCK_LOWEST_VALID     smallest token of all holders at the time of the
                              grant, for fencing shared locks and permits
  TICKETLOCK_SLOT             number from 0 to CAPACITY - 1 that no other
                              holder has, for instance to choose a port
                              (only with --permits or --capacity)
  TICKETLOCK_MEMBERS          pool members assigned to the command, one per
                              permit, separated by commas
                              (only with --permits, if the key has a pool)
  TICKETLOCK_MEMBER           the first of these names
  TICKETLOCK_PREVIOUS_STATUS  result of the previous holder: SUCCESS, FAILURE
                              or LOST; empty if the command did not have to wait
  TICKETLOCK_PREVIOUS_NOTE    details of that result, up to 4096 characters;
                              quote it, because another client wrote it

Durations: 500ms, 30s, 10m, 1h; a number without a unit means seconds.
Keys that start with a hyphen: put them after --, for example: lock -- -key cmd

If the server stays unreachable until the lease is about to expire, the command's process tree is terminated before \
another client gets the lock. Processes started on its behalf by other programs (docker run, systemd-run, at, ssh) \
cannot be terminated.

If the command exits with a nonzero status, its background processes get --grace to finish, and are then terminated \
before the lock is released, unless they were started with setsid or you pass --tree.

Signals are forwarded to the command after 0.1s. A signal is delivered twice only if /bin/sh is missing or you send it \
with pkill -f. Signals that are ignored when ticketlock starts are also ignored by the command, except for SIGPIPE. A \
signal sent by the command itself, as with `kill 0`, is not treated as a request to stop.

Exit status:
  the command's exit status, or 128+n if it was killed by signal n
  0    also if the job had already succeeded (--once, --every)
  64   usage error, or the server rejected a value
  69   no server is available
  75   the lock was not acquired (see -E and --skip-exit-code)
  76   the lock was acquired, but lost, or a success was not recorded, for
       example because the job was interrupted (--once, --sequence)
  77   the server denied access
  126  the command cannot be run
  127  the command was not found";

#[derive(Debug, clap::Args)]
pub struct LockArgs {
    /// Name of the lock: 1 to 512 bytes without control characters. Commands that use the same key are mutually
    /// exclusive.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Acquire a shared (read) lock, which other shared holders can hold at the same time.
    #[arg(short, long, conflicts_with_all = ["permits", "capacity"])]
    pub shared: bool,
    /// Acquire an exclusive lock. This is the default.
    #[arg(short = 'x', short_alias = 'e', long, conflicts_with_all = ["shared", "permits"])]
    pub exclusive: bool,
    /// Use the key as a semaphore, and acquire this many permits. Requires `--capacity`, or a pool defined with
    /// `ticketlock pool`.
    #[arg(long)]
    permits: Option<u32>,
    /// Total number of semaphore permits. All clients must use the same value. Implies `--permits 1`.
    ///
    /// Changing it in a rolling deploy fails with `CAPACITY_MISMATCH` while holders or waiters use the old value. To
    /// resize a semaphore in use, define a pool.
    ///
    /// If the key has a pool, this option only restricts the command to the slots below this number, and the command
    /// waits while those slots are in use.
    #[arg(long, value_parser = parse_capacity)]
    pub capacity: Option<u32>,
    /// Lease duration, 100ms to 24h. The lease is renewed while the command runs. If this host fails, the key stays
    /// locked until the lease expires.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub ttl: Duration,
    /// Timeout for acquiring the lock, including connecting. Default: wait indefinitely, but fail if no server responds
    /// within 5s (13s if DNS is slow).
    #[arg(short, long, alias = "timeout", value_name = "DURATION", value_parser = parse_duration)]
    #[arg(conflicts_with = "no_wait", allow_negative_numbers = true)]
    pub wait: Option<Duration>,
    /// Fail immediately if the lock is not free.
    #[arg(short, long, aliases = ["nonblocking", "nonblock", "nb"])]
    pub no_wait: bool,
    /// Skip the command if it has already succeeded for this key and job ID, such as the date. A skip exits with 0, and
    /// prints a message only on a terminal.
    ///
    /// If another host is running the job, this host waits, and runs the job if the other host fails or dies. A job
    /// that dies after finishing but before releasing its lock runs twice. With `--detach`, `ticketlock unlock
    /// --succeeded` records the success, and a skip exits with the `-E` status.
    ///
    /// The CLI trims whitespace around the ID, and rejects one that looks like an unexpanded template or a period,
    /// unless you pass `--literal`. The API does neither.
    #[arg(long, value_name = "ID", conflicts_with_all = ["shared", "permits"], value_parser = parse_once)]
    pub once: Option<String>,
    /// Skip the command if it has already succeeded in the current hour, day, week or month. This is not a scheduler:
    /// start the command from cron or a timer.
    ///
    /// Add the scheduled time so that a late run does not count toward the next period: `hour@:30`, `day@23:00`,
    /// `week@sun@23:00` or `month@15`. The period then starts 5 minutes before that time. Otherwise, periods follow the
    /// calendar, and weeks start on Monday.
    ///
    /// This is equivalent to `--once` with an ID derived from the period's start: 2030-12-24, 2030-W52 or 2030-12 in
    /// local time, and 2030-12-24T17+00:00 in UTC for `hour`. The time zone comes from TZ, then from the host, and
    /// defaults to UTC.
    ///
    /// If daylight saving time skips the scheduled time, the period starts when the clocks change. If the time occurs
    /// twice, the first occurrence counts, except that `hour` treats the repeated hour as a new period. A month without
    /// the scheduled day uses its last day.
    #[arg(long, value_name = "PERIOD", value_parser = parse_every, add = ArgValueCandidates::new(complete_periods))]
    #[arg(conflicts_with_all = ["once", "shared", "permits", "capacity"])]
    every: Option<String>,
    /// Keep the key blocked for at least this long after acquiring it, up to 24h, even if the command exits earlier.
    /// Combine it with `--no-wait` to rate-limit a command.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub min_hold: Option<Duration>,
    /// Replace an older waiter for the same key that also used this option. Without `--sequence`, this request fails if
    /// it loses its queue position while stalled or disconnected.
    ///
    /// It does not requeue, because it would then count as the newest. It exits with 75 instead, regardless of `-E` and
    /// `--skip-exit-code`. With `--detach`, a broken connection or a 5s stall can be enough to lose the position.
    #[arg(long, conflicts_with = "no_wait")]
    pub newest: bool,
    /// Like `--newest`, but ordered by this number, such as the commit count. The command is skipped if a higher
    /// sequence is waiting, running or has succeeded.
    ///
    /// A higher sequence that failed does not prevent a lower one from running.
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["shared", "permits"])]
    pub sequence: Option<u64>,
    /// Maximum time to hold the lock, up to 24h. `--on-lost` applies `--grace` before this time, so that the command has
    /// exited when the lock expires.
    #[arg(long, value_name = "DURATION", value_parser = parse_positive)]
    pub max_hold: Option<Duration>,
    /// Keep the key blocked for this long, up to 60s, if the lock is lost before the command exits.
    #[arg(long, value_name = "DURATION", value_parser = parse_positive)]
    pub lock_delay: Option<Duration>,
    /// What happens to the lock if `ticketlock` is killed or disconnected: release, grace=DURATION or lease.
    ///
    /// By default, the lock survives a broken connection until its lease expires. If `ticketlock` is killed, its
    /// supervisor process kills the child process and then releases the lock. If the supervisor dies too, as when the
    /// whole container is killed, the lock is held until its lease expires.
    ///
    /// `release` frees the lock as soon as the connection closes, even if a proxy closed it and the command is still
    /// running. `grace=DURATION` gives the client that long to reconnect, or until the lease expires if that is later.
    /// `lease` keeps the lock until the lease expires, and is the only policy allowed with `--detach`. If the network
    /// fails without closing the connection, every policy keeps the lock until the lease expires.
    #[arg(long, default_value_if("detach", ArgPredicate::Equals("true".into()), "lease"))]
    #[arg(value_parser = parse_on_disconnect, value_name = "POLICY")]
    pub on_disconnect: Option<OnDisconnect>,
    /// What to do if the lock is lost while the command is running.
    #[arg(long, value_name = "ACTION", default_value = "term")]
    pub on_lost: OnLost,
    /// With `--on-lost term`: the signal that asks the command to exit.
    #[arg(long, default_value = "term", ignore_case = true)]
    pub signal: EndSignal,
    /// With `--on-lost term`: how long the command has to exit after `--signal`, capped at a third of the TTL.
    ///
    /// The signal is also sent this long before the lease expires, `--max-hold` elapses or a `ticketlock revoke` takes
    /// effect, but within the last third of that limit. SIGKILL then follows up to 1s before the lock ends.
    ///
    /// If the command fails, its background processes get this long to finish before they are terminated.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    pub grace: Duration,
    /// True if `grace` is the user's choice, and not the default.
    #[arg(skip)]
    pub is_grace_stated: bool,
    /// Signal to send to the command as soon as an operator runs `ticketlock revoke`. In any case, `--on-lost` applies
    /// `--grace` before the deadline.
    #[arg(long, value_name = "SIGNAL", ignore_case = true)]
    pub revoke_signal: Option<EndSignal>,
    /// Hold the lock until the command's whole process tree has exited, including background processes. If the command
    /// is interrupted, those processes get the full `--grace` to clean up, or 10 minutes if that option is not given.
    #[arg(long)]
    pub tree: bool,
    /// Exit status if the key is held or frozen, or a newer request replaces this one. Other causes, such as
    /// `ticketlock cancel`, server overload or an exceeded limit, still exit with 75.
    #[arg(short = 'E', long = "conflict-exit-code", value_name = "CODE", default_value_t = exit::NOT_ACQUIRED)]
    pub not_acquired_code: u8,
    /// Exit status if the command is skipped because the job has already succeeded (`--once`) or was superseded
    /// (`--newest`, `--sequence`). It overrides `-E` in these two cases, so a timeout or freeze can still fail.
    ///
    /// If you set it to 0 with `--detach`, check that a fencing token was printed, or your script continues without the
    /// lock.
    #[arg(long, value_name = "CODE")]
    pub skip_exit_code: Option<u8>,
    /// If the command is skipped, write the cause to this file as one line: `ALREADY_DONE` or `REPLACED`, a space, and
    /// the owner of the job that caused the skip. Otherwise, the file is left empty.
    ///
    /// For `ALREADY_DONE`, the owner is empty if you lack permission to inspect the key.
    #[arg(long, value_name = "FILE")]
    pub skip_file: Option<PathBuf>,
    /// Acquire the lock, print its fencing token, and exit without running a command. The lock is held until
    /// `ticketlock unlock` or lease expiry. Use `ticketlock renew` to extend the lease.
    #[arg(long, conflicts_with_all = ["command", "on_lost", "signal", "grace", "revoke_signal", "tree"])]
    pub detach: bool,
    /// Output format for `--detach`.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    /// Label to attach to the lock, visible to other users in `ticketlock show`. Can be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    pub metadata: Vec<(String, String)>,
    /// Show other users the first 200 bytes of the command line. By default, they see only the program's name.
    #[arg(long, conflicts_with = "hide_command")]
    pub show_command: bool,
    /// Hide the program's name from other users. The host and process ID are always visible.
    #[arg(long)]
    pub hide_command: bool,
    /// Print a line when the wait starts, once a minute, and when the lock is acquired. By default, a terminal shows
    /// one status line that updates in place.
    #[arg(short, long)]
    pub verbose: bool,
    /// Suppress messages about waiting or an unavailable lock. Errors and the command's output are still printed.
    #[arg(short, long, conflicts_with = "verbose")]
    pub quiet: bool,
    #[command(flatten)]
    pub literal: LiteralArg,
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// Run this string in a shell instead of CMD. The shell is $SHELL, or sh if that is empty, nologin, false or true.
    #[arg(short = 'c', long = "command", value_name = "STRING", conflicts_with_all = ["command", "detach"])]
    pub shell_command: Option<OsString>,
    /// Command to run, with its arguments. It is started without a shell.
    #[arg(trailing_var_arg = true, value_name = "CMD")]
    #[arg(required_unless_present_any = ["detach", "shell_command"])]
    pub command: Vec<OsString>,
}

impl LockArgs {
    /// Returns the number of permits. `--capacity` alone means one, unless another option needs an exclusive lock.
    pub fn permits(&self) -> Option<u32> {
        let is_implied = self.capacity.is_some() && !self.exclusive && !self.depends_on_runs();
        self.permits.or(is_implied.then_some(1))
    }

    /// Returns the id of `--once` or `--every`.
    pub fn job_id(&self) -> Option<&str> {
        self.once.as_deref().or(self.every.as_deref())
    }

    /// Returns true if the server must record this job's success, because later requests are skipped based on it
    /// (`--once`, `--every`, `--sequence`).
    pub fn depends_on_runs(&self) -> bool {
        self.job_id().is_some() || self.sequence.is_some()
    }

    /// Returns true for `--newest` without `--sequence`, where arrival order alone determines which request is the
    /// newest.
    pub fn depends_on_arrival(&self) -> bool {
        self.newest && self.sequence.is_none()
    }
}

/// Accepts capacities above the default limit, because the server's `--permits-max` can be higher.
fn parse_capacity(text: &str) -> Result<u32, &'static str> {
    match text.parse::<u32>() {
        Ok(capacity) if capacity > 0 => Ok(capacity),
        _ => Err("expected a number of permits; by default, the server allows 1 to 1000000"),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OnLost {
    /// Send `--signal` to the command's process tree, then SIGKILL after `--grace`. If the lock's end is known in
    /// advance, both are sent before it.
    Term,
    /// Send SIGKILL to the command's process tree, before the lock ends if that is known in advance.
    Kill,
    /// Let the command continue without the lock. With `--once` or `--sequence`, its success is then not recorded, so
    /// the exit status is 76 instead of 0.
    Ignore,
}

/// Signals that can ask a command to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum EndSignal {
    #[value(alias = "sigterm")]
    Term,
    #[value(alias = "sigint")]
    Int,
    #[value(alias = "sigquit")]
    Quit,
    #[value(alias = "sighup")]
    Hup,
    #[value(alias = "sigusr1")]
    Usr1,
    #[value(alias = "sigusr2")]
    Usr2,
}

impl From<EndSignal> for Signal {
    fn from(signal: EndSignal) -> Self {
        match signal {
            EndSignal::Term => Self::TERM,
            EndSignal::Int => Self::INT,
            EndSignal::Quit => Self::QUIT,
            EndSignal::Hup => Self::HUP,
            EndSignal::Usr1 => Self::USR1,
            EndSignal::Usr2 => Self::USR2,
        }
    }
}
