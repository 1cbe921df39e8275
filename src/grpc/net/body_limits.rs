//! Limits the memory for incomplete requests and for responses that clients do not read.
//!
//! The HTTP/2 library keeps a part of each response until the client accepts it. Here, the buffers themselves count how
//! long they are kept, because the library does not tell.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;

use super::connection::Connection;
use super::stream_quota::CallPermit;
use crate::access::Caller;
use crate::status::{ApiError, ErrorReason};
use crate::telemetry::{RefusedCall, Telemetry};

/// Returns the error for a request that exceeds the limit of its address.
pub(in crate::grpc) fn too_many_requests(limit: usize) -> Status {
    let text = "too many incomplete requests from this client address (--unread-bytes-per-address-max)";
    ApiError::new(ErrorReason::Overloaded, text).with("limit", limit).into()
}

/// The connection of a response, and the bytes of this response that the client has not read yet.
struct UnreadResponse {
    connection: Arc<Connection>,
    bytes: AtomicUsize,
    /// Keeps the call counted until the client has read all parts.
    _permit: CallPermit,
}

/// A part of a response that counts as unread until it is dropped.
struct UnreadPart {
    bytes: Bytes,
    response: Arc<UnreadResponse>,
}

impl UnreadPart {
    fn wrap(bytes: Bytes, response: &Arc<UnreadResponse>) -> Bytes {
        response.bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        response.connection.unread_responses().add(bytes.len());
        Bytes::from_owner(Self {
            bytes,
            response: Arc::clone(response),
        })
    }
}

impl AsRef<[u8]> for UnreadPart {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for UnreadPart {
    fn drop(&mut self) {
        self.response.bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
        self.response.connection.unread_responses().remove(self.bytes.len());
    }
}

/// The body of a request. It fails if its connection has too many bytes of incomplete requests.
pub struct LimitedRequest {
    inner: Body,
    connection: Arc<Connection>,
    /// The bytes of this request. They count until it is complete.
    received: usize,
    /// Bound: incomplete requests of all connections with the same client address.
    incomplete_max: usize,
}

impl LimitedRequest {
    /// Limits a request of `connection`.
    #[must_use]
    pub fn new(inner: Body, connection: Arc<Connection>, incomplete_max: usize) -> Self {
        Self {
            inner,
            connection,
            received: 0,
            incomplete_max,
        }
    }
}

impl http_body::Body for LimitedRequest {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.inner).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            this.received += data.len();
            let incomplete = this.connection.incomplete_requests();
            incomplete.add(data.len());
            if incomplete.is_full(this.received, this.incomplete_max) {
                return Poll::Ready(Some(Err(too_many_requests(this.incomplete_max))));
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Drop for LimitedRequest {
    fn drop(&mut self) {
        self.connection.incomplete_requests().remove(self.received);
    }
}

/// The body of a response. It ends with `OUTBOX_FULL` if its connection causes too many unread bytes.
pub struct LimitedBody {
    /// `None` after the response has ended with an error.
    inner: Option<Body>,
    unread: Arc<UnreadResponse>,
    telemetry: Arc<Telemetry>,
    /// Bound: unread bytes of all connections with the same client address.
    unread_max: usize,
    /// Identifies the client in the log if the response is aborted.
    caller: Caller,
}

impl LimitedBody {
    /// Limits a response to a request of `connection`.
    pub(in crate::grpc) fn new(
        inner: Body,
        connection: Arc<Connection>,
        permit: CallPermit,
        telemetry: Arc<Telemetry>,
        unread_max: usize,
        caller: Caller,
    ) -> Self {
        Self {
            inner: Some(inner),
            unread: Arc::new(UnreadResponse {
                connection,
                bytes: AtomicUsize::new(0),
                _permit: permit,
            }),
            telemetry,
            unread_max,
            caller,
        }
    }

    /// Ends the response with an error.
    fn fail(&mut self, failure: ApiError) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let connection = &self.unread.connection;
        connection.unread_responses().end_response();
        let call = RefusedCall {
            client: connection.address(),
            identity: self.caller.identity(),
            name: None,
        };
        self.telemetry
            .log_refused_call(&call, failure.reason().name(), &failure.to_string());
        self.inner = None;
        let mut trailers = HeaderMap::new();
        let added = self.telemetry.error_status(failure).add_header(&mut trailers);
        Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
    }
}

impl http_body::Body for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(inner).poll_frame(context));
        let frame = match frame {
            Some(Ok(frame)) => frame,
            end_or_error => return Poll::Ready(end_or_error),
        };
        let Some(data) = frame.data_ref() else {
            return Poll::Ready(Some(Ok(frame)));
        };
        let unread = this.unread.bytes.load(Ordering::Relaxed) + data.len();
        let responses = this.unread.connection.unread_responses();
        if responses.is_full(unread, this.unread_max) {
            let text = "clients at this address are not reading their responses fast enough";
            return this.fail(ApiError::new(ErrorReason::OutboxFull, text).with("limit", this.unread_max));
        }
        let counted = frame.map_data(|bytes| UnreadPart::wrap(bytes, &this.unread));
        Poll::Ready(Some(Ok(counted)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(http_body::Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or(SizeHint::new(), http_body::Body::size_hint)
    }
}
