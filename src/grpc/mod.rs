//! The gRPC layer. It validates and converts messages, and contains no locking logic.
//!
//! The generated message types never reach the service or the core. [`requests`] validates lengths, ranges and
//! encodings and converts requests to core types; [`responses`] converts the results back. Only
//! [`status`](crate::status) maps error reasons to gRPC codes, and only [`connection`] knows why a connection closed.
//! Start reading at [`server`].

mod convert;
mod health;
mod locks;
pub mod middleware;
mod net;
mod operators;
pub mod reload;
mod serve_error;
pub mod server;
mod transport;

pub use convert::{admin_requests, requests};
pub use locks::server_info;
pub use net::{admin_socket, connection, tls};
pub use operators::audit;
pub use reload::Reloader;
pub use serve_error::ServeError;
pub use server::Server;
