//! The `ticketlock.v1` API: messages, client stubs, and (feature `server`) service traits. They are generated from the `.proto`
//! files in this package, which are the reference of the API.
//!
//! The [`codec`] is written by hand. It reports a message that cannot be decoded as an error of the client, not of the server.

#![warn(missing_docs)]

pub mod codec;
#[doc(hidden)]
pub mod fields;
mod released_traits;
#[doc(hidden)]
pub mod session_codec;
#[doc(hidden)]
pub mod task_group;

/// Messages, client stubs and service traits, generated from the `.proto` files.
#[expect(
    unused_qualifications,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::large_enum_variant,
    reason = "generated"
)]
pub mod v1 {
    include!("../generated/ticketlock.v1.rs");
}

/// The descriptors of all `.proto` files and their imports, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("../generated/descriptors.bin");
