//! Subcommands and options of `ticketlock`. Their doc comments are the text of `ticketlock --help`.

pub mod connection;
pub mod help;
pub mod job_id;
pub mod key_completion;
pub mod leading_options;
mod limits;
pub mod literal;
pub mod local_time;
mod lock;
pub mod mix_ups;
mod serve;
pub mod setup;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Parser, Subcommand, ValueEnum};
use ticketlock::internals::config::values::{
    StoreUrl, parse_duration, parse_positive, parse_store, parse_store_or_directory,
};

use clap_complete::engine::ArgValueCompleter;

use super::act::end_pause::EndPauseArgs;
use super::act::forget::ForgetArgs;
use super::act::forget_server::ForgetServerArgs;
use super::act::freeze::{FreezeArgs, FreezesArgs, ThawArgs};
use super::act::hold::{ExtendArgs, HoldArgs, ReleaseArgs};
use super::act::pool::PoolArgs;
use super::act::queue::{CancelArgs, PromoteArgs};
use super::output::Format;
use connection::{ConnectionArgs, ServerArgs};
use key_completion::complete_keys;
use literal::LiteralArg;
use local_time::{Since, parse_since};
pub use lock::{LockArgs, OnLost};
pub use serve::{HttpAddress, ListenAddress, ServeArgs, SyncMode, parse_overdue_after};

/// Distributed locks with FIFO queues: run a command under a lock, or run the lock server.
#[derive(Debug, Parser)]
#[command(name = "ticketlock", version, long_about = None)]
pub struct Args {
    /// TOML configuration file. Options and environment variables override it.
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
    /// Renew the lease of a lock acquired with `lock --detach`.
    Renew(RenewArgs),
    /// Release a lock acquired with `lock --detach`.
    Unlock(UnlockArgs),
    /// Wait until a lock is free, without acquiring it.
    Wait(WaitArgs),
    /// List the keys that have holders or waiters.
    Ls(LsArgs),
    /// Show the status of one key: its holders and its queue.
    ///
    /// If the key has a successful run with --sequence, `show` also warns that the latest deployment may be incomplete
    /// when one of its later jobs failed, was stopped or lost its lock. Jobs belong to one deployment if they have the
    /// same sequence, or no sequence and the same commit, as in a rollback. A job that never got the lock causes no
    /// warning, so look for it with `ticketlock history`.
    Show(ShowArgs),
    /// Explain what is blocking a key, including any deadlock.
    Why(WhyArgs),
    /// Show the results of past lock requests and jobs.
    ///
    /// The AFTER column shows the hold time, or the wait time if the request was never granted.
    History(HistoryArgs),
    /// Print the current locks, then stream changes to holders and waiters.
    Watch(WatchArgs),
    /// Revoke a lock from its holder immediately.
    ForceUnlock(ForceUnlockArgs),
    /// Ask holders to release a lock, and revoke it after a deadline.
    Revoke(RevokeArgs),
    /// Remove a waiting client from the queue.
    Cancel(CancelArgs),
    /// Move a waiter to the front of the queue and exempt it from freezes.
    Promote(PromoteArgs),
    /// Clear a job's recorded success so that it can run again.
    Forget(ForgetArgs),
    /// Resume grants that the server paused after possible data loss.
    EndPause(EndPauseArgs),
    /// Remove a retired server from the list in `health`.
    ForgetServer(ForgetServerArgs),
    /// Temporarily block new grants for a key or key prefix.
    ///
    /// Use `ticketlock thaw` to lift the freeze before it expires.
    Freeze(FreezeArgs),
    /// Lift a freeze.
    Thaw(ThawArgs),
    /// List active freezes.
    Freezes(FreezesArgs),
    /// Manage pools of named resources, such as test environments.
    Pool(PoolArgs),
    /// Hold a lock manually for a fixed time, without a running client.
    Hold(HoldArgs),
    /// Change the expiry of a manual hold.
    Extend(ExtendArgs),
    /// Release a manual hold.
    Release(ReleaseArgs),
    /// Shut down a server gracefully.
    ///
    /// Locks and queues are preserved, except with the memory store.
    Drain(DrainArgs),
    /// Generate a server's TLS certificates and configuration.
    Init(setup::InitArgs),
    /// Create an invitation: a secret with a client's endpoint and credentials.
    Invite(setup::InviteArgs),
    /// Configure this host or user as a client, from an invitation.
    Join(setup::JoinArgs),
    /// Create a bare access token, without the rules and configuration of `invite`.
    NewToken(super::setup::new_token::NewTokenArgs),
    /// Create an empty store for a new installation or partition.
    #[command(
        after_help = "Example:\n  sudo ticketlock create-store --config /etc/ticketlock.toml\n\n\
        A server does not create the store that its configuration file names. If you have lost a store, use `ticketlock \
        restore` instead: an empty one grants locks that are still held, and lets completed jobs run again."
    )]
    CreateStore(CreateStoreArgs),
    /// Back up a running server's store to a file.
    Backup(BackupArgs),
    /// Create a new store from a backup.
    Restore(RestoreArgs),
    /// Check a store's integrity, and show its holders and waiters.
    Inspect(InspectArgs),
    /// List a database's keyspace partitions, with their servers and prefixes.
    Partitions(super::server::partitions::PartitionsArgs),
    /// Move a key prefix to another keyspace partition.
    Move(super::server::partitions::MoveArgs),
    /// Measure the throughput and latency of a server.
    Bench(super::bench::BenchArgs),
    /// Check the guarantees of a running server under load.
    Verify(super::server::verify::VerifyArgs),
    /// Check whether the server is ready, and show each endpoint's role.
    #[command(
        after_help = "The first line describes the active server. With -o json, the `endpoints` list shows the role of \
        every other endpoint: STANDBY, ACTIVE, or UNREACHABLE after 2s without a response.\n\n\
        Exit status: 0 the active server is ready, 69 it is not, or two endpoints have different stores or are \
        both active for one partition. An unreachable standby does not affect the status."
    )]
    Health(HealthArgs),
    /// Print the version.
    Version {
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Print a shell completion script for subcommands, options and keys.
    #[command(after_help = key_completion::HELP)]
    Completions {
        /// Shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Generate man pages.
    #[command(after_help = "To read a page: man -l DIR/ticketlock-lock.1")]
    Man {
        /// Output directory. It is created if necessary.
        dir: PathBuf,
    },
}

impl Command {
    /// Returns the connection options of a subcommand that can be rerun against another partition. `lock` and `verify`
    /// follow redirects themselves.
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
            | Self::ForgetServer(ForgetServerArgs { connection, .. })
            | Self::Pool(PoolArgs { connection, .. })
            | Self::Cancel(CancelArgs { connection, .. }) => Some(&mut connection.server),
            Self::Hold(HoldArgs { manual, .. }) | Self::Release(ReleaseArgs { manual, .. }) => {
                Some(&mut manual.connection.server)
            }
            Self::Freeze(FreezeArgs { target, .. }) | Self::Thaw(ThawArgs { target, .. }) => {
                Some(&mut target.connection.server)
            }
            Self::Extend(extend) => Some(&mut extend.target.manual.connection.server),
            _ => None,
        }
    }
}

#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// Backup file to create, or - for standard output. An existing file is never overwritten.
    pub file: PathBuf,
    /// Connect through the admin socket in or below this directory, such as /data in a container, which needs no
    /// address or certificate. Falls back to the endpoint if no server is found there.
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub socket_dir: Option<PathBuf>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The command returns when the server has exited: immediately with the file store, and within 10 s with the \
                  memory store. The active server of a PostgreSQL or etcd store first waits up to 3 s for a standby to take \
                  over, and the command reports whether one did."
)]
pub struct DrainArgs {
    /// Check that a standby is ready, and fail unless another server takes over.
    ///
    /// Exits with 75, and stops nothing, if `ticketlock health` lists standbys but none is ready. If it lists none, the
    /// command warns and stops the server anyway. Exits with 69 if the server has stopped and no other has taken over.
    #[arg(long)]
    pub switchover: bool,
    /// Reason to record in the audit log.
    #[arg(long, default_value = "")]
    pub reason: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
pub struct CreateStoreArgs {
    /// Store URL, as in `serve --store`. It must not exist yet. Default: the store in the --config file.
    #[arg(long, env = "TICKETLOCK_STORE", hide_env_values = true, value_parser = parse_store)]
    pub store: Option<StoreUrl>,
    /// Number of shards, as in `serve --shards`. It cannot be changed later.
    #[arg(long, env = "TICKETLOCK_SHARDS", default_value = serve::DEFAULT_SHARDS, value_parser = serve::parse_shards)]
    pub shards: u32,
}

#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// Backup file created by `ticketlock backup`, or - for standard input.
    pub file: PathBuf,
    /// Destination: a store URL as in `serve --store`, or a directory. It must not already contain a store.
    ///
    /// When root restores into a directory, the store is owned by that directory's owner. A new directory inside a
    /// system user's directory, such as /var/lib/ticketlock/store, is owned by that user.
    #[arg(value_parser = parse_store_or_directory)]
    pub store: StoreUrl,
    /// Issue only fencing tokens above this value, such as the highest token that a resource has seen. It never lowers
    /// the starting token.
    #[arg(long, value_name = "TOKEN", value_parser = clap::value_parser!(u64).range(..=RESTORED_TOKEN_MAX))]
    pub tokens_above: Option<u64>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
}

/// The limit of `--tokens-above`. Fencing tokens must stay below 2^53, and this leaves room for many more grants.
const RESTORED_TOKEN_MAX: u64 = 8_000_000_000_000_000;

#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    /// Store URL as in `serve --store`, or a directory. The directory must not be in use by a server.
    #[arg(value_parser = parse_store_or_directory)]
    pub store: StoreUrl,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status: 0 renewed, 76 not held with this token, 69 server unavailable.")]
pub struct RenewArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Fencing token printed by `lock --detach`.
    #[arg(long)]
    pub token: u64,
    /// New lease duration, measured from now. It never shortens the current lease. Default: the previous duration.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "A job (--once, --every or --sequence) needs --succeeded or --failed. Without them, its lock is \
    released, a failure is recorded, and this command fails.\n\n\
    For other locks, no outcome is recorded without these options, so a monitored job needs --succeeded. If the lock \
    is not detached, its holder loses it.\n\n\
    Exit status: 0 released, 64 released a job without an outcome, 76 not held with this token, 69 server unavailable."
)]
pub struct UnlockArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Fencing token printed by `lock --detach`.
    #[arg(long)]
    pub token: u64,
    /// Record a failure, so that a job can run again. NOTE optionally describes the failure.
    #[arg(long, value_name = "NOTE", num_args = 0..=1, default_missing_value = "")]
    pub failed: Option<String>,
    /// Record a success, so that other hosts skip the job and a monitored job is not overdue.
    #[arg(long, conflicts_with = "failed")]
    pub succeeded: bool,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
pub struct LsArgs {
    /// Filter by key prefix. Default: all keys.
    #[arg(default_value = "", add = ArgValueCompleter::new(complete_keys))]
    pub prefix: String,
    #[command(flatten)]
    pub literal: LiteralArg,
    /// List only keys that this owner holds.
    #[arg(long)]
    pub owner: Option<String>,
    /// Sort order.
    #[arg(long, default_value = "key")]
    pub sort: Sort,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Sort {
    /// Alphabetically by key.
    Key,
    /// Longest held first.
    Held,
    /// Most waiters first.
    Waiting,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 the lock is free, 75 the wait timed out, 69 server unavailable.\n\n\
    Another client can acquire the lock at the same moment. To acquire the lock yourself, use `ticketlock lock`."
)]
pub struct WaitArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    #[command(flatten)]
    pub literal: LiteralArg,
    /// Maximum time to wait. Default: no limit.
    #[arg(short, long, value_name = "DURATION", value_parser = parse_duration)]
    pub wait: Option<Duration>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, clap::Args)]
pub struct ShowArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

fn parse_history_limit(text: &str) -> Result<u32, &'static str> {
    match text.parse::<u32>() {
        Ok(number) if number > 0 => Ok(number),
        _ => Err("expected a number of entries; by default, the server allows 1 to 1000"),
    }
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The server retains the latest runs of each job, 20 by default. For locks and waits that are not \
    jobs, it retains the latest 128 entries per shard, and the oldest entries may be missing after a restart.\n\n\
    A run that reached --max-hold is shown as expired, with the FAILURE outcome in JSON. A run stopped by `ticketlock \
    revoke` is shown as revoked. If the revoked run released its lock before the deadline, --failed and the metrics \
    use the outcome that the run reported."
)]
pub struct HistoryArgs {
    /// Lock key. Default: all keys.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: Option<String>,
    /// Filter by key prefix.
    #[arg(long, conflicts_with = "key")]
    pub prefix: Option<String>,
    #[command(flatten)]
    pub literal: LiteralArg,
    /// Show only requests that finished within a duration, such as 2h, or since a local time: 2030-12-24, 18:00 (today)
    /// or "2030-12-24 18:00".
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<Since>,
    /// Show only lost locks and reported failures.
    #[arg(long)]
    pub failed: bool,
    /// Show only job runs, excluding skipped jobs, other locks and waits.
    #[arg(long)]
    pub runs: bool,
    /// Maximum number of entries, up to 1000. Default: 100.
    #[arg(long, value_name = "NUMBER", value_parser = parse_history_limit)]
    pub limit: Option<u32>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "A nested `ticketlock lock` tells the server which locks it already holds. If a client does not \
    report its locks, the server assumes that requests with the same owner come from the same client. A deadlock \
    inferred this way is reported only after it has lasted 5 s."
)]
pub struct WhyArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Freezes and immediately rejected requests produce no events, because they change neither the holders \
    nor the queue. Use `ticketlock history` to see rejected jobs."
)]
pub struct WatchArgs {
    /// Filter by key prefix. Default: all keys.
    #[arg(default_value = "", add = ArgValueCompleter::new(complete_keys))]
    pub prefix: String,
    #[command(flatten)]
    pub literal: LiteralArg,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The next client gets the lock immediately, unless the old holder used --lock-delay or \
    --min-hold. Running the command again with the same token ends that delay. The old holder's command can keep \
    running for its --grace period.\n\n\
    Exit status: 0 the lock was revoked, 75 it is not held with this token, 69 server unavailable.\n\
    On a terminal, the command asks for confirmation."
)]
pub struct ForceUnlockArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Holder's fencing token, as printed by `show`. A later holder of the key is never affected.
    #[arg(long)]
    pub token: u64,
    /// Reason, shown to the holder and recorded in the audit log.
    #[arg(long)]
    pub reason: String,
    /// Do not ask for confirmation.
    #[arg(short, long, action = ArgAction::SetTrue)]
    pub yes: bool,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 release requested, 75 the lock is not held, 64 a promoted holder needs --token, 69 server \
    unavailable.\n\
    `ticketlock lock` terminates its command shortly before the deadline. With --revoke-signal, it also forwards the \
    request immediately."
)]
pub struct RevokeArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    pub key: String,
    /// Ask only the holder with this fencing token, as printed by `show`. Default: all holders of the key, unless an
    /// operator has promoted one.
    #[arg(long)]
    pub token: Option<u64>,
    /// How long the holders have to release the lock. An earlier deadline from a previous request stays in effect.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_positive)]
    pub within: Duration,
    /// Reason, shown to the holders and recorded in the audit log.
    #[arg(long)]
    pub reason: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
pub struct HealthArgs {
    /// Connect through the admin socket in or below this directory, such as /data in a container, which needs no
    /// address or certificate. Falls back to the endpoint if no server is found there.
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub socket_dir: Option<PathBuf>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}
