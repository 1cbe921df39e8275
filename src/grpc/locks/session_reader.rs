//! Reads a session's messages in order, and buffers their calls until they are executed.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream as _;
use ticketlock_proto::session_codec::reuse_calls;
use ticketlock_proto::v1;
use tonic::{Code, Status, Streaming};

use crate::status::{ApiError, ErrorReason};

pub(super) struct RequestReader {
    requests: Streaming<v1::SessionRequest>,
    /// The number of the last message that was received.
    pub last_received: u64,
    /// The calls of the last message. Empty after all of them were executed.
    calls: Vec<v1::SessionCall>,
    /// The number of `calls` that were executed.
    executed: usize,
    /// The client has closed its side, and all its calls are executed.
    pub is_closed: bool,
}

impl RequestReader {
    pub(super) fn new(requests: Streaming<v1::SessionRequest>) -> Self {
        Self {
            requests,
            last_received: 0,
            calls: Vec::new(),
            executed: 0,
            is_closed: false,
        }
    }

    /// Passes the next call of the last message to `execute`. Returns `None` if no call is left.
    #[inline]
    pub(super) fn execute_next<T>(&mut self, execute: impl FnOnce(&mut v1::SessionCall) -> T) -> Option<T> {
        let call = self.calls.get_mut(self.executed)?;
        let result = execute(call);
        self.executed += 1;
        if self.executed == self.calls.len() {
            // Give up the buffer for reuse, so that an idle session holds no memory for calls.
            reuse_calls(std::mem::take(&mut self.calls));
        }
        Some(result)
    }

    /// Returns the next message, or `None` at the end of the stream. Its calls are moved into the reader for
    /// `execute_next`, so only call this once all earlier calls have been executed.
    pub(super) fn poll_message(
        &mut self,
        context: &mut Context<'_>,
        calls_max: usize,
    ) -> Poll<Result<Option<v1::SessionRequest>, ApiError>> {
        let next = if self.is_closed {
            None
        } else {
            ready!(Pin::new(&mut self.requests).poll_next(context))
        };
        let Some(mut message) = next.transpose().map_err(unreadable)? else {
            self.is_closed = true;
            return Poll::Ready(Ok(None));
        };

        let invalid = |field, problem| Poll::Ready(Err(ApiError::field(ErrorReason::InvalidSession, field, problem)));
        let expected = self.last_received + 1;
        if message.number != expected {
            return invalid("number", format!("expected {expected}, got {}", message.number));
        }
        let count = message.calls.len();
        if count > calls_max {
            return invalid(
                "calls",
                format!("expected at most {calls_max} calls per message, got {count}"),
            );
        }

        self.last_received = message.number;
        self.executed = 0;
        let calls = std::mem::take(&mut message.calls);
        if calls.is_empty() {
            reuse_calls(calls);
        } else {
            self.calls = calls;
        }
        Poll::Ready(Ok(Some(message)))
    }
}

/// Returns the error for a message that the gRPC library could not read.
fn unreadable(status: Status) -> ApiError {
    let reason = match status.code() {
        // A status with details can only come from our own limit on buffered requests (`net::session_body_limit`).
        _ if !status.details().is_empty() => ErrorReason::Overloaded,
        Code::ResourceExhausted | Code::OutOfRange => ErrorReason::MessageTooLarge,
        _ => ErrorReason::MalformedRequest,
    };
    ApiError::new(reason, status.message())
}
