//! Arguments of `ticketlock lock`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use clap::builder::ArgPredicate;
use clap_complete::engine::{ArgValueCandidates, ArgValueCompleter};
use rustix::process::Signal;
use ticketlock::config::values::{OnDisconnect, parse_duration, parse_on_disconnect, parse_pair, parse_positive};

use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::job_id::{complete_periods, parse_every, parse_once};
use crate::cli::args::key_completion::complete_keys;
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

  # At most four builds run at the same time:
  ticketlock lock builds --capacity 4 -- cargo build

  # Any free environment of the pool `staging`:
  ticketlock lock staging --permits 1 -- sh -c './test.sh \"$TICKETLOCK_MEMBER\"'

  # Cron starts this job at 23:00 on several hosts, and it succeeds once a day:
  ticketlock lock jobs/report --every day@23:00 -- ./report.sh

  # An older deployment never runs after a newer one:
  ticketlock lock deploy/web --sequence \"$(git rev-list --count HEAD)\" -- ./deploy.sh

  # In a script, hold a lock without a command:
  token=$(ticketlock lock deploy --detach --ttl 5m) || exit
  ticketlock unlock deploy --token \"$token\"

Environment variables of the command:
  TICKETLOCK_KEY              key of the lock
  TICKETLOCK_KEYS             keys of all nested locks, separated by tabs;
                              pass it on through sudo or env -i, so that
                              `ticketlock why` can find deadlocks
  TICKETLOCK_GRANTED_BY       URL of the server that granted the lock
  TICKETLOCK_OWNER            owner of the lock
  TICKETLOCK_FENCING_TOKEN    number that increases with each grant of the key
  TICKETLOCK_LOWEST_VALID     smallest token of all holders at the time of the
                              grant, for fencing shared locks and permits
  TICKETLOCK_SLOT             number from 0 to CAPACITY - 1 that no other
                              holder has, for instance to choose a port
                              (only with --permits or --capacity)
  TICKETLOCK_MEMBERS          names of the members that the command has got, one
                              for each permit, separated by commas
                              (only with --permits, if the key has a pool)
  TICKETLOCK_MEMBER           the first of these names
  TICKETLOCK_PREVIOUS_STATUS  result of the previous holder: SUCCESS, FAILURE
                              or LOST; empty if the command did not have to wait
  TICKETLOCK_PREVIOUS_NOTE    details of that result, up to 4096 characters;
                              quote it, because another client wrote it

Durations: 500ms, 30s, 10m, 1h; a number without a unit means seconds.
Keys that start with a hyphen: put them after --, for example: lock -- -key cmd

If the server cannot be reached until the lease is about to end, all processes of the command are ended \
before another client gets the lock. Processes that other programs start for the command (docker run, systemd-run, at, ssh) \
cannot be ended.

Signals are forwarded to the command after 0.1s. One only arrives twice if /bin/sh is missing, or if you send it with \
pkill -f. If ticketlock is started with a signal ignored, the command ignores it too, except for SIGPIPE. A signal that \
the command sends itself, as with `kill 0`, does not count as a request to stop.

Exit status:
  that of the command, or 128+n if signal n ended it
  0    also if the job had already succeeded (--once, --every)
  64   wrong usage, or the server rejected a value
  69   no server is available
  75   the lock was not acquired (see -E and --skip-exit-code)
  76   the lock was acquired, but lost, or a success was not recorded, for
       example because the job was told to stop (--once, --sequence)
  77   the server does not permit it
  126  the command cannot be run
  127  the command was not found";

#[derive(Debug, clap::Args)]
pub struct LockArgs {
    /// Name of the lock: 1 to 512 bytes of text without control characters. Commands with the same key exclude each
    /// other.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Acquire a shared lock: others can hold it at the same time if they also use this option.
    #[arg(short, long, conflicts_with_all = ["permits", "capacity"])]
    pub shared: bool,
    /// Acquire an exclusive lock. This is the default.
    #[arg(short = 'x', short_alias = 'e', long, conflicts_with_all = ["shared", "permits"])]
    pub exclusive: bool,
    /// Acquire this number of the key's permits, so that several commands can run at the same time. Without
    /// `--capacity`, the key needs a pool: see `ticketlock pool`.
    #[arg(long)]
    permits: Option<u32>,
    /// Total number of permits of the key. Use the same number in all commands. It implies `--permits 1`.
    ///
    /// If the key has a pool, the command only gets one of the slots below this number, and waits while those are in
    /// use.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub capacity: Option<u32>,
    /// Length of the lease, 100ms to 24h. It is renewed while the command runs. If this host fails, others wait until
    /// the lease ends.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub ttl: Duration,
    /// Maximum time to wait for the lock, including the time to reach a server. Default: wait without limit, but fail
    /// if no server responds within 5s, or 13s if DNS is slow.
    #[arg(short, long, alias = "timeout", value_name = "DURATION", value_parser = parse_duration)]
    #[arg(conflicts_with = "no_wait", allow_negative_numbers = true)]
    pub wait: Option<Duration>,
    /// Fail immediately if the lock is not free.
    #[arg(short, long, aliases = ["nonblocking", "nonblock", "nb"])]
    pub no_wait: bool,
    /// Run the command unless it has already succeeded for this key with this ID, such as the date. In that case, exit
    /// with 0, and only say so on a terminal.
    ///
    /// While another host runs it, this one waits, and runs it if the other one fails or dies. A job that dies between
    /// its work and the release of its lock runs twice. With `--detach`, `ticketlock unlock` reports the success, and a
    /// job that has already succeeded gives the status of `-E`.
    ///
    /// This command removes white space around the ID, while the API and the libraries do not.
    #[arg(long, value_name = "ID", conflicts_with_all = ["shared", "permits"], value_parser = parse_once)]
    pub once: Option<String>,
    /// Run the command unless it has already succeeded in this hour, day, week or month. It does not repeat the
    /// command: start it with cron or a timer.
    ///
    /// Add the time of the schedule, so that a late run does not count as the next one: `hour@:30`, `day@23:00`,
    /// `week@sun@23:00` or `month@15`. The period then starts 5 minutes before that time. Otherwise, it follows the
    /// calendar, and weeks begin on Monday.
    ///
    /// This is `--once` with an ID from the local time of the period's start: 2030-12-24T18+01:00, 2030-12-24, 2030-W52
    /// or 2030-12. The variable TZ selects the time zone. Without it, that of the host applies, or else UTC.
    ///
    /// If daylight saving time skips the stated time, the period starts when the clocks change. If that time occurs
    /// twice, the first one counts, but `hour` treats the repeated hour as a new one. A month without the stated day
    /// uses its last day.
    #[arg(long, value_name = "PERIOD", value_parser = parse_every, add = ArgValueCandidates::new(complete_periods))]
    #[arg(conflicts_with_all = ["once", "shared", "permits", "capacity"])]
    every: Option<String>,
    /// Block the lock for at least this time after it was acquired, even if the command ends earlier, up to 24h. With
    /// `--no-wait`, this limits how often a command can run.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub min_hold: Option<Duration>,
    /// Cancel an older request that is still waiting for the same key and also used this option. Without `--sequence`,
    /// this request fails if it loses its place while it is stalled or disconnected.
    ///
    /// It does not join the queue again, because it would then count as the newest. The exit status is 75 in that case,
    /// even with `-E` or `--skip-exit-code`. With `--detach`, a broken connection or a stall of 5s can already cost the
    /// place.
    #[arg(long, conflicts_with = "no_wait")]
    pub newest: bool,
    /// As `--newest`, but the higher sequence counts as newer. Use the count of commits, for example. The lock
    /// is not acquired if a higher sequence waits for it, holds it, or has succeeded.
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["shared", "permits"])]
    pub sequence: Option<u64>,
    /// Maximum time to hold the lock, up to 24h. After this time, the lock is lost, and `--on-lost` applies.
    #[arg(long, value_name = "DURATION", value_parser = parse_positive)]
    pub max_hold: Option<Duration>,
    /// If the lock is lost before the command has ended, block it for this time, up to 60s.
    #[arg(long, value_name = "DURATION", value_parser = parse_positive)]
    pub lock_delay: Option<Duration>,
    /// Keep or release the lock if `ticketlock` is killed or disconnected: release, grace=DURATION or lease.
    ///
    /// By default, a broken connection changes nothing while the lease lasts, and if `ticketlock` is killed, the lock
    /// is released as soon as the command is dead.
    ///
    /// `release` releases the lock as soon as the connection is closed, even if a proxy closes it and the command still
    /// runs. `grace=DURATION` keeps it for this time, or until its lease ends if that is later, so that the client can
    /// reconnect. `lease` keeps it until its lease ends, and is the only policy for `--detach`. If the network fails
    /// without closing the connection, the lock is always kept until its lease ends.
    #[arg(long, default_value_if("detach", ArgPredicate::Equals("true".into()), "lease"))]
    #[arg(value_parser = parse_on_disconnect, value_name = "POLICY")]
    pub on_disconnect: Option<OnDisconnect>,
    /// Action if the lock is lost while the command runs.
    #[arg(long, value_name = "ACTION", default_value = "term")]
    pub on_lost: OnLost,
    /// With `--on-lost term`: the signal that asks the command to end.
    #[arg(long, default_value = "term", ignore_case = true)]
    pub signal: EndSignal,
    /// With `--on-lost term`: the time between that signal and SIGKILL, at most a third of the TTL.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    pub grace: Duration,
    /// True if `grace` is the user's choice, and not the default.
    #[arg(skip)]
    pub is_grace_stated: bool,
    /// Signal for the command if an operator asks for the lock with `ticketlock revoke`. Without this option, only a
    /// message is printed.
    #[arg(long, value_name = "SIGNAL", ignore_case = true)]
    pub revoke_signal: Option<EndSignal>,
    /// Keep the lock until all processes that the command started have ended, including those in the background.
    /// If the command is told to stop, they get your whole `--grace` to clean up, or 10 minutes without that option.
    #[arg(long)]
    pub tree: bool,
    /// Exit status if somebody else has the lock, it is frozen, or a newer request takes its place. Other causes still
    /// give 75, such as `ticketlock cancel`, an overloaded server or a limit.
    #[arg(short = 'E', long = "conflict-exit-code", value_name = "CODE", default_value_t = exit::NOT_ACQUIRED)]
    pub not_acquired_code: u8,
    /// Exit status if the command is skipped, because its job has already succeeded (`--once`), or a newer request
    /// takes its place (`--newest`, `--sequence`). It overrides `-E` for these two causes, so that a timeout or a
    /// freeze can still fail.
    ///
    /// With `--detach` and the status 0, check that a fencing token was printed, or your script continues without a
    /// lock.
    #[arg(long, value_name = "CODE")]
    pub skip_exit_code: Option<u8>,
    /// If the command is skipped, write a line for scripts to this file: `ALREADY_DONE` or `REPLACED`, a space, and the
    /// owner of the job that has caused the skip. Otherwise, the file is left empty.
    ///
    /// The owner is empty if you may not inspect the key.
    #[arg(long, value_name = "FILE")]
    pub skip_file: Option<PathBuf>,
    /// Acquire the lock, print its fencing token, and exit without running a command. The lock is held until
    /// `ticketlock unlock`, or until its lease ends; `ticketlock renew` extends the lease.
    #[arg(long, conflicts_with_all = ["command", "on_lost", "signal", "grace", "revoke_signal", "tree"])]
    pub detach: bool,
    /// With `--detach`: format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    /// Information for other users, which `ticketlock show` prints. Can be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    pub metadata: Vec<(String, String)>,
    /// Show the first 200 bytes of the command line to other users as they are. By default, they see *** instead of
    /// values that can be secrets.
    #[arg(long, conflicts_with = "hide_command")]
    pub show_command: bool,
    /// Do not show the command line to other users. The host and the process id are always visible.
    ///
    /// Without this option, others see the program, the names of options, and the names of existing files. They can also
    /// see the first two arguments, if these are lower-case words of up to 12 characters or numbers of up to 4 digits.
    #[arg(long)]
    pub hide_command: bool,
    /// Print a line when waiting starts, every minute, and when the lock is acquired. By default, a terminal shows a
    /// single line that is updated.
    #[arg(short, long)]
    pub verbose: bool,
    /// Print nothing while waiting, and if the lock is not free. Errors and the output of the command are still
    /// printed.
    #[arg(short, long, conflicts_with = "verbose")]
    pub quiet: bool,
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// Run this text with a shell ($SHELL, or sh), instead of CMD.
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

    /// Returns true if the server has to remember a success.
    pub fn depends_on_runs(&self) -> bool {
        self.job_id().is_some() || self.sequence.is_some()
    }

    /// Returns true if only its time of arrival says how new the request is.
    pub fn depends_on_arrival(&self) -> bool {
        self.newest && self.sequence.is_none()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OnLost {
    /// Send `--signal` to all processes of the command, and SIGKILL after `--grace`. If the lease is about to end, both
    /// happen before its end.
    Term,
    /// Send SIGKILL to all processes of the command, before the lease ends.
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
