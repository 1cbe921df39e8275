//! Reads the messages of a session in their order, and keeps their calls until they are executed.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream as _;
use ticketlock_proto::session_codec::reuse_calls;
use ticketlock_proto::v1;
use tonic::{Code, Status, Streaming};

use crate::status::{ErrorReason, Failure};

pub(super) struct RequestReader {
    requests: Streaming<v1::SessionRequest>,
    /// The number of the last message that was received.
    pub last_received: u64,
    /// The calls of this message, unless all are executed, and the number of those that are.
    calls: Vec<v1::SessionCall>,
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
        let result = execute(self.calls.get_mut(self.executed)?);
        self.executed += 1;
        if self.executed == self.calls.len() {
            // An idle session keeps no memory for calls.
            reuse_calls(std::mem::take(&mut self.calls));
        }
        Some(result)
    }

    /// Returns the next message without its calls, or `None` after the last one. Only call this if no call is left.
    pub(super) fn poll_message(
        &mut self,
        context: &mut Context<'_>,
        calls_max: usize,
    ) -> Poll<Result<Option<v1::SessionRequest>, Failure>> {
        let next = if self.is_closed {
            None
        } else {
            ready!(Pin::new(&mut self.requests).poll_next(context))
        };
        let Some(mut message) = next.transpose().map_err(unreadable)? else {
            self.is_closed = true;
            return Poll::Ready(Ok(None));
        };
        let invalid = |field, problem| Poll::Ready(Err(Failure::field(ErrorReason::InvalidSession, field, problem)));
        if message.number != self.last_received + 1 {
            return invalid(
                "number",
                format!("{}, must be {}", message.number, self.last_received + 1),
            );
        }
        if message.calls.len() > calls_max {
            return invalid(
                "calls",
                format!("{} calls, the limit is {calls_max} in a message", message.calls.len()),
            );
        }
        (self.last_received, self.executed) = (message.number, 0);
        match std::mem::take(&mut message.calls) {
            unused if unused.is_empty() => reuse_calls(unused),
            calls => self.calls = calls,
        }
        Poll::Ready(Ok(Some(message)))
    }
}

fn unreadable(status: Status) -> Failure {
    let reason = match status.code() {
        // Only `BufferedRequests` adds a reason.
        _ if !status.details().is_empty() => ErrorReason::Overloaded,
        Code::ResourceExhausted | Code::OutOfRange => ErrorReason::MessageTooLarge,
        _ => ErrorReason::MalformedRequest,
    };
    Failure::new(reason, status.message())
}
