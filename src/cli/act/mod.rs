//! The subcommands that change a lock without running a command, those for queues, freezes, pools and the record of
//! jobs, `end-pause` and `drain`.

pub mod action;
pub mod by_number;
pub mod drain;
pub mod end_pause;
mod followers;
pub mod forget;
pub mod freeze;
mod freeze_report;
pub mod hold;
pub mod pool;
pub mod queue;
