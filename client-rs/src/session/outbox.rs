//! The calls that are not sent yet. Each is encoded where it is made, into the message that will contain it.

use std::collections::VecDeque;
use std::time::Duration;

use ticketlock_proto::fields::Fields;
use ticketlock_proto::v1;

use crate::convert;
use crate::lock_options::LockOptions;

/// Bound: the number of calls in one message.
const CALLS_MAX: usize = 1_000;
/// Bound: a message of this size gets no further call. A call has less than 16 KiB, and the server accepts 64 KiB.
const FULL_BYTES: usize = 44 * 1024;

/// The field `calls` of the next messages, each with its number of calls.
#[derive(Default)]
pub(super) struct Outbox(VecDeque<(Fields, usize)>);

/// The fields of an unlock that are not part of its lock request.
pub(super) struct UnlockCall {
    /// Zero if the lock was not granted.
    pub fencing_token: u64,
    pub outcome: Option<v1::Outcome>,
    pub abandoned: bool,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the calls for one `SessionRequest`.
    pub(super) fn take_calls(&mut self) -> Fields {
        self.0.pop_front().unwrap_or_default().0
    }

    /// Adds a `LockRequest`, which requests the lock or resumes an earlier request.
    pub(super) fn lock(&mut self, id: u64, options: &LockOptions, attach: v1::AttachMode) {
        let (mode, permits, capacity) = convert::mode_to_wire(options.mode);
        let policy = options.on_disconnect.map(convert::on_disconnect_to_wire);
        let (on_disconnect, grace) = policy.unwrap_or((v1::OnDisconnect::Grace.into(), None));
        let optional = |duration: Option<Duration>| duration.map(convert::duration_to_wire);
        let non_zero = |duration: Duration| optional(Some(duration).filter(|it| !it.is_zero()));
        self.add(id, 2, |it| {
            it.text(1, &options.key).bytes(3, Some(&options.request_id));
            it.message(4, |it| it.signed(2, i32::from(attach)));
            it.signed(5, mode).number(6, permits).number(7, capacity);
            it.duration(8, optional(options.ttl));
            it.duration(9, optional(options.wait));
            it.signed(10, on_disconnect).duration(11, grace);
            it.signed(12, convert::same_owner_to_wire(options.same_owner));
            it.number(13, options.detect_deadlock);
            it.duration(14, non_zero(options.lock_delay));
            it.duration(15, optional(options.max_hold));
            for (name, value) in &options.metadata {
                it.message(16, |it| it.text(1, name).text(2, value));
            }
            let (queue_updates, contended) = (options.on_queued.is_some(), options.report_contention);
            if queue_updates || contended {
                it.message(17, |it| it.number(1, queue_updates).number(2, contended));
            }
            it.duration(18, non_zero(options.min_hold));
            let client_renews = true;
            it.number(19, options.newest).number(20, client_renews)
        });
    }

    /// Adds an `UnlockRequest`. Its request id identifies both a waiting ticket and a hold.
    pub(super) fn unlock(&mut self, id: u64, options: &LockOptions, call: &UnlockCall) {
        self.add(id, 3, |it| {
            it.text(1, &options.key).number(3, call.fencing_token);
            it.bytes(4, Some(&options.request_id));
            if let Some(outcome) = &call.outcome {
                it.message(5, |it| it.signed(1, outcome.status).text(2, &outcome.note));
            }
            it.number(6, call.abandoned)
        });
    }

    /// Adds a `RenewItem` that keeps the length of the lease.
    pub(super) fn renew(&mut self, id: u64, key: &str, fencing_token: u64) {
        self.add(id, 4, |it| it.text(1, key).number(2, fencing_token));
    }

    /// Adds a `SessionCall`, whose field with this tag is the request.
    fn add(&mut self, id: u64, tag: u64, request: impl FnOnce(&mut Fields) -> &mut Fields) {
        let is_full = |(fields, calls): &(Fields, usize)| *calls >= CALLS_MAX || fields.0.len() >= FULL_BYTES;
        if self.0.back().is_none_or(is_full) {
            self.0.push_back((Fields(Vec::with_capacity(1_000)), 0));
        }
        if let Some((fields, calls)) = self.0.back_mut() {
            fields.message(5, |it| it.number(1, id).message(tag, request));
            *calls += 1;
        }
    }
}

/// Converts the fields of a `SessionRequest`, for those who need its single calls.
pub(super) fn decode(request: &Fields) -> v1::SessionRequest {
    // Never fails, because this module has encoded it.
    prost::Message::decode(request.0.as_slice()).unwrap_or_default()
}
