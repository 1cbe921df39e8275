//! Limits the HTTP/2 streams of a client address, because each of its thousands of connections may open thousands.
//!
//! A connection can always have [`CONNECTION_SHARE`] streams. Its additional streams draw on a quota that all
//! connections from its address share. Open `Lock` streams have a share and a quota of their own, so they never crowd
//! out the calls that end them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::Request;

use super::connection::Connection;
use crate::config::limits::Limits;
use crate::status::{ApiError, ErrorReason};
use crate::telemetry::Rpc;

/// Bound: the streams that a connection may have under each quota, whatever other connections from its address use.
pub(in crate::grpc) const CONNECTION_SHARE: u32 = 256;
/// The approximate memory of a call in progress, without its headers and messages.
const CALL_BYTES: usize = 6 * 1024;
/// The approximate memory of a header, without its name and value.
const HEADER_BYTES: usize = 128;

/// What the connections from one address use beyond their shares.
#[derive(Default)]
pub(super) struct AddressQuotas {
    call_bytes: Arc<AtomicUsize>,
    lock_streams: Arc<AtomicUsize>,
}

/// A connection's use of both quotas.
pub(super) struct StreamQuotas {
    calls: Arc<Quota>,
    /// The limit on tickets does not bound these, because a stream outlives its ticket if the client does not read it.
    lock_streams: Arc<Quota>,
}

impl StreamQuotas {
    pub(super) fn new(address: &AddressQuotas) -> Self {
        Self {
            calls: Quota::new(&address.call_bytes),
            lock_streams: Quota::new(&address.lock_streams),
        }
    }
}

/// Counts a call until it is dropped. The default value counts nothing.
#[derive(Default)]
pub(in crate::grpc) struct CallPermit {
    call: Option<QuotaUse>,
    lock_stream: Option<QuotaUse>,
}

impl CallPermit {
    /// Counts a new call, or returns the error with which to reject it.
    pub(in crate::grpc) fn new<B>(
        connection: &Connection,
        request: &Request<B>,
        rpc: Rpc,
        limits: &Limits,
    ) -> Result<Self, ApiError> {
        let quotas = connection.stream_quotas();
        let check = |used: QuotaUse, limit: usize, text: &'static str| {
            // A client that follows this request gets a new connection's share before any of its calls is rejected.
            if used.address_total > limit / 2 {
                connection.ask_to_reconnect();
            }
            if used.address_total > limit {
                connection.throttle();
                return Err(ApiError::new(ErrorReason::Overloaded, text).with("limit", limit));
            }
            Ok(used)
        };

        let text = "too many concurrent calls from this client address (--unread-bytes-per-address-max)";
        let call = quotas.calls.add(|| call_bytes(request));
        let mut permit = Self {
            call: Some(check(call, limits.unread_bytes_per_address_max, text)?),
            lock_stream: None,
        };
        if rpc == Rpc::Lock {
            let text = "too many Lock streams from this client address (--tickets-per-address-max)";
            let stream = quotas.lock_streams.add(|| 1);
            permit.lock_stream = Some(check(stream, limits.tickets_per_address_max, text)?);
        }
        Ok(permit)
    }

    /// Call this when the response starts. From then on, a `Lock` call only counts as a `Lock` stream.
    pub(in crate::grpc) fn for_response(mut self) -> Self {
        if self.lock_stream.is_some() {
            self.call = None;
        }
        self
    }
}

fn call_bytes<B>(request: &Request<B>) -> usize {
    let path_bytes = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
    let headers = request.headers().iter();
    let header_bytes = headers.map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len());
    CALL_BYTES + path_bytes + header_bytes.sum::<usize>()
}

/// A connection's use of one quota.
struct Quota {
    /// The number of the connection's streams.
    streams: AtomicUsize,
    /// The total cost of the additional streams of all connections from the same address.
    address_total: Arc<AtomicUsize>,
}

/// Counts one stream towards a quota until it is dropped. Both numbers are 0 within the connection's share.
struct QuotaUse {
    quota: Arc<Quota>,
    cost: usize,
    /// The address's total when this stream was added, including its cost.
    address_total: usize,
}

impl Quota {
    fn new(address_total: &Arc<AtomicUsize>) -> Arc<Self> {
        Arc::new(Self {
            streams: AtomicUsize::new(0),
            address_total: Arc::clone(address_total),
        })
    }

    fn add(self: &Arc<Self>, cost: impl FnOnce() -> usize) -> QuotaUse {
        let mut used = QuotaUse {
            quota: Arc::clone(self),
            cost: 0,
            address_total: 0,
        };
        let earlier_streams = self.streams.fetch_add(1, Ordering::Relaxed);
        if earlier_streams >= CONNECTION_SHARE as usize {
            used.cost = cost();
            used.address_total = self.address_total.fetch_add(used.cost, Ordering::Relaxed) + used.cost;
        }
        used
    }
}

impl Drop for QuotaUse {
    fn drop(&mut self) {
        self.quota.streams.fetch_sub(1, Ordering::Relaxed);
        if self.cost > 0 {
            self.quota.address_total.fetch_sub(self.cost, Ordering::Relaxed);
        }
    }
}
