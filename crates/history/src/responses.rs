//! Checks that compare single responses with what clients knew before.

use alloc::format;
use alloc::vec::Vec;

use crate::key_history::{Hold, KeyHistory};
use crate::{Mode, Property, Time, UnlockAnswer, Violation};

/// I4. Finds tokens that the server no longer knows, unlocks that were undone, and holds that are missing in a read.
#[must_use]
pub fn nothing_lost(key: &KeyHistory) -> Vec<Violation> {
    let mut found = Vec::new();
    for (_, hold) in key.holds() {
        let unknown = hold
            .unlock_answers
            .iter()
            .find(|(_, answer)| *answer == UnlockAnswer::NotFound);
        if let Some((at, _)) = unknown {
            let text = format!(
                "token {} was granted, but the server had no record of that token when the client unlocked",
                hold.token
            );
            found.push(key.violation(Property::NothingLost, *at, text));
        }
    }
    found.extend(check_reads(key));
    found
}

/// Reads must show every lock that is certainly held, and no lock that was released before.
fn check_reads(key: &KeyHistory) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut by_token: Vec<&Hold> = key.holds().map(|(_, hold)| hold).collect();
    by_token.sort_by_key(|hold| hold.token);
    let mut modes: Vec<(u64, Mode)> = key.holds().map(|(request, hold)| (hold.token, request.mode)).collect();
    modes.sort_by_key(|(token, _)| *token);
    let mut by_time = by_token.clone();
    by_time.sort_by_key(|hold| hold.granted_at);
    for read in &key.reads {
        for token in &read.tokens {
            let hold = by_token.binary_search_by_key(token, |hold| hold.token);
            let released_at = hold.ok().and_then(|index| by_token.get(index)?.released_at());
            if released_at.is_some_and(|released_at| released_at < read.sent_at) {
                let text = format!("a read shows the lock with token {token} as held after its release");
                found.push(key.violation(Property::NothingLost, read.received_at, text));
            }
        }
        let is_exclusive = |token: &&u64| {
            let index = modes.binary_search_by_key(*token, |(token, _)| *token);
            index.is_ok_and(|index| modes.get(index).is_some_and(|(_, mode)| *mode == Mode::Exclusive))
        };
        if read.tokens.len() > 1
            && let Some(token) = read.tokens.iter().find(is_exclusive)
        {
            let text = format!("a read shows other holders alongside the exclusive holder with token {token}");
            found.push(key.violation(Property::MutualExclusion, read.received_at, text));
        }
        // The latest hold whose client was notified before the read was sent.
        let granted_before = by_time.partition_point(|hold| hold.granted_at <= read.sent_at);
        let latest = granted_before.checked_sub(1).and_then(|index| by_time.get(index));
        if let Some(hold) = latest
            && read.received_at <= hold.earliest_end()
            && !read.tokens.contains(&hold.token)
        {
            let text = format!(
                "the lock with token {} is held, but a read does not show that holder",
                hold.token
            );
            found.push(key.violation(Property::NothingLost, read.received_at, text));
        }
    }
    found
}

/// I5. Finds holds that the server ended before their leases, without an unlock by their clients.
#[must_use]
pub fn lease_kept(key: &KeyHistory) -> Vec<Violation> {
    let mut found = Vec::new();
    for (_, hold) in key.holds() {
        if let Some(lost_at) = hold.lost_at.filter(|lost_at| *lost_at < hold.valid_until) {
            let text = format!("the lock with token {} was lost before its lease expired", hold.token);
            found.push(key.violation(Property::LeaseKept, lost_at, text));
            continue;
        }
        // If several unlock requests were sent, an earlier one may have released the lock.
        if hold.unlock_requests != 1 {
            continue;
        }
        let Some(unlocking_at) = hold.unlocking_at else {
            continue;
        };
        let [(at, answer)] = hold.unlock_answers.as_slice() else {
            continue;
        };
        if *answer == UnlockAnswer::AlreadyReleased && *at < hold.valid_until && unlocking_at < hold.valid_until {
            let text = format!(
                "the lock with token {} was no longer held at unlock, although its lease had not expired",
                hold.token
            );
            found.push(key.violation(Property::LeaseKept, *at, text));
        }
    }
    found
}

/// I7. Finds tokens that two unlock requests released, and requests that were granted twice.
#[must_use]
pub fn exactly_once(key: &KeyHistory) -> Vec<Violation> {
    let mut found = Vec::new();
    for (request, hold) in key.holds() {
        let mut released = hold
            .unlock_answers
            .iter()
            .filter(|(_, answer)| *answer == UnlockAnswer::Released);
        if let Some((at, _)) = released.nth(1) {
            let text = format!("the lock with token {} was released twice", hold.token);
            found.push(key.violation(Property::ExactlyOnce, *at, text));
        }
        if request.is_repeated_grant && !request.was_interrupted {
            let text = format!("request {} was granted again, with token {}", request.id, hold.token);
            found.push(key.violation(Property::ExactlyOnce, hold.granted_at, text));
        }
    }
    found
}

/// I6. Finds requests without a final response. Only valid for a history that is [complete](crate::History::complete).
#[must_use]
pub fn no_lost_waiter(key: &KeyHistory) -> Vec<Violation> {
    let left = key.requests.iter().filter(|request| {
        request.hold.is_none()
            && request.refused_at.is_none()
            && request.leaving_at.is_none()
            && !request.was_interrupted
    });
    left.map(|request| {
        let at: Time = request.queued_at.unwrap_or(request.requested_at);
        let text = format!("request {} was neither granted nor rejected", request.id);
        key.violation(Property::NoLostWaiter, at, text)
    })
    .collect()
}
