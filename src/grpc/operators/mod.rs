//! The calls of `AdminService`, `OperatorService` and `ControlService`, and their audit log.

pub mod admin;
pub mod audit;
mod control;
pub(super) mod operator;
mod overview;
