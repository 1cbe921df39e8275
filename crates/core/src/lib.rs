//! Ticketlock's locking rules as a deterministic state machine.
//!
//! This crate is an internal dependency of the Ticketlock server. Applications should use `ticketlock-client`.
//!
//! It decides who gets which lock, when, and for how long. It does no I/O, reads no clock, spawns no tasks and uses no
//! randomness: the caller passes in the current time, and the hash seed is part of the [`Config`]. The same calls
//! always produce the same results, which makes the rules easy to test and simulate.
//!
//! # Main types
//!
//! - A [`Shard`] contains the queues and holders of all keys that hash to it ([`sharding`]). Shards are independent.
//! - A [`Command`] is a request from a client, a stream or an operator, and a [`Reply`] answers it ([`command`]).
//! - A [`Step`] is the output of a command: the changes to persist ([`record`]) and the events to send ([`output`]).
//! - A [`Job`](job::Job) is a lock request whose result is recorded as a run ([`job`]).
//! - Operators [`control`] grants with freezes (which block grants), pools (semaphores with named permits) and
//!   promotions (which move a request to the front of its queue).
//! - An [`Assignment`](partition::Assignment) partitions the keyspace among several active servers ([`partition`]).
//!
//! # Driving a shard
//!
//! 1. Create the shard with [`Shard::recover`] from the store's [`Records`](record::Records), which are empty for a new
//!    store.
//! 2. Keep one [`Step`] to collect the shard's output. Pass it to [`Shard::apply`] for each command, or to an operator
//!    method such as [`Shard::set_freezes`]. As soon as [`Shard::next_deadline`] is reached, apply
//!    [`Command::FireTimers`]. Each of these calls appends one step.
//! 3. Call [`Step::take_changes`], and commit the changes atomically. A commit may batch several steps, but must
//!    never split one. You can apply more commands while a commit is in flight.
//! 4. Call [`Shard::release_step`] once per committed step. It emits the oldest step's events and starts the
//!    leases of its grants.
//! 5. Send the reply from (2) to the client.
//!
//! A step's changes must not become visible before (4), either in a reply or through a read such as [`Shard::get`]. If
//! a commit fails or its outcome is unknown, drop the shard and start again at (1). Then use [`Command::Reattach`] to
//! reattach the streams that are still open to their requests.
//!
//! The [`shard`] module gives the reading order and leads to the rules. [`types`] defines the terminology.

#![no_std]

extern crate alloc;

pub mod cause;
pub mod command;
pub mod config;
pub mod control;
pub mod deadlock;
pub mod job;
pub mod options;
pub mod output;
pub mod partition;
pub mod record;
pub mod recovery;
pub mod session;
pub mod shard;
pub mod sharding;
pub mod types;

pub use command::Command;
pub use command::Reply;
pub use config::Config;
pub use output::Step;
pub use recovery::Recovery;
pub use shard::Shard;
