//! Batches a session's events and results into response messages of bounded size.

use std::collections::VecDeque;
use std::time::Duration;

use prost::Message as _;
use ticketlock_core::output::KeyView;
use ticketlock_proto::session_codec::new_events;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_event::Event as CallEvent;

use crate::config::limits::Limits;
use crate::grpc::convert::requests;
use crate::grpc::convert::responses::{self, FIELD_OVERHEAD_BYTES};
use crate::service::{HeartbeatResult, Service};
use crate::status::{ApiError, ErrorReason};

/// The maximum time between two heartbeats of a client, regardless of its locks.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The approximate maximum size of an encoded lock event, so that most events need not be encoded to know their size.
const EVENT_BYTES: usize = 160;

/// The next message, and the events that do not fit into it.
pub struct ResponseBuffer {
    message: v1::SessionResponse,
    /// The approximate size of `message`.
    bytes: usize,
    /// Events for later messages.
    overflow: VecDeque<SizedEvent>,
    /// Bound: size of one message.
    bytes_max: usize,
    /// A heartbeat response that is held back until `overflow` is drained, because it must not overtake earlier events.
    delayed_heartbeat: Option<v1::HeartbeatDone>,
    /// The number of the last message that `take_message` returned.
    last_number: u64,
    /// `message` contains something other than events.
    has_other_content: bool,
}

struct SizedEvent {
    event: v1::SessionEvent,
    /// The approximate size of the encoded event.
    bytes: usize,
}

impl ResponseBuffer {
    /// Creates an empty buffer for messages of at most `bytes_max`.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            message: v1::SessionResponse::default(),
            bytes: 0,
            overflow: VecDeque::new(),
            bytes_max,
            delayed_heartbeat: None,
            last_number: 0,
            has_other_content: false,
        }
    }

    /// Returns true if there is nothing to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has_other_content && self.message.events.is_empty()
    }

    /// Returns true if everything fits into the next message. Otherwise, the session reads no more calls.
    #[must_use]
    pub fn is_below_limit(&self) -> bool {
        self.overflow.is_empty()
    }

    /// Returns the next message, to set a field other than `events`.
    pub fn message_mut(&mut self) -> &mut v1::SessionResponse {
        self.has_other_content = true;
        &mut self.message
    }

    /// Announces that the server is about to stop.
    pub fn set_draining(&mut self, left: Duration) {
        let time_left = responses::duration_field(left);
        self.message_mut().server_draining = Some(v1::ServerDraining { time_left });
    }

    /// Sets the response to a heartbeat. A later one replaces an earlier one that has not been sent yet.
    pub fn set_heartbeat(&mut self, result: HeartbeatResult) {
        let shorter = result.shorter.into_iter().map(|(id, left)| v1::ShorterLease {
            id,
            lease_left: responses::duration_field(left),
        });
        let done = v1::HeartbeatDone {
            as_of: result.as_of,
            not_renewed: result.not_renewed,
            shorter: shorter.collect(),
        };
        if self.overflow.is_empty() {
            self.message_mut().heartbeat = Some(done);
        } else {
            self.delayed_heartbeat = Some(done);
        }
    }

    /// Adds an event of a call.
    pub fn push_event(&mut self, id: u64, as_of: u64, event: CallEvent) {
        self.push_with(|| v1::SessionEvent {
            id,
            as_of,
            event: Some(event),
            wait_details: None,
            is_final_grant: false,
        });
    }

    /// Adds the event that the closure returns. The event is constructed in place, because it is large and slow to
    /// move.
    #[inline]
    pub(in crate::grpc) fn push_with(&mut self, event: impl FnOnce() -> v1::SessionEvent) {
        let events = &mut self.message.events;
        if events.capacity() == 0 {
            *events = new_events();
        }
        events.extend(std::iter::once_with(event));
        self.count_last_event();
    }

    /// Adds the last event's size to `bytes`, or moves the event to `overflow` if it does not fit in the next message
    /// or earlier events are already waiting there.
    #[inline]
    fn count_last_event(&mut self) {
        let events = &mut self.message.events;
        let Some(last) = events.last() else { return };
        let bytes = estimate_bytes(last);
        // The first event of a message may have any size.
        let fits = self.bytes + bytes <= self.bytes_max || events.len() == 1;
        if fits && self.overflow.is_empty() {
            self.bytes += bytes;
        } else if let Some(event) = events.pop() {
            self.overflow.push_back(SizedEvent { event, bytes });
        }
    }

    /// Returns the next message, or `None` if there is nothing to send. Then fills a new one with the events that did
    /// not fit. `seen` is the number of the last message of the client that was read.
    pub fn take_message(&mut self, seen: u64) -> Option<v1::SessionResponse> {
        if self.is_empty() {
            return None;
        }

        self.last_number += 1;
        let mut message = std::mem::take(&mut self.message);
        message.number = self.last_number;
        message.seen = seen;

        self.bytes = 0;
        self.has_other_content = false;
        while let Some(next) = self.overflow.pop_front() {
            if self.bytes + next.bytes > self.bytes_max && !self.message.events.is_empty() {
                self.overflow.push_front(next);
                break;
            }
            self.bytes += next.bytes;
            self.message.events.push(next.event);
        }

        if self.overflow.is_empty() {
            if let Some(done) = self.delayed_heartbeat.take() {
                self.message_mut().heartbeat = Some(done);
            }
            // Free the capacity that a burst of events left behind.
            self.overflow = VecDeque::new();
        }
        Some(message)
    }
}

/// Returns an event's approximate encoded size. The most frequent events use a constant, which is cheaper.
#[inline]
fn estimate_bytes(event: &v1::SessionEvent) -> usize {
    match &event.event {
        // These contain texts of unknown length.
        Some(content @ (CallEvent::Get(_) | CallEvent::List(_) | CallEvent::Refused(_) | CallEvent::Error(_))) => {
            content.encoded_len() + 32
        }
        Some(CallEvent::Queued(_)) => event.encoded_len() + FIELD_OVERHEAD_BYTES,
        Some(CallEvent::Granted(granted)) if !granted.members.is_empty() => event.encoded_len() + FIELD_OVERHEAD_BYTES,
        Some(CallEvent::Granted(granted)) => {
            let outcome = granted.previous_outcome.as_ref();
            let note_bytes = outcome.map_or(0, |outcome| outcome.note.len());
            EVENT_BYTES + note_bytes
        }
        _ => EVENT_BYTES,
    }
}

/// Returns the response to `Hello`.
#[must_use]
pub fn welcome(service: &Service, limits: &Limits) -> v1::Welcome {
    v1::Welcome {
        store_id: service.store_id().to_vec(),
        boot_id: service.boot_id().to_vec(),
        heartbeat: responses::duration_field(HEARTBEAT_INTERVAL.min(service.config().quiet_max())),
        ack_timeout: responses::duration_field(service.config().core.ack_timeout),
        locks_max: limits.locks_per_connection_max,
        waiters_max: limits.waiters_per_connection_max,
        calls_max: u32::try_from(limits.page_max).unwrap_or(u32::MAX),
        ack_patience: None,
        supports_if_granted: true,
        store: service.store().info().name.to_owned(),
    }
}

/// Returns the `LEFT_OUT` error for a chained request whose `if_granted` condition is not met.
pub(super) fn left_out() -> v1::SessionError {
    let message = "if_granted: this call was left out because it depends on a lock request that was not granted \
        immediately or is not in the same message";
    call_error(ApiError::new(ErrorReason::LeftOut, message))
}

/// Converts the error of a call, which does not end the session.
pub(in crate::grpc) fn call_error(error: ApiError) -> v1::SessionError {
    let retry_after = error.retry_after().and_then(responses::duration_field);
    v1::SessionError {
        code: error.reason().code().into(),
        reason: error.reason().name().to_owned(),
        metadata: error.sent_metadata(),
        message: error.to_string(),
        retry_after,
    }
}

/// Returns a page of at most `wanted` keys and `bytes_max` bytes. `views` contains one more key if there is a next
/// page.
#[must_use]
pub fn locks_page(views: Vec<KeyView>, wanted: usize, bytes_max: usize) -> v1::ListLocksResponse {
    let mut page = v1::ListLocksResponse::default();
    let mut bytes = 0;
    for state in views {
        let info = responses::lock_info(state, bytes_max);
        bytes += info.encoded_len() + FIELD_OVERHEAD_BYTES;
        if page.locks.len() == wanted || (bytes > bytes_max && !page.locks.is_empty()) {
            if let Some(last) = page.locks.last() {
                page.next_page_token = requests::to_page_token(&last.key);
            }
            break;
        }
        page.locks.push(info);
    }
    page
}
