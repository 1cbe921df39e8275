//! Client of Ticketlock, a fair distributed lock service.
//!
//! The server has a fair queue for each key, and pushes each grant to the [`Client`], so nobody has to poll. Pass your
//! work to one of three calls. They wait for the lock, renew it in the background, and release it when the work has
//! ended.
//!
//! | your work | call |
//! |---|---|
//! | needs one key, as in a request handler or a job | [`client.lock(key).run(work)`](LockBuilder::run) |
//! | needs several keys | [`client.run_many(keys, options, work)`](Client::run_many) |
//! | runs in one replica at a time, for as long as that lives | [`client.lock(key).lead(work)`](LockBuilder::lead) |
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
//!     run.await.split_errors()??; // The first `?` is for the lock, and the second for the work.
//!     Ok(())
//! }
//! ```
//!
//! [`timeout`](LockBuilder::timeout) limits the whole call, and [`Stop`] tells the work when to end early. A [`RunError`]
//! says whether the work never began, was interrupted, or has finished. [`SplitErrors`] keeps the work's own error
//! whole, also for anyhow and thiserror. Without an async runtime, use [`blocking::Client::run`].
//!
//! [`Client::follow`] tells the other replicas who leads, [`permits`](LockBuilder::permits) makes a key a semaphore, and
//! [`Stop::manual`] lets a unit test run your work.
//!
//! If a lock has to outlive one block, await [`client.lock(key)`](Client::lock) instead. That returns a [`Guard`], and
//! your code has to watch it for a loss.
//!
//! Guarantees:
//! - The three calls keep their locks until the work has ended, even if their caller is dropped.
//! - [`Guard::is_held`] returns true only while the server guarantees the lock. The client measures this with a clock
//!   that includes suspend.
//! - The client renews on its own thread, so locks are kept while the application blocks its runtime.
//! - Dropping a guard unlocks in the background, and dropping a [`lock`](Client::lock) future leaves the queue.
//!   [`Client::flush`] waits until this is done.
//! - If an error leaves open whether a lock is held, its state is [`LockState::Unknown`], never `Unlocked`.
//!
//! Internals: one state machine (`session`) contains the locks of a client, and determines how long each guard counts
//! as held. It uses one stream to the server. For proxies that do not support long bidirectional streams
//! ([`ClientBuilder::plain_streams`]), each lock has its own state machine, stream and task. The client never cancels a
//! request by dropping its stream, because HTTP/2 stacks count that against the connection.

#![warn(missing_docs)]

pub mod blocking;
mod calls;
mod client;
mod clock;
mod convert;
mod error;
mod first_release;
mod lock;
mod net;
#[doc(hidden)]
pub mod platform;
mod released;
mod session;
mod types;
mod work;

pub use calls::Backup;
pub use calls::follower::{Follower, KnownHolders};
pub use calls::history::{History, HistoryGaps, HistoryQuery};
pub use calls::operator::{ExtendedHold, ForeignHold, ManualHold, PendingRevoke, ReleasedHold};
pub use calls::watch::Watch;
pub use client::Client;
pub use client::builder::ClientBuilder;
pub use error::{ConnectFailure, Error, Failure, FailureKind};
pub use first_release::*;
pub use lock::guard::{Guard, GuardEvent, GuardEvents};
pub use lock::{LockBuilder, LockFuture, TryLockBuilder};
pub use net::tls::ClientTls;
pub use types::control::{
    Availability, Freeze, FreezeScope, Frozen, FrozenKeys, KeyQueue, LockDetails, NestedWait, Pool, PoolMember,
    PoolSize, Promoted, Promotion, Thawed, WaitDetails,
};
pub use types::explanation::{Explanation, WaitStep};
pub use types::job_record::{Correction, Forget, Forgotten, JobRecord, JobState, JobSummary, MonitoredJob};
pub use types::refusal::{DeadlockStep, Obstacle, RefusedReason};
pub use types::watch_events::*;
pub use types::*;
pub use work::error::{Interruption, RunError, SplitErrors};
pub use work::run::Run;
pub use work::stop::Stop;
