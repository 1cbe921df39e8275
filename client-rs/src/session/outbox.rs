//! The queue of unsent calls. Each call is encoded when it is added, directly into the message that will carry it.
//!
//! To save copies, the fields that most calls use are encoded by hand, by field number. `prost` encodes the rest.

use std::collections::VecDeque;
use std::time::Duration;

use ticketlock_proto::fields::Fields;
use ticketlock_proto::v1;

use crate::convert;
use crate::lock::options::LockOptions;

/// Bound: the maximum number of calls in one message.
const CALLS_MAX: usize = 1_000;
/// Bound: a message takes no more calls once it reaches this size. A call is under 16 KiB, and the server accepts 64
/// KiB.
const FULL_BYTES: usize = 44 * 1024;

/// The field number of `SessionCall.lock`.
const LOCK_TAG: u64 = 2;
/// The field number of `SessionCall.unlock`.
const UNLOCK_TAG: u64 = 3;
/// The field number of `SessionCall.renew`.
const RENEW_TAG: u64 = 4;
/// The field number of `SessionRequest.calls`.
const CALLS_TAG: u64 = 5;

/// The unsent calls, batched into messages.
pub(super) struct Outbox {
    batches: VecDeque<Batch>,
    /// [`CALLS_MAX`], or the server's limit if that is lower.
    calls_max: usize,
    /// [`FULL_BYTES`], or less after the server has rejected a message as too large.
    full_bytes: usize,
}

impl Default for Outbox {
    fn default() -> Self {
        Self {
            batches: VecDeque::new(),
            calls_max: CALLS_MAX,
            full_bytes: FULL_BYTES,
        }
    }
}

/// The calls of one `SessionRequest`.
#[derive(Default)]
struct Batch {
    /// The encoded `calls` field.
    fields: Fields,
    call_count: usize,
}

/// The fields of an `UnlockRequest` that do not come from the lock's options.
pub(super) struct UnlockCall {
    /// Zero if the lock was not granted.
    pub fencing_token: u64,
    pub outcome: Option<v1::Outcome>,
    pub abandoned: bool,
    pub max_hold_reached: bool,
    pub stopped: bool,
    pub stopped_by_revoke: Option<bool>,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Returns true if the next call cannot share a message with the previous one.
    pub(super) fn needs_new_message(&self) -> bool {
        let Some(batch) = self.batches.back() else { return true };
        let Fields(bytes) = &batch.fields;
        batch.call_count >= self.calls_max || bytes.len() >= self.full_bytes
    }

    /// Applies the server's limit on calls per message (`Welcome.calls_max`). Zero means that the server sent no limit.
    pub(super) fn limit_calls(&mut self, stated: u32) {
        self.calls_max = match usize::try_from(stated) {
            Ok(0) | Err(_) => CALLS_MAX,
            Ok(stated) => stated.min(CALLS_MAX),
        };
    }

    /// Lowers the size limit for future messages, after the server has rejected one as too large. The server does not
    /// advertise its size limit.
    pub(super) fn shrink_messages(&mut self) {
        self.full_bytes /= 4;
    }

    /// Drops all calls, and keeps the limits.
    pub(super) fn clear(&mut self) {
        self.batches.clear();
    }

    /// Removes and returns the calls for the next `SessionRequest`.
    pub(super) fn take_calls(&mut self) -> Fields {
        self.batches.pop_front().unwrap_or_default().fields
    }

    /// Adds a `LockRequest`, which requests the lock or resumes an earlier request. For a chained request, `if_granted`
    /// is the ID of the previous request in the chain.
    pub(super) fn lock(&mut self, id: u64, options: &LockOptions, attach: v1::AttachMode, if_granted: Option<u64>) {
        let (mode, permits, capacity) = convert::mode_to_wire(options.mode);
        let policy = options.on_disconnect.map(convert::on_disconnect_to_wire);
        let (on_disconnect, grace) = policy.unwrap_or((v1::OnDisconnect::Grace.into(), None));
        let client_renews = true;
        let reports_detach = true;

        self.add(id, LOCK_TAG, |request| {
            request.text(1, &options.key);
            request.bytes(3, Some(&options.request_id));
            request.message(4, |nested| nested.signed(2, i32::from(attach)));
            request.signed(5, mode);
            request.number(6, permits);
            request.number(7, capacity);
            request.duration(8, options.ttl.map(convert::duration_to_wire));
            request.duration(9, options.wait.map(convert::duration_to_wire));
            request.signed(10, on_disconnect);
            request.duration(11, grace);
            request.signed(12, convert::same_owner_to_wire(options.same_owner));
            request.number(20, client_renews);
            request.number(25, reports_detach);
            request.number(26, options.accepts_brief_grant());
            request.optional(27, if_granted);
            if options.has_rare_options() {
                request.merge(&rare_options(options));
            }
            request
        });
    }

    /// Adds an `UnlockRequest`. It carries the lock's request ID, so it works for both a waiting ticket and a held
    /// lock.
    pub(super) fn unlock(&mut self, id: u64, options: &LockOptions, call: &UnlockCall) {
        self.add(id, UNLOCK_TAG, |request| {
            request.text(1, &options.key);
            request.number(3, call.fencing_token);
            request.bytes(4, Some(&options.request_id));
            if call.outcome.is_none() && !call.abandoned && !call.stopped && call.stopped_by_revoke.is_none() {
                return request;
            }
            request.merge(&v1::UnlockRequest {
                outcome: call.outcome.clone(),
                abandoned: call.abandoned,
                max_hold_reached: call.max_hold_reached,
                stopped: call.stopped,
                stopped_by_revoke: call.stopped_by_revoke,
                ..v1::UnlockRequest::default()
            })
        });
    }

    /// Adds a `RenewItem` that renews the lease without changing its TTL.
    pub(super) fn renew(&mut self, id: u64, key: &str, fencing_token: u64) {
        self.add(id, RENEW_TAG, |item| item.text(1, key).number(2, fencing_token));
    }

    /// Adds a `SessionCall`. `request` encodes its payload into the field with the number `tag`.
    fn add(&mut self, id: u64, tag: u64, request: impl FnOnce(&mut Fields) -> &mut Fields) {
        if self.needs_new_message() {
            self.batches.push_back(Batch {
                fields: Fields(Vec::with_capacity(1_000)),
                call_count: 0,
            });
        }
        if let Some(batch) = self.batches.back_mut() {
            batch
                .fields
                .message(CALLS_TAG, |call| call.number(1, id).message(tag, request));
            batch.call_count += 1;
        }
    }
}

/// Returns the fields of a lock request that [`Outbox::lock`] does not write itself.
fn rare_options(options: &LockOptions) -> v1::LockRequest {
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
        enclosing: options
            .enclosing
            .clone()
            .map(|keys| Box::new(v1::EnclosingLocks { keys })),
        ..v1::LockRequest::default()
    }
}

/// Decodes an encoded `SessionRequest`. Plain streams need this, because they send each call as a separate RPC.
pub(super) fn decode(request: &Fields) -> v1::SessionRequest {
    let Fields(bytes) = request;
    // Decoding cannot fail, because the client encoded these bytes itself.
    prost::Message::decode(bytes.as_slice()).unwrap_or_default()
}
