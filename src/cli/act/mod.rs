//! The subcommands that change a lock without running a command, and `drain`.

pub mod by_number;
pub mod drain;
pub mod hold;
