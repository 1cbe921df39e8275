//! A round with a freeze and promotions.

use std::collections::BTreeMap;
use std::time::Duration;

use ticketlock_client::{Error, FreezeScope, Guard};
use ticketlock_history::Property;

use super::round::{Found, GrantedRequest, NAME, Round, Wanted, is_denied};

const FREEZE_DURATION: Duration = Duration::from_secs(30);
/// The checks only assume that a freeze lasts this long, because the servers' clocks may differ.
const FREEZE_RELIABLE: Duration = Duration::from_secs(20);
const REQUESTS: usize = 4;

/// A round's tickets, grouped by what the operator did with them.
#[derive(Default)]
struct Tickets {
    /// In the order of the queue.
    waiting: Vec<u64>,
    promoted: Vec<u64>,
    /// True if the first promoted ticket was not granted immediately, as during a pause. The second can then overtake
    /// it.
    has_first_waited: bool,
    /// The tickets that a promotion overtook and removed from the queue.
    skipped: Vec<u64>,
    /// The number of all tickets that the server says it has removed.
    skipped_total: u64,
}

/// Freezes the key, queues some requests, and promotes two of them. Only those two may be granted before the thaw, and
/// they must be granted first.
pub(super) async fn check(round: &mut Round<'_>) -> Result<Found, Error> {
    let scope = if round.random.below(2) == 0 {
        FreezeScope::Prefix(round.key.clone())
    } else {
        FreezeScope::Key(round.key.clone())
    };
    let reliable_until = round.clock.now() + FREEZE_RELIABLE;
    round.client.freeze(&scope, FREEZE_DURATION, NAME, NAME).await?;
    round.pause(round.ttl).await;
    let mut tickets = Tickets::default();
    for _ in 0..REQUESTS {
        tickets.waiting.extend(round.request(Wanted::WholeKey).await);
    }
    let mut held = Vec::new();
    for _ in 0..2 {
        let skips = round.random.below(3) == 0;
        promote_any(round, &mut tickets, skips).await?;
        held.extend(round.next_grant(round.ttl / 20).await.map(|granted| granted.guard));
    }
    held.extend(round.next_grant(round.ttl / 20).await.map(|granted| granted.guard));
    let early = held
        .iter()
        .map(Guard::ticket)
        .find(|ticket| !tickets.promoted.contains(ticket));
    if let Some(ticket) = early
        && round.clock.now() < reliable_until
    {
        let text = format!("ticket {ticket} was granted during a freeze without being promoted");
        return Ok(Some((Property::NothingLost, text)));
    }
    round.client.thaw(&scope, NAME, NAME).await?;
    // The tickets by their tokens, which show the order of the grants.
    let mut granted = BTreeMap::new();
    for guard in held {
        granted.insert(guard.fencing_token(), guard.ticket());
    }
    while let Some(GrantedRequest { guard, .. }) = round.next_grant(round.ttl).await {
        granted.insert(guard.fencing_token(), guard.ticket());
    }
    if round.clock.now() >= reliable_until {
        return Ok(None);
    }
    let granted: Vec<u64> = granted.into_values().collect();
    if let Some(found) = tickets.check_skipped(&granted) {
        return Ok(Some(found));
    }
    if round.was_suspended() {
        return Ok(None);
    }
    Ok(tickets.check_order(&granted).or(tickets.check_removals(round.removals)))
}

/// Promotes one of the waiting tickets, if there is one.
async fn promote_any(round: &Round<'_>, tickets: &mut Tickets, mut skips: bool) -> Result<(), Error> {
    if tickets.waiting.is_empty() {
        return Ok(());
    }
    let position = round.random.below(tickets.waiting.len() as u64) as usize;
    let ticket = tickets.waiting.remove(position);
    let promote = async |skips| {
        if skips {
            round
                .client
                .promote_skip_overtaken(&round.key, ticket, NAME, NAME)
                .await
        } else {
            round.client.promote(&round.key, ticket, NAME, NAME).await
        }
    };
    let result = match promote(skips).await {
        Err(error) if skips && is_denied(&error) => {
            skips = false;
            promote(skips).await?
        }
        result => result?,
    };
    if tickets.promoted.is_empty() {
        tickets.has_first_waited = result.as_ref().is_some_and(|promoted| !promoted.is_held);
    }
    tickets.promoted.push(ticket);
    if let Some(promoted) = result
        && skips
    {
        tickets.skipped.extend(tickets.waiting.drain(..position));
        tickets.skipped_total += promoted.skipped_total;
    }
    Ok(())
}

impl Tickets {
    /// Checks that the tickets were granted in the expected order. Requests that have ended or were sent again do not count.
    fn check_order(&self, granted: &[u64]) -> Found {
        let expected = [self.promoted.as_slice(), &self.waiting].concat();
        let position_in_queue = |ticket: &u64| {
            if self.has_first_waited && self.promoted.contains(ticket) {
                return Some(0);
            }
            expected.iter().position(|queued| queued == ticket)
        };
        if granted.iter().filter_map(position_in_queue).is_sorted() {
            return None;
        }
        let text = format!("tickets were granted in the order {granted:?}, but the queue was {expected:?}");
        Some((Property::Fifo, text))
    }

    fn check_skipped(&self, granted: &[u64]) -> Found {
        let ticket = granted.iter().find(|ticket| self.skipped.contains(ticket))?;
        let text = format!("ticket {ticket} was granted, although a promotion had skipped it");
        Some((Property::NothingLost, text))
    }

    /// Checks that promotions removed no more tickets than they overtook. The second promotion can also overtake the
    /// first.
    fn check_removals(&self, removals: usize) -> Found {
        let overtaken_max = self.skipped.len() + usize::from(!self.promoted.is_sorted());
        let removed = self.skipped_total.max(removals as u64);
        if removed <= overtaken_max as u64 {
            return None;
        }
        let text = format!("promotions skipped {removed} tickets, but the expected maximum is {overtaken_max}");
        Some((Property::NoLostWaiter, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: each check reports a violation exactly when its rule is broken.
    #[test]
    fn violations_are_found() {
        let tickets = Tickets {
            waiting: vec![2, 4],
            promoted: vec![3],
            skipped: vec![1],
            skipped_total: 1,
            has_first_waited: false,
        };
        assert!(tickets.check_order(&[3, 9, 4]).is_none());
        assert!(tickets.check_order(&[2, 3, 4]).is_some());
        assert!(tickets.check_skipped(&[3, 2, 4]).is_none());
        assert!(tickets.check_skipped(&[3, 1]).is_some());
        assert!(tickets.check_removals(1).is_none());
        assert!(tickets.check_removals(2).is_some());
    }
}
