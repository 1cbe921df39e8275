//! The calls of `AdminService`, `OperatorService`, `ControlService` and `ConsoleService`, and their audit log.

pub mod admin;
pub mod audit;
mod console;
mod control;
mod invitations;
pub(super) mod operator;
mod overview;
