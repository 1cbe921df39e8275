//! Runs the whole of Ticketlock in one thread: the real server and the real client, on a simulated
//! network, clock and journal, with random faults. The same seed gives the same run, byte for byte.
//!
//! A run has three phases:
//! 1. Clients perform the same operations as in `ticketlock verify`, while [`faults`] occur.
//! 2. All faults are repaired, and all requests must finish.
//! 3. No lock may be left on the server.
//!
//! `ticketlock-history` checks what the clients observed. [`lock_objects`] checks that at most one client considers a lock
//! as held, and [`stubs`] does the same for programs on generated stubs. A panic in any task makes the run fail.
//!
//! Every fourth seed runs [`partitions`] instead: moves, manual holds, and backups that are restored. Every eighth runs
//! `standbys`, whose journal is rolled back, forked, trimmed and restored. In all runs, the records of each takeover are
//! compared with a cold load.
//!
//! Only [`net`], [`clock`] and [`journal`] are simulated. Everything else is production code.

pub mod clock;
pub mod faults;
pub mod journal;
mod later_release;
pub mod lock_objects;
pub mod net;
pub mod partitions;
mod report;
mod run;
mod standbys;
pub mod stubs;
pub mod tally;

pub use report::Report;
pub use run::run;
