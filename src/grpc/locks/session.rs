//! The `Session` RPC, which multiplexes many locks over one stream and batches their calls and events.
//!
//! Compared with one stream per lock, a session saves headers and memory, and avoids the HTTP/2 limit on stream resets.
//!
//! A session has no task of its own. When the gRPC library polls it for the next response, it first executes the calls
//! that have arrived, so each wakeup sends a single message. It yields after a bounded amount of work to avoid starving
//! other clients. It also applies backpressure: while a client is not reading events, its calls are not read either.
//!
//! This module does the scheduling. `session_reader` supplies the calls, and `session_protocol` executes them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;
use ticketlock_core::types::Time;
use ticketlock_proto::task_group::yield_turn;
use ticketlock_proto::v1;
use tonic::{Status, Streaming};

use super::session_protocol::Protocol;
use super::session_reader::RequestReader;
use super::streams::CountedStream;
use crate::access::Caller;
use crate::service::{Service, Session};
use crate::status::ApiError;
use crate::telemetry::Telemetry;

/// The number of steps (calls, messages and heartbeat renewals) after which a session yields to other tasks.
const STEPS_PER_TURN: usize = 128;
/// A session also yields after this long, because some calls are slower than others.
const TURN_MAX: Duration = Duration::from_millis(1);
/// A session counts as behind its client once it has had a backlog of unread requests for this long.
const BEHIND_AFTER: Duration = Duration::from_millis(250);
/// How often a session that holds locks, but has stopped reading requests, checks whether it can resume.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

type NextResponse = Poll<Option<Result<v1::SessionResponse, Status>>>;

/// The stream of responses of one session.
pub struct SessionResponses {
    reader: RequestReader,
    protocol: Protocol,
    /// The steps taken since the session last yielded.
    steps: usize,
    /// Since when the request stream may have had unread messages, or `NEVER` if the last read drained it.
    unread_since: Time,
    recheck: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    /// The last message or an error was sent.
    has_ended: bool,
}

impl SessionResponses {
    /// Creates the stream. The client has to send `Hello` first.
    #[must_use]
    pub fn new(
        requests: Streaming<v1::SessionRequest>,
        session: Session,
        service: Service,
        telemetry: Arc<Telemetry>,
        stream: CountedStream,
        caller: Caller,
    ) -> Self {
        Self {
            reader: RequestReader::new(requests),
            protocol: Protocol::new(session, service, telemetry, stream, caller),
            steps: 0,
            unread_since: Time::NEVER,
            recheck: None,
            has_ended: false,
        }
    }

    /// Executes the calls that have arrived and continues a heartbeat, up to a limit. An error ends the session.
    fn read_requests(&mut self, context: &mut Context<'_>) -> Result<(), ApiError> {
        let Self { reader, protocol, .. } = self;
        let clock = protocol.service.clock();
        let limits = protocol.service.limits();
        let now = clock.now();
        let turn_end = now.after(TURN_MAX);
        let is_behind = now > self.unread_since.after(BEHIND_AFTER);
        self.unread_since = self.unread_since.min(now);

        while self.steps < STEPS_PER_TURN && protocol.buffer.is_below_limit() && !protocol.must_wait(is_behind) {
            // Reading the clock takes time, too, so only every eighth step does it.
            if self.steps % 8 == 7 && clock.now() > turn_end {
                self.steps = STEPS_PER_TURN;
                break;
            }
            self.steps += 1;

            if let Some(executed) = reader.execute_next(|call| protocol.handle_call(call, &limits)) {
                executed?;
                continue;
            }
            match reader.poll_message(context, limits.page_max)? {
                Poll::Ready(Some(message)) => protocol.handle_message(&message)?,
                Poll::Ready(None) => break,
                Poll::Pending => {
                    self.unread_since = Time::NEVER;
                    break;
                }
            }
        }

        self.steps += protocol.session.renew_next(STEPS_PER_TURN);
        Ok(())
    }

    /// Yields to other tasks, and schedules a wakeup if work remains. The HTTP/2 library does not yield after a
    /// message: it immediately polls for the next one.
    fn end_turn(&mut self, context: &mut Context<'_>) -> NextResponse {
        if self.steps >= STEPS_PER_TURN || self.protocol.session.has_heartbeat() {
            yield_turn(context);
        } else if self.unread_since != Time::NEVER && self.protocol.session.holding() > 0 {
            self.wake_for_recheck(context);
        }
        self.steps = 0;
        Poll::Pending
    }

    /// Wakes the session after `RECHECK_INTERVAL`. A heartbeat may be among the unread requests, and while the store
    /// hangs, no event would wake the session to read it.
    fn wake_for_recheck(&mut self, context: &mut Context<'_>) {
        let clock = self.protocol.service.clock();
        let timer = self
            .recheck
            .get_or_insert_with(|| Box::pin(async move { clock.sleep(RECHECK_INTERVAL).await }));
        if timer.as_mut().poll(context).is_ready() {
            self.recheck = None;
            context.waker().wake_by_ref();
        }
    }

    /// Ends the session, with the status of an error if there is one.
    fn end(&mut self, error: Option<ApiError>) -> NextResponse {
        self.has_ended = true;
        Poll::Ready(error.map(|error| Err(self.protocol.stream.final_status(error))))
    }
}

impl Stream for SessionResponses {
    type Item = Result<v1::SessionResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> NextResponse {
        let this = self.get_mut();
        if this.has_ended {
            return Poll::Ready(None);
        }
        if this.steps >= STEPS_PER_TURN {
            return this.end_turn(context);
        }

        if let Err(status) = this.protocol.check_access(context) {
            this.has_ended = true;
            return Poll::Ready(Some(Err(status)));
        }
        if let Err(failure) = this.read_requests(context) {
            return this.end(Some(failure));
        }

        let collected = this.protocol.collect_events(context);
        if let Some(message) = this.protocol.buffer.take_message(this.reader.last_received) {
            if !this.protocol.buffer.is_empty() {
                context.waker().wake_by_ref();
            }
            return Poll::Ready(Some(Ok(message)));
        }

        if collected.is_err() || this.reader.is_closed {
            return this.end(collected.err());
        }
        this.end_turn(context)
    }
}
