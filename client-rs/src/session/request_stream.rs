//! Hands the session's outgoing messages to a transport.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use ticketlock_proto::fields::Fields;
use ticketlock_proto::task_group::yield_turn;
use tokio_stream::Stream;

use super::Session;

/// The stream of outgoing messages. Each message batches the calls that are ready to be sent.
pub(super) struct RequestStream {
    pub session: Arc<Session>,
    /// The session's stream number when this stream was opened. The stream ends once that number changes.
    pub stream_number: u64,
    /// This stream has already yielded to other tasks since it sent its last message.
    pub has_yielded: bool,
}

impl Stream for RequestStream {
    type Item = Fields;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Fields>> {
        let this = self.get_mut();
        let mut shared = this.session.shared();
        if shared.state.stream_number != this.stream_number {
            return Poll::Ready(None);
        }

        // One server message often wakes many callers, and the first one to make a call wakes this stream. Yield to the
        // others, so that their calls are batched into the same message.
        let expects_others = shared.state.has_to_send() && !shared.state.is_single_caller_running();
        if expects_others && !this.has_yielded {
            this.has_yielded = true;
            yield_turn(context);
            return Poll::Pending;
        }
        this.has_yielded = false;

        // Order: read the clock before sending the message. Leases are measured from this time, so a later reading
        // would overestimate how long they last.
        if let Some(message) = shared.state.next_message(this.session.clock.now()) {
            return Poll::Ready(Some(message));
        }
        if shared.state.is_finished() {
            return Poll::Ready(None);
        }

        shared.request_waker = Some(context.waker().clone());
        Poll::Pending
    }
}
