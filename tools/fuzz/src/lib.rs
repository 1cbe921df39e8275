//! The fuzz targets: one function for each, which panics if the invariant of the target is violated.
//!
//! `tests/replay.rs` runs the same functions with the seeds in `src/seeds/`, with a stable compiler and without libFuzzer. The
//! fuzzer writes its findings to a separate folder. To keep one of them, add it as a seed:
//!
//! ```sh
//! cargo test --test replay         # in tools/fuzz/: replays the seeds
//! cargo run --example seed         # in tools/fuzz/: writes the seeds to corpus/, for the fuzzer
//! cargo +nightly fuzz run --features libfuzzer requests target/found tools/fuzz/corpus/requests
//! ```

mod configuration;
mod invitations;
mod requests;
pub mod seeds;

use ticketlock::internals::store::journal::{StoreIdentity, first_entry, fuzz_record, restored_entry};
use ticketlock::internals::system::random::IdSource;

/// The name and the content of a seed.
type Seed = (&'static str, Vec<u8>);

/// Invariant: no change makes a store panic, and one that can be decoded is the same after it was encoded and decoded again.
///
/// # Panics
/// Panics if the invariant is violated.
pub fn records(bytes: &[u8]) {
    fuzz_record(bytes);
    is_loadable(bytes);
}

/// Returns true if a store can load an entry with these changes.
pub fn is_loadable(changes: &[u8]) -> bool {
    let store = StoreIdentity {
        store_id: [1; 16],
        shards: ticketlock::internals::config::ServerConfig::default().shards,
        base: 0,
    };
    restored_entry(&first_entry(store, changes), &IdSource::seeded(1)).is_ok()
}

/// Invariant: every request that can be decoded is either refused with an error that names the invalid field, or converted to a
/// command that complies with all limits and that a shard can process.
///
/// # Panics
/// Panics if the invariant is violated.
pub fn requests(bytes: &[u8]) {
    requests::run(bytes);
}

/// Invariant: every text is either refused or parsed to a value that has the same meaning if it is formatted and parsed again.
///
/// # Panics
/// Panics if the invariant is violated.
pub fn configuration(bytes: &[u8]) {
    configuration::run(&String::from_utf8_lossy(bytes));
}

/// Invariant: every text is refused, or is an invitation to `https` addresses that survives printing and parsing.
///
/// # Panics
/// Panics if the invariant is violated.
pub fn invitations(bytes: &[u8]) {
    invitations::run(bytes);
}

/// Invariant: no forged token is admitted, claims match an entry only exactly, and no valid entry admits everybody.
///
/// # Panics
/// Panics if the invariant is violated.
pub fn jwts(bytes: &[u8]) {
    ticketlock::internals::access::fuzz_jwt(bytes);
}
