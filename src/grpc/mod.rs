//! The gRPC API over HTTP/2. It validates and converts messages, and makes no decisions about locks.
//!
//! No other module uses the generated message types. [`requests`] validates all lengths, ranges and encodings of requests, and
//! converts them into the types of the core; [`responses`] converts the results back. Only [`status`](crate::status) maps error
//! reasons to gRPC codes. Only [`connection`] knows why a connection has ended. Start reading at [`server`].

pub mod admin;
pub mod admin_requests;
pub mod admin_socket;
pub mod audit;
mod calls;
pub mod connection;
mod deadline;
mod forwarded;
pub mod lock;
pub mod middleware;
mod operator;
mod overview;
mod quiet;
pub mod reload;
pub mod requests;
pub mod responses;
pub mod server;
pub mod server_info;
pub mod session;
mod session_protocol;
mod session_reader;
mod session_requests;
pub mod session_responses;
pub mod streams;
pub mod tls;
mod transport;
pub mod unread;

pub use crate::http_api;
pub use crate::status::ErrorReason;
pub use reload::Reloader;
pub use server::{ServeError, Server};
