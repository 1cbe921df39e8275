//! The `LockService` RPCs. Start reading at [`api`]; [`session`] multiplexes the same calls over one stream.

pub mod api;
pub(super) mod calls;
pub(super) mod scope;
pub mod server_info;
pub mod session;
mod session_protocol;
mod session_reader;
pub mod session_responses;
mod standby_gate;
pub mod streams;
mod turn_notices;
