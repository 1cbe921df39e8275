//! The code that the tests of several packages share. It starts real servers, and panics if something does not work.
//!
//! - [`server`] runs a server in the process of the test. [`calls`] and [`test_session`] call it with the generated code, and
//!   [`examples`] runs example programs against it.
//! - [`programs`] has the commands that ignore the user's settings, and [`certificates`] creates the files for TLS.
//! - [`ports`] reserves a port for a server that starts later.
//! - [`blocked_runtime`] is the runtime of an application that blocks its workers.
//! - [`wait`] waits for a condition that has no event.
//! - [`cli_server`] runs the program `ticketlock`, and [`lock_job`] sends signals to the processes of `ticketlock lock`.
//! - [`proxy`], [`faulty_store`], [`small_disk`], [`blocked_log`] and [`hung_file`] cause faults.
//! - [`store_contract`] has the tests that each store must pass.
//! - [`databases`] runs the servers that `scripts/prepare.sh` installs, and [`agent_programs`] the clients that it builds.
//!   [`agent`] and [`work_agent`] control these clients.
//!
//! Tests that use [`databases`] or [`small_disk`] need more than Rust, so their targets have `test = false`.

pub mod agent;
pub mod agent_programs;
pub mod blocked_log;
pub mod blocked_runtime;
pub mod built;
#[cfg(feature = "server")]
pub mod calls;
#[cfg(feature = "server")]
pub mod certificates;
pub mod cli_server;
pub mod databases;
#[cfg(feature = "server")]
pub mod driver_contract;
#[cfg(feature = "server")]
pub mod examples;
#[cfg(feature = "server")]
pub mod faulty_store;
pub mod hung_file;
pub mod lock_job;
mod open_files;
pub mod ports;
pub mod process_tree;
pub mod programs;
pub mod proxy;
#[cfg(feature = "server")]
pub mod server;
pub mod slow_link;
pub mod small_disk;
#[cfg(feature = "server")]
pub mod store_contract;
#[cfg(feature = "recipes")]
pub mod store_fixture;
#[cfg(feature = "server")]
pub mod test_session;
pub mod wait;
pub mod work_agent;

use std::time::Duration;

/// A timeout that is long enough for all events in the tests, even on a slow machine.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// Returns the number in an environment variable, or `default` if there is none.
pub fn number_from(name: &str, default: usize) -> usize {
    std::env::var(name)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}

/// Checks each case in a thread of its own, for cases that mostly wait. Panics if one of them does.
pub fn side_by_side<T: Send>(cases: impl IntoIterator<Item = T>, check: impl Fn(T) + Sync) {
    let check = &check;
    std::thread::scope(|scope| {
        for case in cases {
            scope.spawn(move || check(case));
        }
    });
}
