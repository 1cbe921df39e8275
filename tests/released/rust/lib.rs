//! The code that the test programs of this package share. It is also built with the crates of the baseline release.

pub mod files;
pub mod setup;
