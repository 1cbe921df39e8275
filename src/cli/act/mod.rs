//! The subcommands that change a lock without running a command, those for freezes and pools, and `drain`.

mod action;
pub mod by_number;
pub mod drain;
pub mod freeze;
pub mod hold;
pub mod pool;
