//! The calls that are not sent yet. Each is encoded where it is made, into the message that will contain it.
//!
//! Only the fields that most calls have are written by their numbers, which saves copies. `prost` writes all others.

use std::collections::VecDeque;
use std::time::Duration;

use ticketlock_proto::fields::Fields;
use ticketlock_proto::v1;

use crate::convert;
use crate::lock_options::LockOptions;
use crate::types::Mode;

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
    pub max_hold_reached: bool,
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
        let (mode, permits, capacity) = match options.mode {
            Mode::Exclusive if options.depends_on_runs() => (v1::LockMode::ExclusiveJob.into(), 0, 0),
            mode => convert::mode_to_wire(mode),
        };
        let policy = options.on_disconnect.map(convert::on_disconnect_to_wire);
        let (on_disconnect, grace) = policy.unwrap_or((v1::OnDisconnect::Grace.into(), None));
        let client_renews = true;
        self.add(id, 2, |it| {
            it.text(1, &options.key).bytes(3, Some(&options.request_id));
            it.message(4, |it| it.signed(2, i32::from(attach)));
            it.signed(5, mode).number(6, permits).number(7, capacity);
            it.duration(8, options.ttl.map(convert::duration_to_wire));
            it.duration(9, options.wait.map(convert::duration_to_wire));
            it.signed(10, on_disconnect).duration(11, grace);
            it.signed(12, convert::same_owner_to_wire(options.same_owner));
            it.number(20, client_renews);
            match options.has_further_options() {
                true => it.merge(&further_options(options)),
                false => it,
            }
        });
    }

    /// Adds an `UnlockRequest`. Its request id identifies both a waiting ticket and a hold.
    pub(super) fn unlock(&mut self, id: u64, options: &LockOptions, call: &UnlockCall) {
        self.add(id, 3, |it| {
            it.text(1, &options.key).number(3, call.fencing_token);
            it.bytes(4, Some(&options.request_id));
            if call.outcome.is_none() && !call.abandoned {
                return it;
            }
            it.merge(&v1::UnlockRequest {
                outcome: call.outcome.clone(),
                abandoned: call.abandoned,
                max_hold_reached: call.max_hold_reached,
                ..v1::UnlockRequest::default()
            })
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

/// Returns the fields of a lock request that [`Outbox::lock`] does not write itself.
fn further_options(options: &LockOptions) -> v1::LockRequest {
    let non_zero = |duration: Duration| (!duration.is_zero()).then(|| convert::duration_to_wire(duration));
    let events = v1::EventOptions {
        queue_updates: options.on_queued.is_some(),
        contended: options.report_contention,
        ..v1::EventOptions::default()
    };
    v1::LockRequest {
        detect_deadlock: options.detect_deadlock,
        lock_delay: non_zero(options.lock_delay),
        max_hold: options.max_hold.map(convert::duration_to_wire),
        metadata: options.metadata.clone().into_iter().collect(),
        events: (events != v1::EventOptions::default()).then_some(events),
        min_hold: non_zero(options.min_hold),
        newest: options.newest,
        once: options.once.clone(),
        sequence: options.sequence,
        record_run: options.record_run,
        ..v1::LockRequest::default()
    }
}

/// Converts the fields of a `SessionRequest`, for those who need its single calls.
pub(super) fn decode(request: &Fields) -> v1::SessionRequest {
    // Never fails, because this module has encoded it.
    prost::Message::decode(request.0.as_slice()).unwrap_or_default()
}
