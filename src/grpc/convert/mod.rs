//! Converts between the generated messages and the types of the core. All requests are validated here.

pub mod admin_requests;
pub(in crate::grpc) mod control_requests;
pub mod requests;
pub mod responses;
