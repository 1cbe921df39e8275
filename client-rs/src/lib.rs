//! Client of Ticketlock, a fair distributed lock service.
//!
//! A [`Client`] requests locks, and a [`Guard`] is a lock that is held. The server has a fair queue for each key. It
//! pushes queue positions and grants to the client, so nobody has to poll. The client renews the leases of its locks in
//! the background. Each grant has a fencing token.
//!
//! ```no_run
//! use std::time::Duration;
//! use ticketlock_client::{Client, Error, Outcome, Unlocked};
//!
//! # async fn work(_token: u64) {}
//! async fn nightly() -> Result<(), Error> {
//!     let client = Client::connect("http://127.0.0.1:8476").await?;
//!     let guard = client.lock("jobs/nightly").ttl(Duration::from_secs(15)).wait(Duration::from_secs(600)).await?;
//!     tokio::select! {
//!         biased;
//!         reason = guard.lost() => eprintln!("stop: {reason}"),
//!         () = work(guard.fencing_token()) => {}
//!     }
//!     match guard.unlock(Outcome::success()).await? {
//!         Unlocked::Unlocked => {}
//!         Unlocked::AlreadyLost(reason) => eprintln!("was lost: {reason}"),
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Guarantees:
//! - [`Guard::is_held`] returns true only while the server guarantees the lock. The client measures this with a clock
//!   that includes suspend.
//! - Dropping a guard unlocks in the background, and dropping a [`lock`](Client::lock) future leaves the queue.
//!   [`Client::flush`] waits until this is done.
//! - If an error leaves open whether a lock is held, its state is [`LockState::Unknown`], never `Unlocked`.
//!
//! Internals: one state machine (`session`) contains the locks of a client, and determines how long each guard counts
//! as held. It uses one stream to the server. For proxies that do not support long bidirectional streams
//! ([`ClientBuilder::plain_streams`]), each lock has its own state machine, stream and task. The client never cancels a
//! request by dropping its stream, because HTTP/2 stacks count that against the connection.

#![warn(missing_docs)]

mod admin_socket;
pub mod blocking;
mod calls;
mod channel;
mod client;
mod client_builder;
mod client_state;
mod clock;
mod connections;
mod connector;
mod control;
mod control_types;
mod convert;
mod convert_events;
mod environment;
mod error;
mod explanation;
mod first_release;
mod guard;
mod headers;
mod history;
mod job_record;
mod lock;
mod lock_options;
mod lock_status;
mod operator;
mod partitions;
#[doc(hidden)]
pub mod platform;
mod probe;
mod proxy;
mod refusal;
mod routes;
mod runtime;
mod session;
mod stream_limit;
mod tls;
mod token;
mod token_function;
mod types;
mod watch_events;

pub use calls::{Backup, Watch};
pub use client::Client;
pub use client_builder::ClientBuilder;
pub use control_types::{
    Availability, Freeze, FreezeScope, Frozen, FrozenKeys, LockDetails, NestedWait, Pool, PoolMember, PoolSize,
    Promoted, Promotion, Thawed, WaitDetails,
};
pub use error::{ConnectFailure, Error, Failure, FailureKind};
pub use explanation::{Explanation, WaitStep};
pub use first_release::*;
pub use guard::{Guard, GuardEvent, GuardEvents};
pub use history::{History, HistoryQuery};
pub use job_record::{Correction, Forget, Forgotten, JobRecord, JobState, JobSummary};
pub use lock::{LockBuilder, LockFuture, TryLockBuilder};
pub use operator::{ManualHold, PendingRevoke};
pub use refusal::{DeadlockStep, Obstacle, RefusedReason};
pub use tls::ClientTls;
pub use types::*;
pub use watch_events::*;
