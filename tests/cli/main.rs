//! Tests of the command line, with the real program.
//!
//! `cli_bench` and `cli_verify` cause load, and `cli_supervisor` changes its own process, so these tests run alone.

mod configuration;
mod counter;
mod interruptions;
mod lock;
mod logs;
mod options;
mod restart;
mod revoke;
mod store;

#[expect(dead_code, reason = "other test programs use more of it")]
#[path = "../cli_server/mod.rs"]
mod cli_server;
#[path = "../support/proxy.rs"]
mod proxy;
