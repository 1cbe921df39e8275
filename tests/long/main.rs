//! The long tests: load, series of faults, and further builds.
//!
//! Most of them measure times, so `make test-long` runs one module after the other. Select a module in the same way, for example
//! with `cargo test --test long recovery::`.

mod failovers;
mod jobs;
mod outside;
mod overload;
mod partitions;
mod recovery;
mod session_load;
mod several_keys;
mod ten_thousand;
mod verify;
