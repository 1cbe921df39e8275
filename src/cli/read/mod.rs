//! The subcommands that only read.

pub mod history;
pub mod state;
pub mod wait;
pub mod watch;
pub mod why;
