//! Tests of the processes that `ticketlock lock` starts.
//!
//! They need `pgrep`, `python3` and user namespaces, and one of them makes the test process adopt orphans.

mod cleanup;
mod signals;
