//! Tests of the processes that `ticketlock lock` starts.
//!
//! They need `pgrep`, `python3` and user namespaces, and one of them makes the test process adopt orphans.

mod cleanup;

#[expect(dead_code, reason = "other test programs use more of it")]
#[path = "../cli_server/mod.rs"]
mod cli_server;
