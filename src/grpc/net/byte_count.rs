//! Counts the bytes that the server buffers for a connection and for its client address.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Bound: the bytes that a connection may still buffer while its client address is over the limit.
const CONNECTION_SHARE: usize = 64 * 1024;

/// Bound: the bytes that a stream may still buffer while its address and connection are both over their limits. This
/// protects a well-behaved client from others behind the same proxy.
const STREAM_SHARE: usize = 1024;

/// Counts bytes that the server keeps for clients: for a connection, and for all connections with the same client
/// address.
#[derive(Default)]
pub struct ByteCount {
    connection: AtomicUsize,
    address: Arc<AtomicUsize>,
    /// True once the server has aborted a response on this connection.
    has_ended_response: AtomicBool,
}

impl ByteCount {
    /// Creates the counter of a connection.
    #[must_use]
    pub fn new(address: Arc<AtomicUsize>) -> Self {
        Self {
            address,
            ..Self::default()
        }
    }

    /// True if the client may not know yet that a response has ended, because it does not read.
    #[must_use]
    pub fn has_ended_response(&self) -> bool {
        self.has_ended_response.load(Ordering::Relaxed)
    }

    /// Records that the server is aborting a response, which the client may not notice. From now on, the connection's
    /// streams detach as unreachable, unless the client closes the connection, so their locks are kept for the promised
    /// lease.
    pub(in crate::grpc) fn end_response(&self) {
        self.has_ended_response.store(true, Ordering::Relaxed);
    }

    /// Returns true if a stream that buffers `stream_bytes` must be aborted: its address exceeds `address_max`, and
    /// both its connection and the stream itself exceed their shares.
    pub(in crate::grpc) fn is_full(&self, stream_bytes: usize, address_max: usize) -> bool {
        stream_bytes > STREAM_SHARE
            && self.address.load(Ordering::Relaxed) > address_max
            && self.connection.load(Ordering::Relaxed) > CONNECTION_SHARE
    }

    pub(in crate::grpc) fn add(&self, bytes: usize) {
        self.connection.fetch_add(bytes, Ordering::Relaxed);
        self.address.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(in crate::grpc) fn remove(&self, bytes: usize) {
        self.connection.fetch_sub(bytes, Ordering::Relaxed);
        self.address.fetch_sub(bytes, Ordering::Relaxed);
    }
}
