//! Generated messages and gRPC client stubs for Ticketlock's `ticketlock.v1` API.
//!
//! This crate is for applications that call the gRPC API directly. Most should use `ticketlock-client` instead, which
//! renews leases and reconnects automatically. The `.proto` files in this package are the API reference. The `server`
//! feature adds the service traits.
//!
//! The [`codec`] is handwritten. It reports an undecodable message as a client error rather than a server error.

#![warn(missing_docs)]

pub mod codec;
#[doc(hidden)]
pub mod fields;
#[doc(hidden)]
pub mod session_codec;
#[doc(hidden)]
pub mod task_group;

/// Messages, client stubs and service traits, generated from the `.proto` files.
#[expect(
    unused_qualifications,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::doc_overindented_list_items,
    clippy::large_enum_variant,
    reason = "generated"
)]
pub mod v1 {
    include!("../generated/ticketlock.v1.rs");
}

/// The request header that marks a `GetServerInfo` call as a search for the active server, on behalf of lock calls. A
/// standby then treats it like a lock call: it delays the response during a takeover, and counts the client as
/// rejected.
pub const SEEKS_ACTIVE_HEADER: &str = "ticketlock-seeks-active";

/// The descriptors of all `.proto` files and their imports, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("../generated/descriptors.bin");
