//! The subcommands that run, set up and check a server and its store.

pub mod backups;
pub mod new_token;
pub mod partitions;
pub mod serve;
mod store_warnings;
pub mod verify;
