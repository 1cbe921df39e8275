//! The locking rules of Ticketlock as a deterministic state machine.
//!
//! This crate decides who gets which lock, when, and for how long. It does no I/O, reads no clock, starts no tasks and uses no
//! randomness: the caller passes the current time, and the seed of the hash maps is part of the [`Config`]. The same calls
//! therefore always have the same results, which makes the rules easy to test and to simulate.
//!
//! # Parts
//!
//! - A [`Shard`] contains the queues and holders of all keys that hash to it ([`sharding`]). Shards are independent of each
//!   other.
//! - A [`Command`] is a request from a client, a stream or an operator ([`command`]). It can have further [`options`].
//! - A [`Step`] is the result of a command or of expired timers: the [`Reply`], the changes to persist ([`record`]), and the
//!   events to send ([`output`]).
//! - A [`Job`](job::Job) is a request whose hold is remembered as a run ([`job`]).
//! - Freezes, pools and promotions let operators [`control`] the grants.
//! - An [`Assignment`](partition::Assignment) divides the keys among several active servers ([`partition`]).
//!
//! # How to use a shard
//!
//! 1. Create it with [`Shard::recover`] from the records in the store. A new store has no records.
//! 2. Call [`Shard::apply`] for each command, and [`Shard::expire_due`] as soon as [`Shard::next_deadline`] is reached. Both
//!    return a [`Step`].
//! 3. Commit all [`Step::changes`] of the step atomically. Further commands may be applied during the commit.
//! 4. Pass the step to [`Shard::release`], in the order in which the steps were created. It sends the events and starts the
//!    leases of new grants.
//! 5. Send the [`Step::reply`] to the client.
//!
//! Nothing that a step has changed may become visible before step 4, neither in a reply nor in the result of a read such as
//! [`Shard::get`]. If a commit fails or its outcome is unknown, drop the shard and continue with step 1. The clients whose
//! streams are still open then follow their tickets again by [`Command::Reattach`].
//!
//! The module [`shard`] lists the rules and the files that implement them. The terms are defined in [`types`].

#![no_std]

extern crate alloc;

pub mod command;
pub mod config;
pub mod control;
pub mod deadlock;
pub mod job;
pub mod options;
pub mod output;
pub mod partition;
pub mod record;
pub mod shard;
pub mod sharding;
pub mod types;

pub use command::Command;
pub use command::Reply;
pub use config::Config;
pub use output::Step;
pub use shard::Shard;
