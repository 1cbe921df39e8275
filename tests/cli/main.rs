//! Tests of the command line, with the real program.
//!
//! `tests/load`, `tests/long` and `tests/supervisor` have the tests of `bench`, of `verify`, and of the processes of `lock`.

mod configuration;
mod counter;
mod exit_status;
mod interruptions;
mod jobs;
mod lock;
mod logs;
mod options;
mod pools;
mod proxies;
mod restart;
mod revoke;
mod store;
mod texts;
