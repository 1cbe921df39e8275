//! The subcommands that change state without running a command: those for locks, queues, freezes, pools and job
//! records, plus `end-pause`, `drain` and `forget-server`.

pub mod action;
pub mod by_number;
pub mod drain;
pub mod end_pause;
mod followers;
pub mod forget;
pub mod forget_server;
pub mod freeze;
mod freeze_report;
pub mod hold;
mod overtaken;
pub mod partitions;
pub mod pool;
pub mod queue;
mod queued_hold;
