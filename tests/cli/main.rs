//! Tests of the command line, with the real program.
//!
//! `tests/load`, `tests/long` and `tests/supervisor` have the tests of `bench`, of `verify`, and of the processes of `lock`.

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
