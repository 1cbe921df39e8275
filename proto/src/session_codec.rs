//! Shorter ways for the calls and events of a session that each lock needs. All other fields, and all errors, are left to `prost`.
//!
//! `prost` copies each call several times and each request id twice, which takes more instructions than the locking rules.

use std::cell::{Cell, RefCell};
use std::mem::take;

use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key};

use self::Field::{Bytes, Number};
use crate::fields::Fields;
use crate::v1::session_call::Call;
use crate::v1::session_event::Event;
use crate::v1::{
    Granted, LockRequest, Outcome, SessionCall, SessionEvent, SessionRequest, SessionResponse, UnlockRequest,
    UnlockResponse, Unlocked,
};

/// The tag of `calls` and `events`.
const ITEMS: u8 = 5;

/// Bound: calls or events whose memory a thread keeps.
const SPARE_ITEMS_MAX: usize = 128;

thread_local! {
    static SPARE_CALLS: Cell<Vec<SessionCall>> = const { Cell::new(Vec::new()) };
    /// The calls that a shorter request has not needed.
    static SURPLUS_CALLS: RefCell<Vec<SessionCall>> = const { RefCell::new(Vec::new()) };
    static SPARE_EVENTS: Cell<Vec<SessionEvent>> = const { Cell::new(Vec::new()) };
}

/// Lets the next request that this thread decodes use the memory of these calls, their keys and their request ids.
pub fn reuse_calls(calls: Vec<SessionCall>) {
    if (1..=SPARE_ITEMS_MAX).contains(&calls.capacity()) {
        SPARE_CALLS.set(calls);
    }
}

/// Keeps the memory of these events for [`new_events`].
pub fn reuse_events(mut events: Vec<SessionEvent>) {
    if (1..=SPARE_ITEMS_MAX).contains(&events.capacity()) {
        events.clear();
        SPARE_EVENTS.set(events);
    }
}

/// Returns an empty list, usually with the memory of an earlier one.
pub fn new_events() -> Vec<SessionEvent> {
    SPARE_EVENTS.take()
}

/// Decodes a request into the memory of earlier calls. Returns `None` if the message is invalid.
pub(crate) fn decode_request(request: &mut SessionRequest, bytes: &[u8]) -> Option<()> {
    let mut calls = SPARE_CALLS.take();
    let mut count = 0;
    merge(request, bytes, |request, field| {
        // A long call is left to `prost`, which appends it to `request.calls`. The following ones must stay behind it.
        let Bytes(ITEMS, bytes) = field else { return None };
        if !request.calls.is_empty() {
            return None;
        }
        if count == calls.len() {
            calls.push(SURPLUS_CALLS.with_borrow_mut(Vec::pop).unwrap_or_default());
        }
        count += 1;
        decode_call(calls.get_mut(count - 1)?, bytes)
    })?;
    SURPLUS_CALLS.with_borrow_mut(|surplus| {
        let room = SPARE_ITEMS_MAX - surplus.len();
        surplus.extend(calls.drain(count..).take(room));
    });
    calls.append(&mut request.calls);
    request.calls = calls;
    Some(())
}

/// Overwrites an earlier call with a decoded one, which reuses the memory of its key and its request id.
fn decode_call(call: &mut SessionCall, bytes: &[u8]) -> Option<()> {
    let (mut key, mut request_id) = match &mut call.call {
        Some(Call::Lock(lock)) => (take(&mut lock.key), take(&mut lock.request_id)),
        Some(Call::Unlock(unlock)) => (take(&mut unlock.key), take(&mut unlock.request_id)),
        _ => Default::default(),
    };
    key.clear();
    request_id.clear();
    call.id = 0;
    call.call = None;
    merge(call, bytes, |call, field| match (field, &mut call.call) {
        (Number(1, id), _) => {
            call.id = id;
            Some(())
        }
        (Bytes(2, bytes), empty @ None) => {
            let Call::Lock(lock) = empty.insert(Call::Lock(LockRequest::default())) else {
                return None;
            };
            lock.key = take(&mut key);
            lock.request_id = take(&mut request_id);
            merge(lock, bytes, lock_field)
        }
        (Bytes(3, bytes), empty @ None) => {
            let Call::Unlock(unlock) = empty.insert(Call::Unlock(UnlockRequest::default())) else {
                return None;
            };
            unlock.key = take(&mut key);
            unlock.request_id = take(&mut request_id);
            merge(unlock, bytes, unlock_field)
        }
        _ => None,
    })
}

/// Sets one of the usual fields of a lock request. Returns `None` to leave the field to `prost`.
fn lock_field(request: &mut LockRequest, field: Field<'_>) -> Option<()> {
    match field {
        Bytes(1, key) => str::from_utf8(key).ok()?.clone_into(&mut request.key),
        Bytes(3, id) => id.clone_into(&mut request.request_id),
        // An `Attach` that only contains its mode, whose key is 0x10.
        Bytes(4, [0x10, mode @ ..0x80]) => request.attach.get_or_insert_default().mode = (*mode).into(),
        Number(5, mode) => request.mode = mode as i32,
        Number(10, policy) => request.on_disconnect = policy as i32,
        Number(12, policy) => request.same_owner = policy as i32,
        Number(20, renews) => request.client_renews = renews != 0,
        Number(25, reports) => request.reports_detach = reports != 0,
        _ => return None,
    }
    Some(())
}

/// Sets one of the usual fields of an unlock. Returns `None` to leave the field to `prost`.
fn unlock_field(request: &mut UnlockRequest, field: Field<'_>) -> Option<()> {
    match field {
        Bytes(1, key) => str::from_utf8(key).ok()?.clone_into(&mut request.key),
        Number(3, token) => request.fencing_token = token,
        Bytes(4, id) => id.clone_into(&mut request.request_id),
        _ => return None,
    }
    Some(())
}

/// Decodes a response into the memory of earlier events. Returns `None` if the message is invalid.
pub(crate) fn decode_response(response: &mut SessionResponse, bytes: &[u8]) -> Option<()> {
    response.events = new_events();
    merge(response, bytes, |response, field| match field {
        Bytes(ITEMS, bytes) => {
            // Creates the event in its place, because it is large.
            response
                .events
                .resize_with(response.events.len() + 1, SessionEvent::default);
            merge(response.events.last_mut()?, bytes, event_field)
        }
        _ => None,
    })
}

/// Sets one of the usual fields of an event. Returns `None` to leave the field to `prost`.
fn event_field(event: &mut SessionEvent, field: Field<'_>) -> Option<()> {
    match (field, &event.event) {
        (Number(1, id), _) => event.id = id,
        (Number(2, as_of), _) => event.as_of = as_of,
        (Number(17, is_final), _) => event.is_final_grant = is_final != 0,
        (Bytes(4, bytes), None) => {
            let mut granted = Granted::default();
            merge(&mut granted, bytes, grant_field)?;
            event.event = Some(Event::Granted(granted));
        }
        (Bytes(10, []), _) => event.event = Some(Event::Unlocked(Unlocked {})),
        _ => return None,
    }
    Some(())
}

/// Sets one of the usual fields of a grant. Returns `None` to leave the field to `prost`.
fn grant_field(granted: &mut Granted, field: Field<'_>) -> Option<()> {
    match field {
        Number(1, ticket) => granted.ticket = ticket,
        Number(2, token) => granted.fencing_token = token,
        Number(3, token) => granted.lowest_valid = token,
        Number(5, count) => granted.hold_count = count as u32,
        Bytes(6, []) => {
            granted.waited.get_or_insert_default();
        }
        Bytes(7, []) => {
            granted.previous_outcome.get_or_insert_default();
        }
        _ => return None,
    }
    Some(())
}

/// The tag and the value of a field.
#[derive(Clone, Copy)]
enum Field<'a> {
    Number(u8, u64),
    Bytes(u8, &'a [u8]),
}

/// Merges fields into a message. `prost` gets each field for which `set` returns `None`, so it also finds all errors.
#[inline]
fn merge<M: Message>(
    message: &mut M,
    mut bytes: &[u8],
    mut set: impl FnMut(&mut M, Field<'_>) -> Option<()>,
) -> Option<()> {
    while !bytes.is_empty() {
        if let Some((field, rest)) = split_field(bytes)
            && set(message, field).is_some()
        {
            bytes = rest;
        } else {
            let (tag, wire_type) = decode_key(&mut bytes).ok()?;
            let context = DecodeContext::default();
            message.merge_field(tag, wire_type, &mut bytes, context).ok()?;
        }
    }
    Some(())
}

/// Returns the first field and the rest, if its tag and its length have one byte each, or it is a number of at most 63 bits with a small tag.
#[inline(always)]
fn split_field(bytes: &[u8]) -> Option<(Field<'_>, &[u8])> {
    match *bytes {
        [key @ ..0x80, length @ ..0x80, ref rest @ ..] if key & 7 == WireType::LengthDelimited as u8 => {
            let (content, rest) = rest.split_at_checked(length.into())?;
            Some((Bytes(key >> 3, content), rest))
        }
        // The tags from 16 to 31 have a second byte.
        [key @ 0x80..=0xff, 1, ref rest @ ..] | [key @ ..0x80, ref rest @ ..] if key & 7 == WireType::Varint as u8 => {
            let mut number = 0;
            for (index, &byte) in rest.iter().take(9).enumerate() {
                number |= u64::from(byte & 0x7f) << (7 * index);
                if byte < 0x80 {
                    return Some((Number(key >> 3, number), rest.get(index + 1..)?));
                }
            }
            None
        }
        _ => None,
    }
}

/// Encodes a response. Its events are removed, so that a later response can reuse their memory.
pub(crate) fn encode_response(response: &mut SessionResponse) -> Vec<u8> {
    let events = take(&mut response.events);
    let mut fields = Fields(Vec::with_capacity(64 + 48 * events.len()));
    response.encode_raw(&mut fields.0);
    for event in &events {
        fields.message(ITEMS.into(), |nested| encode_event(nested, event));
    }
    reuse_events(events);
    fields.0
}

fn encode_event<'a>(fields: &'a mut Fields, event: &SessionEvent) -> &'a mut Fields {
    fields.number(1, event.id);
    fields.number(2, event.as_of);
    fields.number(17, event.is_final_grant);
    if let Some(details) = &event.wait_details {
        fields.message(16, |nested| nested.merge(&**details));
    }
    match &event.event {
        Some(Event::Granted(granted)) => fields.message(4, |nested| encode_grant(nested, granted)),
        Some(Event::Unlocked(Unlocked {})) => fields.message(10, |empty| empty),
        Some(Event::Unlock(UnlockResponse {
            result,
            ended_by,
            hold_count,
            was_connected,
            released_by,
            outcome_was_required,
        })) => fields.message(11, |nested| {
            nested.signed(1, *result).signed(2, *ended_by);
            nested.number(3, *hold_count).number(4, *was_connected);
            nested.signed(5, *released_by).number(6, *outcome_was_required)
        }),
        Some(other) => {
            other.encode(&mut fields.0);
            fields
        }
        None => fields,
    }
}

fn encode_grant<'a>(fields: &'a mut Fields, granted: &Granted) -> &'a mut Fields {
    // Names all fields, so that a new one cannot be forgotten.
    let &Granted {
        ticket,
        fencing_token,
        lowest_valid,
        ttl,
        hold_count,
        waited,
        ref previous_outcome,
        max_hold_left,
        slot,
        ref member,
        ref members,
        has_pool,
    } = granted;
    fields.number(1, ticket);
    fields.number(2, fencing_token);
    fields.number(3, lowest_valid);
    fields.duration(4, ttl);
    fields.number(5, hold_count);
    fields.duration(6, waited);
    if let Some(Outcome { status, note }) = previous_outcome {
        fields.message(7, |nested| nested.signed(1, *status).text(2, note));
    }
    fields.duration(8, max_hold_left);
    fields.optional(9, slot);
    fields.text(10, member);
    for name in members {
        fields.bytes(11, Some(name.as_bytes()));
    }
    fields.number(12, has_pool)
}

#[cfg(test)]
mod tests {
    use prost_types::Duration;

    use super::*;

    /// Returns the message with each value of each of its bytes, and cut after each byte.
    fn variants(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        (0..bytes.len()).flat_map(move |at| {
            let (before, _) = bytes.split_at(at);
            let (_, after) = bytes.split_at(at + 1);
            (0..=u8::MAX)
                .map(move |byte| [before, &[byte], after].concat())
                .chain([before.to_vec()])
        })
    }

    /// Goal: valid and damaged requests have the same results as with `prost`.
    #[test]
    fn requests_are_decoded_as_by_prost() {
        let lock = LockRequest {
            key: "é/b".into(),
            request_id: vec![7; 16],
            on_disconnect: 2,
            mode: 2,
            same_owner: 1,
            client_renews: true,
            reports_detach: true,
            attach: Some(crate::v1::Attach { number: 0, mode: 1 }),
            ..Default::default()
        };
        let unlock = UnlockRequest {
            key: "a".into(),
            request_id: vec![8; 16],
            fencing_token: 1 << 50,
            ..Default::default()
        };
        let long = LockRequest {
            key: "k".repeat(128),
            ..Default::default()
        };
        let calls = [
            Call::Lock(lock.clone()),
            Call::Unlock(unlock),
            Call::Lock(long),
            Call::Lock(lock),
        ];
        let calls = calls.map(Some).map(|call| SessionCall { id: 300, call }).into();
        for bytes in variants(
            &SessionRequest {
                number: 2,
                calls,
                ..Default::default()
            }
            .encode_to_vec(),
        ) {
            let mut request = SessionRequest::default();
            let decoded = decode_request(&mut request, &bytes).map(|()| request);
            assert_eq!(decoded, SessionRequest::decode(bytes.as_slice()).ok(), "{bytes:?}");
            // Nothing of these calls may appear in the next ones.
            reuse_calls(decoded.unwrap_or_default().calls);
        }
    }

    /// Goal: valid and damaged responses have the same results as with `prost`, which also reads each of them as it was written.
    #[test]
    fn responses_are_encoded_and_decoded_as_by_prost() {
        for (id, status, note) in [(1, 1, ""), (u64::MAX, -1, ""), (0, 2, "note")] {
            let duration = |seconds| Some(Duration { seconds, nanos: status });
            let previous_outcome = Some(Outcome {
                status,
                note: note.into(),
            });
            let granted = Granted {
                ticket: id,
                fencing_token: id,
                lowest_valid: id,
                ttl: duration(-1),
                hold_count: u32::MAX,
                waited: duration(-2),
                previous_outcome,
                max_hold_left: duration(0),
                slot: Some(0),
                member: note.into(),
                members: vec![note.into(); note.len() / 2],
                has_pool: id == 0,
            };
            let unlock = UnlockResponse {
                result: status,
                was_connected: id == 1,
                released_by: status,
                outcome_was_required: id == 0,
                ..Default::default()
            };
            let events = [
                Event::Granted(granted),
                Event::Unlocked(Unlocked {}),
                Event::Unlock(unlock),
            ];
            let events = events
                .map(Some)
                .map(|event| SessionEvent {
                    id,
                    as_of: id,
                    event,
                    wait_details: (id == 0).then(Box::default),
                    is_final_grant: id == 1,
                })
                .into();
            let bytes = SessionResponse {
                seen: 2,
                events,
                ..Default::default()
            }
            .encode_to_vec();
            for bytes in variants(&bytes) {
                let mut response = SessionResponse::default();
                let decoded = decode_response(&mut response, &bytes).map(|()| response);
                assert_eq!(decoded, SessionResponse::decode(bytes.as_slice()).ok(), "{bytes:?}");
                let Some(response) = decoded else { continue };
                assert_eq!(
                    SessionResponse::decode(&*encode_response(&mut response.clone())),
                    Ok(response)
                );
            }
        }
    }
}
