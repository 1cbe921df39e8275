//! Rust client for Ticketlock, a distributed lock service with FIFO queues, leases and fencing tokens.
//!
//! This crate is for applications. Create a [`Client`] and pass a callback to one of the three methods below. Each
//! waits for the lock, renews its lease in the background, and releases it when the callback exits. The server pushes
//! grants to the client, so there is no polling.
//!
//! | Use case | Method |
//! |---|---|
//! | One key, as in a request handler or a job | [`client.lock(key).run(work)`](LockBuilder::run) |
//! | Multi-key locking | [`client.run_many(keys, options, work)`](Client::run_many) |
//! | Leader election | [`client.lock(key).lead(work)`](LockBuilder::lead) |
//!
//! ```no_run
//! use std::time::Duration;
//! use ticketlock_client::{Client, SplitErrors as _};
//!
//! # async fn write_page(_page: u32, _token: u64) -> std::io::Result<()> { Ok(()) }
//! async fn report() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::builder().use_environment().connect().await?;
//!     let run = client.lock("jobs/daily").timeout(Duration::from_secs(600)).run(async |lock, stop| {
//!         for page in 0..100 {
//!             if stop.is_requested() {
//!                 return Err(std::io::Error::other("the report is incomplete"));
//!             }
//!             write_page(page, lock.fencing_token()).await?;
//!         }
//!         Ok(())
//!     });
//!     run.await.split_errors()??; // The first `?` is for the lock, and the second for the callback.
//!     Ok(())
//! }
//! ```
//!
//! [`timeout`](LockBuilder::timeout) sets a deadline for the whole call, and [`Stop`] is the callback's cancellation
//! signal. A [`RunError`] reports whether the callback never started, was interrupted or completed. [`SplitErrors`]
//! preserves the type and source chain of the callback's own error, and works with anyhow and thiserror.
//!
//! # Other tasks
//!
//! - To manage a lock manually, await [`client.lock(key)`](Client::lock). This returns a [`Guard`], which you must
//!   monitor for lock loss.
//! - To use a key as a semaphore, set [`permits`](LockBuilder::permits).
//! - To discover the current leader, use [`Client::follow`].
//! - To record metrics, or pass a trace ID to waiters, set an [`observer`](ClientBuilder::observer).
//! - To unit test a callback, use [`Stop::manual`].
//! - To lock without an async runtime, use [`blocking::Client::run`].
//! - To reject a request that would deadlock, set [`detect_deadlock`](LockBuilder::detect_deadlock).
//! - To administer the server, use the methods of [`Client`], which cover the operations of the CLI. For example,
//!   [`get`](Client::get) returns a key's job record, and [`forget`](Client::forget) corrects it.
//!
//! # Guarantees
//!
//! - `run`, `run_many` and `lead` do not release their locks until the callback exits, even if you drop their future.
//!   The exception is a [runtime shutdown](Run#runtime-shutdown).
//! - [`Guard::is_held`] returns true only while the server guarantees the lock. The client measures leases with a clock
//!   that keeps counting during system suspend.
//! - By default, the client renews leases on its own thread, so blocking your runtime does not lose locks. All clients
//!   in a process share at most 16 such threads. To use your own runtime instead, see [`ClientBuilder::runtime`].
//! - Dropping a guard releases the lock in the background, and dropping a [`lock`](Client::lock) future cancels the
//!   request. [`Client::flush`] waits for both.
//! - If an error leaves it unclear whether a lock is held, its state is [`LockState::Unknown`], never `Unlocked`.
//!
//! # Logging
//!
//! The client emits the following [`tracing`] events under targets prefixed with `ticketlock_client`. They never
//! include access tokens, headers or passwords. If your application has no `tracing` subscriber, they go to the `log`
//! crate. `env_logger` shows only errors by default, so set `RUST_LOG=warn`.
//!
//! | Level | Message | Fields |
//! |---|---|---|
//! | warning | `lock lost` | `key`, `fencing_token`, `reason`, `stalled_for` |
//! | warning | `cancelling the callback because its lock is about to end` | `key`, `reason` |
//! | warning | `callback still running 5s after losing lock KEY; …` | `key` |
//! | warning | `this task is waiting for lock KEY, which it already holds; …` | `key` |
//! | warning | `releasing the lock while a nested callback is still running` | `key` |
//! | warning | `runtime shut down while a callback was running; …` | `key` |
//! | warning | `leader revoked` | `key`, `by`, `reason` |
//! | warning | `leader election for KEY: requeuing after an error` | `key`, `error` |
//! | warning | `failed to follow the leader; retrying` | `key`, `error` |
//! | warning | `connection lost` | `endpoint`, `owner`, `error` |
//! | warning | `failed to start a thread to reload the …` | `error` |
//! | warning | `the observer panicked; …` | `key` |
//! | warning | `dropped log records because the log was blocked …` | `count` |
//! | info | `reconnected` | `endpoint`, `owner` |
//! | info | `multi-key lock timed out` | `key` (the contended key) |
//!
//! If no subscriber is installed, the warning that the application is not using the machine's configured server goes to
//! stderr.
//!
//! The client's background tasks emit their events on one thread per process, and wait for them for at most 50 ms per
//! second. A healthy log therefore has `lock lost` before your code learns of the loss, and a blocked log does not
//! withhold that signal. The debug events of `h2` and `hyper` bypass that thread, so they can still block the client.
//!
//! # Spans
//!
//! Each key of a lock call has two spans at the info level, both below the caller's span.
//!
//! | Span | Lasts | Fields |
//! |---|---|---|
//! | `lock_wait` | until the grant or refusal | `key`, `result` of a refusal, `blocker` (the holder's owner name) |
//! | `lock_hold` | from the grant until the unlock | `key`, `fencing_token`, `result` |
//!
//! `result` is that of the [`Observation`]. Your own code, including a callback, stays in the caller's span.
//!
//! # Internals
//!
//! One state machine (`session`) multiplexes a client's locks over a single stream and determines how long each guard
//! is valid. With [`ClientBuilder::plain_streams`], for proxies that do not support long-lived bidirectional streams,
//! each lock has its own state machine, stream and task. The client never cancels a request by dropping its stream,
//! because HTTP/2 implementations count stream resets against the connection.

#![warn(missing_docs)]

pub mod blocking;
mod calls;
mod client;
mod clock;
mod convert;
mod error;
mod lock;
mod log;
mod net;
mod observer;
#[doc(hidden)]
pub mod platform;
mod session;
mod types;
mod work;

pub use calls::follower::{Follower, KnownHolders};
pub use calls::history::{History, HistoryGaps, HistoryQuery};
pub use calls::operator::{ExtendedHold, ForeignHold, ManualHold, PendingRevoke, ReleasedHold};
pub use calls::watch::Watch;
pub use calls::{Backup, UnlockReport};
pub use client::Client;
pub use client::builder::ClientBuilder;
pub use error::{ConnectFailure, Error, Failure, FailureKind};
pub use lock::guard::{Guard, GuardEvent, GuardEvents};
pub use lock::{LockBuilder, LockFuture, TryLockBuilder};
pub use net::tls::ClientTls;
pub use observer::{Observation, ObservationKind};
pub use types::control::{Frozen, FrozenKeys, NestedWait, Pool, PoolMember, PoolSize, Promoted, Thawed};
pub use types::explanation::{Explanation, WaitStep};
pub use types::freeze::{Freeze, FreezeScope, Promotion};
pub use types::job_record::{Correction, Forget, Forgotten, JobRecord, JobState, JobSummary, MonitoredJob};
pub use types::key_state::{Availability, Holder, LockInfo, Queued, WaitReason, Waiter};
pub use types::refusal::{DeadlockStep, Obstacle, RefusedReason};
pub use types::servers::{ServerState, ServerStatus};
pub use types::watch_events::*;
pub use types::*;
pub use work::error::{Interruption, RunError, SplitErrors};
pub use work::run::Run;
pub use work::stop::Stop;
