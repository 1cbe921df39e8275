//! The calls of `LockService`. Start reading at [`api`]; [`session`] offers the same calls on one stream.

pub mod api;
pub(super) mod calls;
mod released;
pub(super) mod scope;
pub mod server_info;
pub mod session;
mod session_protocol;
mod session_reader;
pub mod session_responses;
pub mod streams;
