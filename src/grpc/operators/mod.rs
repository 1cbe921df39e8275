//! The calls of `AdminService` and `OperatorService`, and their audit log.

pub mod admin;
pub mod audit;
pub(super) mod operator;
mod overview;
