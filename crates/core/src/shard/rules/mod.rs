//! Implements the locking rules for client requests, from ticket creation to unlock, including recovery. Each file adds
//! methods to `Shard`. The [parent module](super) states the rules and maps them to files.

mod ack_conditions;
mod additional_permits;
mod disconnect;
mod end;
mod ended_requests;
pub(super) mod grant;
mod hold_end;
mod jobs;
mod lease;
mod lock;
mod lock_delay;
mod misses;
mod protected_ids;
mod recover;
mod release_step;
mod revokes;
mod runs;
mod stored_lease;
mod timers;
mod token_unlocks;
mod turn_notices;
mod unsynced;
