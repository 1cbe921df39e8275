//! Rounds in which a pool changes while its members are in use.

use std::collections::BTreeSet;
use std::time::Duration;

use ticketlock_client::{Availability, Error, Outcome, PoolSize, RefusedReason};
use ticketlock_history::Property;
use tokio::time::sleep;

use super::round::{Found, GrantedRequest, NAME, Round, Wanted, is_refusal, unlock};

const MEMBERS: [&str; 4] = ["a", "b", "c", "d"];
const ANY_MEMBER: Wanted = Wanted::Members {
    permits: 1,
    capacity: 0,
};

/// One version of a pool's member list.
struct Definition {
    names: BTreeSet<&'static str>,
    /// The time from which this version is certain to have been replaced, or `Duration::MAX` for the current one.
    replaced_at: Duration,
}

/// What a holder has asked for, and what it has got.
#[derive(Debug)]
struct Holder {
    wanted: Wanted,
    sent_at: Duration,
    slot: Option<u32>,
    members: Vec<String>,
}

impl From<&GrantedRequest> for Holder {
    fn from(granted: &GrantedRequest) -> Self {
        Self {
            wanted: granted.wanted,
            sent_at: granted.sent_at,
            slot: granted.guard.slot(),
            members: granted.guard.members().to_vec(),
        }
    }
}

/// Changes a pool at random while its members are taken and released.
pub(super) async fn check_changes(round: &mut Round<'_>) -> Result<Found, Error> {
    let mut definitions = Vec::new();
    let mut held: Vec<GrantedRequest> = Vec::new();
    for _ in 0..4 {
        let mut names = BTreeSet::from(MEMBERS);
        names.retain(|_| round.random.below(2) == 0);
        // A pool needs at least one member.
        names.extend(MEMBERS.get(round.random.below(4) as usize));
        define(round, names, &mut definitions).await?;
        round.pause(round.ttl / if held.is_empty() { 2 } else { 100 }).await;
        for _ in 0..2 {
            let permits = 1 + round.random.below(2) as u32;
            let capacity = if round.random.below(3) == 0 { 2 } else { 0 };
            round.request(Wanted::Members { permits, capacity }).await;
        }
        while let Some(grant) = round.next_grant(round.ttl / 20).await {
            held.push(grant);
        }
        if let Some(found) = check_held(&held, &definitions) {
            return Ok(Some(found));
        }
        held.retain(|_| round.random.below(2) == 0);
    }
    round.cancel_requests().await;
    drop(held);
    sleep(round.ttl / 20).await;
    round.client.remove_pool(&round.key, NAME, NAME).await?;
    Ok(None)
}

/// Replaces all members of a pool while one holder has them. Nobody else uses the key, so each result is known.
pub(super) async fn check_replacement(round: &mut Round<'_>) -> Result<Found, Error> {
    let found = replace_members(round).await?;
    if found.is_none() {
        round.client.remove_pool(&round.key, NAME, NAME).await?;
    }
    Ok(found)
}

async fn replace_members(round: &mut Round<'_>) -> Result<Found, Error> {
    let both = |capacity| Wanted::Members { permits: 2, capacity };
    let mut definitions = Vec::new();
    let mut held = Vec::new();
    // The new members get the slots 2 and 3, because the earlier ones are still in use.
    for (names, wanted) in [(["a", "b"], both(0)), (["c", "d"], ANY_MEMBER)] {
        define(round, names.into(), &mut definitions).await?;
        if let Some(found) = take_free(round, wanted, &mut held, &definitions).await? {
            return Ok(Some(found));
        }
    }
    release_all(&mut held).await?;
    round.pause(round.ttl).await;
    if let Some(found) = take_free(round, both(2), &mut held, &definitions).await? {
        return Ok(Some(found));
    }
    release_all(&mut held).await?;
    for name in ["c", "d"] {
        let is_out = true;
        round.client.set_member(&round.key, name, is_out, NAME, NAME).await?;
    }
    for names in [["a", "c"], ["c", "d"]] {
        define(round, names.into(), &mut definitions).await?;
        round.pause(round.ttl / 2).await;
    }
    expect_none_free(round).await
}

async fn define(
    round: &Round<'_>,
    names: BTreeSet<&'static str>,
    definitions: &mut Vec<Definition>,
) -> Result<(), Error> {
    let members = PoolSize::Members(names.iter().map(|&name| name.to_owned()).collect());
    round.client.set_pool(&round.key, members, NAME, NAME).await?;
    if let Some(earlier) = definitions.last_mut() {
        earlier.replaced_at = round.clock.now();
    }
    let replaced_at = Duration::MAX;
    definitions.push(Definition { names, replaced_at });
    Ok(())
}

/// Acquires members that must be free, and adds the grant to `held`. The server must report the pool as free, and grant
/// the request immediately.
async fn take_free(
    round: &mut Round<'_>,
    wanted: Wanted,
    held: &mut Vec<GrantedRequest>,
    definitions: &[Definition],
) -> Result<Found, Error> {
    let availability = round.availability().await;
    // Also accept `Moving`: during a partition move, the request below fails or is resent.
    if !matches!(
        availability,
        Availability::Free | Availability::Moving | Availability::Unknown
    ) {
        let text = format!("the pool has a free member, but the server reports the pool as {availability:?}");
        return Ok(Some((Property::NoLostWaiter, text)));
    }
    let sent_at = round.clock.now();
    match round.lock(wanted).no_wait().await {
        Ok(guard) => held.push(GrantedRequest { wanted, sent_at, guard }),
        Err(error) if is_refusal(&error, RefusedReason::WouldWait) => {
            let text = format!("the pool has free members for {wanted:?}, but the request was rejected: {error}");
            return Ok(Some((Property::NoLostWaiter, text)));
        }
        Err(error) => return Err(error),
    }
    round.grants += 1;
    Ok(check_held(held, definitions))
}

/// Checks that no member can be acquired. All are out of service, including one that was removed and added again.
async fn expect_none_free(round: &Round<'_>) -> Result<Found, Error> {
    if round.availability().await == Availability::Free {
        let text = "all members are out of service, but the pool is reported as free".to_owned();
        return Ok(Some((Property::NothingLost, text)));
    }
    match round.lock(ANY_MEMBER).no_wait().await {
        Ok(guard) => {
            let text = format!(
                "all members are out of service, but a request got {:?}",
                guard.members()
            );
            Ok(Some((Property::NothingLost, text)))
        }
        Err(error) if is_refusal(&error, RefusedReason::WouldWait) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn release_all(held: &mut Vec<GrantedRequest>) -> Result<(), Error> {
    for granted in held.drain(..) {
        unlock(granted.guard, Outcome::default()).await?;
    }
    Ok(())
}

fn check_held(held: &[GrantedRequest], definitions: &[Definition]) -> Found {
    let certain = held.iter().filter(|granted| granted.guard.is_held());
    check_holders(&Vec::from_iter(certain.map(Holder::from)), definitions)
}

/// Checks the holders of a pool at one moment.
fn check_holders(holders: &[Holder], definitions: &[Definition]) -> Found {
    let mut members = BTreeSet::new();
    let mut slots = BTreeSet::new();
    for holder in holders {
        let Wanted::Members { permits, capacity } = holder.wanted else {
            continue;
        };
        let mut possible = definitions
            .iter()
            .filter(|definition| definition.replaced_at >= holder.sent_at);
        let has_all = |definition: &Definition| {
            holder
                .members
                .iter()
                .all(|name| definition.names.contains(name.as_str()))
        };
        let problem = if holder.members.len() != permits as usize {
            "a holder does not have one member for each permit"
        } else if !possible.any(has_all) {
            "a holder has a member that was removed from the pool before the lock was requested"
        } else if capacity > 0 && holder.slot >= Some(capacity) {
            "a holder's slot number is too high for the capacity that the holder requested"
        } else if !slots.insert(holder.slot) || !holder.members.iter().all(|name| members.insert(name)) {
            "a member or a slot has two holders"
        } else {
            continue;
        };
        return Some((Property::MutualExclusion, format!("{problem}: {holders:?}")));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a holder that requested two permits with capacity 2 at the time `second`.
    fn holder(second: u64, slot: u32, members: &[&str]) -> Holder {
        Holder {
            wanted: Wanted::Members {
                permits: 2,
                capacity: 2,
            },
            sent_at: Duration::from_secs(second),
            slot: Some(slot),
            members: members.iter().map(|&name| name.to_owned()).collect(),
        }
    }

    /// Goal: each check reports a violation exactly when its rule is broken.
    #[test]
    fn violations_are_found() {
        let definition = |names: [&'static str; 3], replaced_at| Definition {
            names: names.into(),
            replaced_at,
        };
        let definitions = [
            definition(["a", "b", "e"], Duration::from_secs(2)),
            definition(["b", "c", "d"], Duration::MAX),
        ];
        let is_violation = |second| check_holders(&[holder(1, 0, &["a", "b"]), second], &definitions).is_some();
        assert!(!is_violation(holder(3, 1, &["c", "d"])));
        assert!(is_violation(holder(3, 1, &["c"])));
        assert!(is_violation(holder(3, 1, &["c", "b"])));
        assert!(is_violation(holder(3, 1, &["c", "c"])));
        assert!(is_violation(holder(3, 1, &["c", "e"])));
        assert!(is_violation(holder(3, 0, &["c", "d"])));
        assert!(is_violation(holder(3, 2, &["c", "d"])));
    }
}
