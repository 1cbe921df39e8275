//! Finds the keys that people want to see first, with an amount of work that does not depend on the number of keys.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::shard::state::{Key, Ticket};
use crate::shard::{Shard, Totals};
use crate::types::Time;

/// Checking a key in an index is this much cheaper than reading one of a page.
const INDEX_FACTOR: usize = 4;

/// The keys of a shard that begin with a prefix. A key can appear several times in a list.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    pub totals: Totals,
    /// False if the totals only count some of the keys.
    pub are_totals_exact: bool,
    /// Contains the keys that clients have held for the longest time, with this time, in any order.
    pub holds: Vec<(Duration, Arc<str>)>,
    /// The same for the waits of the first tickets in the queues.
    pub waits: Vec<(Duration, Arc<str>)>,
    /// False if longer holds or waits may be missing.
    pub are_lists_exact: bool,
    /// The keys with a manual hold, which may still wait.
    pub manual: Vec<Arc<str>>,
}

impl Shard {
    /// Finds the `limit` longest holds and waits. If more than `keys_max` keys have the prefix, it only searches among the oldest holds of
    /// the shard and some of its contended keys.
    #[must_use]
    pub fn survey(&self, prefix: &str, limit: usize, keys_max: usize, now: Time) -> Survey {
        let mut survey = Survey::default();
        let mut keys = Vec::new();
        if !prefix.is_empty() {
            keys = self.page_of_keys(prefix, None, keys_max + 1);
        }
        for key in &keys {
            survey.totals.keys += 1;
            survey.totals.holders += key.holders.len();
            survey.totals.waiters += key.queue.len();
            survey
                .holds
                .extend(self.hold_of(key, now).map(|held| (held, key.name.clone())));
        }
        let is_complete = !prefix.is_empty() && keys.len() <= keys_max;
        (survey.are_totals_exact, survey.are_lists_exact) = (is_complete, is_complete);
        if prefix.is_empty() {
            (survey.totals, survey.are_totals_exact) = (self.totals(), true);
        }
        if !is_complete {
            let (searched, has_prefix) = (keys_max * INDEX_FACTOR, |key: &&Key| key.name.starts_with(prefix));
            let holds = self.holds.iter(&self.tickets);
            let holds = holds.filter_map(|(_, ticket)| Some((client_hold(ticket, now)?, &self.keys[ticket.key])));
            let mut oldest: Vec<_> = holds.take(searched).filter(|it| has_prefix(&it.1)).collect();
            // The holders of a shared key count once.
            oldest.sort_by_key(|(held, key)| (key.hash, core::cmp::Reverse(*held)));
            oldest.dedup_by_key(|(_, key)| &key.name);
            let has_all_holds = oldest.len() >= limit || self.holds.len() <= searched as u64;
            survey.are_lists_exact = has_all_holds && self.contended_keys.len() <= searched;
            survey
                .holds
                .extend(oldest.into_iter().map(|(held, key)| (held, key.name.clone())));
            let contended = self.contended_keys.iter().take(searched);
            keys.extend(contended.map(|&key| &self.keys[key]).filter(has_prefix));
        }
        let waits = keys
            .iter()
            .filter_map(|key| Some((self.wait_of(key, now)?, key.name.clone())));
        survey.waits = waits.collect();
        let manual = self.manual_tickets.iter().map(|&it| &self.tickets[it].spec.key);
        survey.manual = manual
            .filter(|key| key.starts_with(prefix))
            .take(limit)
            .cloned()
            .collect();
        survey
    }

    /// Returns the time for which the oldest holder of a key has held it, unless that is a manual hold.
    #[must_use]
    pub fn held_for(&self, key: &str, now: Time) -> Option<Duration> {
        self.hold_of(&self.keys[self.find_key(key)?], now)
    }

    /// Holders are sorted by token, so the first one is the oldest.
    pub(crate) fn hold_of(&self, key: &Key, now: Time) -> Option<Duration> {
        client_hold(&self.tickets[key.holders.head()?], now)
    }

    pub(crate) fn wait_of(&self, key: &Key, now: Time) -> Option<Duration> {
        Some(now.since(self.tickets[key.queue.head()?].wait.since))
    }
}

/// A manual hold is long on purpose.
fn client_hold(ticket: &Ticket, now: Time) -> Option<Duration> {
    let hold = ticket.hold.as_ref().filter(|_| !ticket.is_manual)?;
    Some(now.since(hold.since))
}
