//! Groups the events of a history by key and request, as the checks need them.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::{Event, EventKind, Mode, Property, Time, UnlockAnswer, Violation};

/// Everything that clients observed about one key.
#[derive(Debug)]
pub struct KeyHistory {
    pub(crate) name: Arc<str>,
    /// Granted requests in the order of their tokens, then those that were never granted.
    pub(crate) requests: Vec<LockAttempt>,
    pub(crate) reads: Vec<ReadResponse>,
}

/// One logical lock request. A request that was granted under several tokens has one entry for each of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockAttempt {
    pub id: u64,
    pub mode: Mode,
    /// The time when the request was first sent.
    pub requested_at: Time,
    /// The time when the client was first notified that it is in the queue.
    pub queued_at: Option<Time>,
    pub hold: Option<Hold>,
    /// True if the request was granted under a smaller token before.
    pub is_repeated_grant: bool,
    pub leaving_at: Option<Time>,
    pub refused_at: Option<Time>,
    pub was_interrupted: bool,
}

/// The client's observations of a lock that it was granted.
#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub token: u64,
    /// The time when the client was first notified of the grant.
    pub granted_at: Time,
    /// The latest time until which the client considered the lock as held.
    pub valid_until: Time,
    /// The time when the first unlock request was sent.
    pub unlocking_at: Option<Time>,
    pub unlock_requests: usize,
    pub unlock_answers: Vec<(Time, UnlockAnswer)>,
    /// The time when the server reported the loss. Not set if the client had already sent an unlock request.
    pub lost_at: Option<Time>,
    pub gave_up_at: Option<Time>,
}

impl Hold {
    /// The earliest instant at which the hold can have ended.
    ///
    /// A hold that an unlock request released lasted at least until that request was sent. Otherwise, if the lease was
    /// already over when the client was notified of the grant, the hold can have ended at any time.
    pub fn earliest_end(&self) -> Time {
        if let (Some(unlocking_at), Some(_)) = (self.unlocking_at, self.released_at()) {
            return unlocking_at;
        }
        if self.valid_until <= self.granted_at {
            return Time::ZERO;
        }
        let ends = [self.unlocking_at, self.lost_at, self.gave_up_at];
        ends.into_iter().flatten().fold(self.valid_until, Time::min)
    }

    /// The time of the first answer that confirmed an unlock.
    pub fn released_at(&self) -> Option<Time> {
        let released = |(at, answer): &(Time, UnlockAnswer)| (*answer == UnlockAnswer::Released).then_some(*at);
        self.unlock_answers.iter().filter_map(released).min()
    }
}

/// The tokens that a read returned.
#[derive(Clone, Debug)]
pub(crate) struct ReadResponse {
    pub sent_at: Time,
    pub received_at: Time,
    pub tokens: Vec<u64>,
}

impl KeyHistory {
    pub(crate) fn violation(&self, property: Property, at: Time, text: String) -> Violation {
        Violation {
            property,
            key: Arc::clone(&self.name),
            at,
            text,
        }
    }

    /// Granted requests in the order of their tokens.
    pub(crate) fn holds(&self) -> impl DoubleEndedIterator<Item = (&LockAttempt, &Hold)> {
        self.requests
            .iter()
            .filter_map(|request| Some((request, request.hold.as_ref()?)))
    }
}

pub(crate) fn group_by_key(events: &[Event]) -> Vec<KeyHistory> {
    let mut order: Vec<&Event> = events.iter().collect();
    order.sort_by(|a, b| (&a.key, a.request, a.at).cmp(&(&b.key, b.request, b.at)));
    let mut keys: Vec<KeyHistory> = Vec::new();
    for of_request in order.chunk_by(|a, b| a.key == b.key && a.request == b.request) {
        let Some(first) = of_request.first() else { continue };
        if keys.last().is_none_or(|key| key.name != first.key) {
            keys.push(KeyHistory {
                name: Arc::clone(&first.key),
                requests: Vec::new(),
                reads: Vec::new(),
            });
        }
        if let Some(key) = keys.last_mut() {
            add_request(of_request, key);
        }
    }
    for key in &mut keys {
        let token = |request: &LockAttempt| request.hold.as_ref().map_or(u64::MAX, |hold| hold.token);
        key.requests.sort_by_key(|request| (token(request), request.id));
        key.reads.sort_by_key(|read| read.sent_at);
    }
    keys
}

/// Adds one request to the history of its key. `events` are those of the request, in chronological order.
fn add_request(events: &[&Event], key: &mut KeyHistory) {
    let mut request = LockAttempt::default();
    let mut requested_at = None;
    let mut holds: BTreeMap<u64, Hold> = BTreeMap::new();
    let mut latest = None;
    for event in events {
        let at = event.at;
        match &event.kind {
            EventKind::Read { sent_at, tokens } => key.reads.push(ReadResponse {
                sent_at: *sent_at,
                received_at: at,
                tokens: tokens.clone(),
            }),
            EventKind::Requested(mode) => {
                request.mode = *mode;
                requested_at.get_or_insert(at);
            }
            EventKind::Queued => keep_first(&mut request.queued_at, at),
            EventKind::Leaving => keep_first(&mut request.leaving_at, at),
            EventKind::Refused => keep_first(&mut request.refused_at, at),
            EventKind::Interrupted => request.was_interrupted = true,
            EventKind::Granted { token, valid_until } => {
                latest = Some(*token);
                let granted = Hold {
                    token: *token,
                    granted_at: at,
                    valid_until: *valid_until,
                    unlocking_at: None,
                    unlock_requests: 0,
                    unlock_answers: Vec::new(),
                    lost_at: None,
                    gave_up_at: None,
                };
                let hold = holds.entry(*token).or_insert(granted);
                hold.valid_until = hold.valid_until.max(*valid_until);
            }
            of_hold => {
                if let Some(hold) = latest.and_then(|token| holds.get_mut(&token)) {
                    update_hold(hold, at, of_hold);
                }
            }
        }
    }
    let Some(requested_at) = requested_at else { return };
    request.id = events.first().map_or(0, |event| event.request);
    request.requested_at = requested_at;
    if holds.is_empty() {
        key.requests.push(request);
        return;
    }
    for (index, hold) in holds.into_values().enumerate() {
        key.requests.push(LockAttempt {
            hold: Some(hold),
            is_repeated_grant: index > 0,
            ..request.clone()
        });
    }
}

/// Records the time of an event, unless the same event has occurred before.
fn keep_first(first: &mut Option<Time>, at: Time) {
    first.get_or_insert(at);
}

/// Applies an event that follows the grant of `hold`.
fn update_hold(hold: &mut Hold, at: Time, kind: &EventKind) {
    match kind {
        EventKind::StillHeld { valid_until } => hold.valid_until = hold.valid_until.max(*valid_until),
        EventKind::Unlocking => {
            hold.unlocking_at.get_or_insert(at);
            hold.unlock_requests += 1;
        }
        EventKind::Unlocked(answer) => hold.unlock_answers.push((at, *answer)),
        EventKind::Lost if hold.unlocking_at.is_none() => keep_first(&mut hold.lost_at, at),
        EventKind::GaveUp => keep_first(&mut hold.gave_up_at, at),
        _ => {}
    }
}
