//! Subcommands and options of `ticketlock`. Their doc comments are the text of `ticketlock --help`.

pub mod connection;
pub mod help;
pub mod job_id;
pub mod key_completion;
mod limits;
pub mod local_time;
mod lock;
pub mod mix_ups;
mod serve;
pub mod setup;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Parser, Subcommand, ValueEnum};
use ticketlock::config::values::{StoreUrl, parse_duration, parse_positive, parse_store_or_directory};

use clap_complete::engine::ArgValueCompleter;

use super::act::end_pause::EndPauseArgs;
use super::act::forget::ForgetArgs;
use super::act::freeze::{FreezeArgs, FreezesArgs, ThawArgs};
use super::act::hold::{ExtendArgs, HoldArgs, ReleaseArgs};
use super::act::pool::PoolArgs;
use super::act::queue::{CancelArgs, PromoteArgs};
use super::output::Format;
use connection::{ConnectionArgs, ServerArgs};
use key_completion::complete_keys;
use local_time::{Since, parse_since};
pub use lock::{LockArgs, OnLost};
pub use serve::{HttpAddress, ListenAddress, ServeArgs, SyncMode, parse_overdue_after};

/// Distributed locks with a fair queue: run a command under a lock, or run the lock server.
#[derive(Debug, Parser)]
#[command(name = "ticketlock", version, long_about = None)]
pub struct Args {
    /// TOML file with settings. Options and environment variables override it.
    #[arg(
        long,
        global = true,
        env = "TICKETLOCK_CONFIG",
        value_name = "FILE",
        display_order = 90
    )]
    pub config: Option<PathBuf>,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a lock server.
    Serve(Box<ServeArgs>),
    /// Wait for a lock, run a command, and release the lock.
    #[command(after_long_help = lock::HELP, after_help = lock::SHORT_HELP)]
    Lock(Box<LockArgs>),
    /// Extend the lease of a lock that was acquired with `lock --detach`.
    Renew(RenewArgs),
    /// Release a lock that was acquired with `lock --detach`.
    Unlock(UnlockArgs),
    /// Wait until a lock is free, without acquiring it.
    Wait(WaitArgs),
    /// List the keys that are held or have waiting clients.
    Ls(LsArgs),
    /// Show the holders and the queue of one key.
    Show(ShowArgs),
    /// Explain why a lock is not free, and for what its holders wait.
    Why(WhyArgs),
    /// Show how earlier requests have ended.
    ///
    /// The column AFTER says how long the lock was held, or how long a request has waited that was never granted.
    History(HistoryArgs),
    /// Print the current locks, then each change of their holders and waiters, until interrupted.
    Watch(WatchArgs),
    /// Take a lock away from its holder.
    ForceUnlock(ForceUnlockArgs),
    /// Ask the holders of a lock to release it, and take it away if they do not.
    Revoke(RevokeArgs),
    /// Remove a waiting client from the queue.
    Cancel(CancelArgs),
    /// Move a waiting client to the front of the queue, and past a freeze.
    Promote(PromoteArgs),
    /// Let a job run again that an earlier success would skip.
    Forget(ForgetArgs),
    /// Grant locks again although the store may have forgotten holders.
    EndPause(EndPauseArgs),
    /// Stop all grants for the keys with a prefix, with a reason and an end.
    ///
    /// `ticketlock thaw` ends the freeze earlier.
    Freeze(FreezeArgs),
    /// End a freeze.
    Thaw(ThawArgs),
    /// List the freezes.
    Freezes(FreezesArgs),
    /// Define and show pools, such as a set of test environments.
    Pool(PoolArgs),
    /// Take a lock by hand, with a reason and an end.
    Hold(HoldArgs),
    /// Set a new end for a lock that was taken with `hold`.
    Extend(ExtendArgs),
    /// Release a lock that was taken with `hold`.
    Release(ReleaseArgs),
    /// Stop a server gracefully.
    ///
    /// Its locks and queues are kept, except with the memory store.
    Drain(DrainArgs),
    /// Create the certificates and settings of a server for several machines.
    Init(setup::InitArgs),
    /// Print one secret line with which a client can use this server.
    Invite(setup::InviteArgs),
    /// Connect this machine or this user to the server of an invitation.
    Join(setup::JoinArgs),
    /// Create only a token, without the rules and settings of `invite`.
    NewToken(super::setup::new_token::NewTokenArgs),
    /// Copy the store of a running server into a file.
    Backup(BackupArgs),
    /// Create a new store from a backup.
    Restore(RestoreArgs),
    /// Check a store, and show its holders and waiters.
    Inspect(InspectArgs),
    /// List the partitions of a database, with their servers and their keys.
    Partitions(super::server::partitions::PartitionsArgs),
    /// Move the keys with a prefix to another partition.
    Move(super::server::partitions::MoveArgs),
    /// Measure the throughput and latency of a server.
    Bench(super::bench::BenchArgs),
    /// Check the guarantees of a running server under load.
    Verify(super::server::verify::VerifyArgs),
    /// Check if a server is ready, and show the role of each address.
    #[command(
        after_help = "The first line describes the active server. With -o json, the list `endpoints` has the role of each other \
        address: STANDBY, ACTIVE, or UNREACHABLE after 2s without a response.\n\n\
        Exit status: 0 the active server is ready, 69 it is not. Further addresses do not change the status."
    )]
    Health(HealthArgs),
    /// Print the version of this program.
    Version {
        /// Format of the output.
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Print a shell script that completes subcommands, options and keys.
    #[command(after_help = key_completion::HELP)]
    Completions {
        /// Shell that the script is for.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory.
    #[command(after_help = "To read a page: man -l DIR/ticketlock-lock.1")]
    Man {
        /// Directory for the pages. It is created if necessary.
        dir: PathBuf,
    },
}

impl Command {
    /// Returns the server of a command that can be repeated on another partition. `lock` and `verify` follow their keys
    /// themselves.
    pub fn server_mut(&mut self) -> Option<&mut ServerArgs> {
        match self {
            Self::Wait(WaitArgs { server, .. })
            | Self::Ls(LsArgs { server, .. })
            | Self::Why(WhyArgs { server, .. })
            | Self::Freezes(FreezesArgs { server, .. })
            | Self::History(HistoryArgs { server, .. }) => Some(server),
            Self::Renew(RenewArgs { connection, .. })
            | Self::Unlock(UnlockArgs { connection, .. })
            | Self::Show(ShowArgs { connection, .. })
            | Self::Watch(WatchArgs { connection, .. })
            | Self::ForceUnlock(ForceUnlockArgs { connection, .. })
            | Self::Revoke(RevokeArgs { connection, .. })
            | Self::Promote(PromoteArgs { connection, .. })
            | Self::Forget(ForgetArgs { connection, .. })
            | Self::EndPause(EndPauseArgs { connection, .. })
            | Self::Freeze(FreezeArgs { connection, .. })
            | Self::Thaw(ThawArgs { connection, .. })
            | Self::Pool(PoolArgs { connection, .. })
            | Self::Cancel(CancelArgs { connection, .. }) => Some(&mut connection.server),
            Self::Hold(HoldArgs { manual, .. }) | Self::Release(ReleaseArgs { manual, .. }) => {
                Some(&mut manual.connection.server)
            }
            Self::Extend(extend) => Some(&mut extend.target.manual.connection.server),
            _ => None,
        }
    }
}

#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// Path of the new file. An existing file is not overwritten.
    pub file: PathBuf,
    /// Use the server whose socket for operators is in or below this folder, such as /data in a container. That needs
    /// no address or certificate. If no server is there, the endpoint applies.
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub socket_dir: Option<PathBuf>,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The command returns when the server has exited: immediately with the file store, and within 10 s with the \
                  memory store."
)]
pub struct DrainArgs {
    /// Reason, which the server writes to its audit log.
    #[arg(long, default_value = "")]
    pub reason: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// A file that `ticketlock backup` has written.
    pub file: PathBuf,
    /// The new store, as in `serve --store`, or the name of a directory. It must not contain a store yet.
    ///
    /// If root restores into a directory, the store belongs to the owner of that directory. A new directory inside that
    /// of a system user, such as /var/lib/ticketlock/store, belongs to that user.
    #[arg(value_parser = parse_store_or_directory)]
    pub store: StoreUrl,
    /// Start above this fencing token, such as the highest one that a resource has stored. It can only raise the start.
    #[arg(long, value_name = "TOKEN", value_parser = clap::value_parser!(u64).range(..=RESTORED_TOKEN_MAX))]
    pub tokens_above: Option<u64>,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
}

/// Tokens stay below 2^53, and this leaves room for many more of them.
const RESTORED_TOKEN_MAX: u64 = 8_000_000_000_000_000;

#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    /// The store, as in `serve --store`, or the name of a directory, which no server may use.
    #[arg(value_parser = parse_store_or_directory)]
    pub store: StoreUrl,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status: 0 renewed, 76 not held with this token, 69 server unavailable.")]
pub struct RenewArgs {
    /// Key of the lock, as in `ticketlock lock KEY`.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// The token that `lock --detach` printed.
    #[arg(long)]
    pub token: u64,
    /// New time until the lease ends, counted from now. A lease is never shortened. Default: the same length as before.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "By default, the work under a detached lock counts as a success. Any other holder loses its lock, and \
    its work counts as failed.\n\n\
    Exit status: 0 released, 76 not held with this token, 69 server unavailable."
)]
pub struct UnlockArgs {
    /// Key of the lock, as in `ticketlock lock KEY`.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// The token that `lock --detach` printed.
    #[arg(long)]
    pub token: u64,
    /// Report a failure instead of a success, so that a job with --once can run again. NOTE can describe the failure.
    #[arg(long, value_name = "NOTE", num_args = 0..=1, default_missing_value = "")]
    pub failed: Option<String>,
    /// Report a success even if the lock is not detached, for example if its holder has crashed after its work.
    #[arg(long, conflicts_with = "failed")]
    pub succeeded: bool,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
pub struct LsArgs {
    /// List only keys that start with this text. Default: all keys.
    #[arg(default_value = "", add = ArgValueCompleter::new(complete_keys))]
    pub prefix: String,
    /// List only keys that this owner holds.
    #[arg(long)]
    pub owner: Option<String>,
    /// Order of the listed keys.
    #[arg(long, default_value = "key")]
    pub sort: Sort,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Sort {
    /// Alphabetical order of the keys.
    Key,
    /// The lock that has been held longest comes first.
    Held,
    /// The key with the most waiting clients comes first.
    Waiting,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 the lock is free, 75 it was not free in time, 69 server unavailable.\n\n\
    Another client can acquire the lock at the same moment. To prevent that, use `ticketlock lock`."
)]
pub struct WaitArgs {
    /// Key of the lock, as in `ticketlock lock KEY`.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Maximum time to wait. Default: no limit.
    #[arg(short, long, value_name = "DURATION", value_parser = parse_duration)]
    pub wait: Option<Duration>,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, clap::Args)]
pub struct ShowArgs {
    /// Key of the lock, as in `ticketlock lock KEY`.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The server keeps the last runs of each job, 20 by default. Of other locks and waits, it keeps the latest 128 in each of \
                  its shards, and the oldest of these may be missing after a restart.\n\n\
                  A run that has reached its --max-hold is shown as expired, and has the outcome FAILURE in JSON. A run that \
                  ends because of `ticketlock revoke` is shown as revoked. If it has unlocked before the deadline, its own \
                  outcome counts for --failed and the metrics."
)]
pub struct HistoryArgs {
    /// Key of the lock, as in `ticketlock lock KEY`. Default: all keys.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: Option<String>,
    /// Show all keys that start with this text.
    #[arg(long, conflicts_with = "key")]
    pub prefix: Option<String>,
    /// Show only what has ended within a duration, such as 2h, or since a local time: 2030-12-24, 18:00 (today) or
    /// "2030-12-24 18:00".
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<Since>,
    /// Show only locks that were lost, or whose work has failed.
    #[arg(long)]
    pub failed: bool,
    /// Show only the recorded runs of jobs, and no skipped jobs, other locks or waits.
    #[arg(long)]
    pub runs: bool,
    /// Maximum number of lines, up to 1000. Default: 100.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "A nested `ticketlock lock` tells the server within which locks it waits. For other clients, the server guesses \
    that those with the same owner are one. It only names a guessed cycle once that has lasted for 5 s."
)]
pub struct WhyArgs {
    /// Key of the lock, as in `ticketlock lock KEY`.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Freezes cause no events. Neither does a request that is turned down at once, because it changes neither the \
    holders nor the queue. `ticketlock history` lists such a request if it is a job."
)]
pub struct WatchArgs {
    /// Print only events of keys that start with this text. Default: all keys.
    #[arg(default_value = "", add = ArgValueCompleter::new(complete_keys))]
    pub prefix: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The next client gets the lock immediately, unless the old holder used --lock-delay. The command of the old holder can continue for its --grace.\n\n\
    Exit status: 0 the lock was taken away, 75 it is not held with this token, 69 server unavailable.\n\
    On a terminal, the command asks for confirmation."
)]
pub struct ForceUnlockArgs {
    /// Key of the lock, as in `ticketlock lock KEY`.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Fencing token of the holder, as `show` prints it. If the lock is not held with this token, nothing is changed.
    #[arg(long)]
    pub token: u64,
    /// Reason, which the holder sees and the server writes to its audit log.
    #[arg(long)]
    pub reason: String,
    /// Do not ask for confirmation.
    #[arg(short, long, action = ArgAction::SetTrue)]
    pub yes: bool,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 asked, 75 nobody holds the lock, 69 server unavailable.\n\
    `ticketlock lock --revoke-signal` tells its command about this."
)]
pub struct RevokeArgs {
    /// Key of the lock, as in `ticketlock lock KEY`.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Time that the holders have to release the lock.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_positive)]
    pub within: Duration,
    /// Reason, which the holders see and the server writes to its audit log.
    #[arg(long)]
    pub reason: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
pub struct HealthArgs {
    /// Use the server whose socket for operators is in or below this folder, such as /data in a container. That needs
    /// no address or certificate. If no server is there, the endpoint applies.
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub socket_dir: Option<PathBuf>,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}
