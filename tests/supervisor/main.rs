//! Tests of the processes that `ticketlock lock` starts.
//!
//! They need root, `pgrep`, `python3` and user namespaces, and one of them makes the test process adopt orphans.

mod blocked_stderr;
mod cleanup;
mod failures;
mod known_ends;
mod other_users;
mod signals;
mod stalls;
