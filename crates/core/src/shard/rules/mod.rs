//! The rules for the requests of clients, from a new ticket to its end, and across a restart. Each file adds methods to
//! `Shard`. The [parent module](super) lists the rules of each file.

mod disconnect;
mod end;
mod ended_requests;
mod extras;
mod further_permits;
pub(super) mod grant;
mod hold_end;
mod jobs;
mod lease;
mod lock;
mod lock_delay;
mod misses;
mod recover;
mod release;
mod runs;
mod stored_lease;
mod timers;
mod token_unlocks;
mod unsynced;
