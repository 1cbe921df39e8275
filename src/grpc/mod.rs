//! The gRPC API over HTTP/2. It validates and converts messages, and makes no decisions about locks.
//!
//! No other module uses the generated message types. [`requests`] validates all lengths, ranges and encodings of
//! requests, and converts them into the types of the core; [`responses`] converts the results back. Only
//! [`status`](crate::status) maps error reasons to gRPC codes. Only [`connection`] knows why a connection has ended.
//! Start reading at [`server`].

mod convert;
mod health;
mod locks;
pub mod middleware;
mod net;
mod operators;
pub mod reload;
pub mod server;
mod transport;

pub use crate::http_api;
pub use crate::status::ErrorReason;
pub use convert::{admin_requests, requests, responses};
pub use locks::{api as lock, server_info, session, session_responses, streams};
pub use net::{admin_socket, body_limits as unread, connection, tls};
pub use operators::{admin, audit};
pub use reload::Reloader;
pub use server::{ServeError, Server};
