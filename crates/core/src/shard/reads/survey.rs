//! Finds the keys with the longest holds and waits for the overview, at a cost that does not depend on the number of
//! keys.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use crate::shard::lock::state::{Key, Ticket};
use crate::shard::{Shard, Totals};
use crate::types::Time;

/// How many times cheaper it is to check a key through an index (`holds` or `contended_keys`) than through
/// `page_of_keys`.
const INDEX_FACTOR: usize = 4;

/// A summary of a shard's keys under one prefix. A key can appear more than once in a list.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    pub totals: Totals,
    /// False if the totals cover only some of the keys.
    pub are_totals_exact: bool,
    /// Keys with their hold durations, in no particular order. Includes the keys that clients have held the longest.
    pub holds: Vec<(Duration, Arc<str>)>,
    /// Like `holds`, for how long the ticket at the head of each queue has waited.
    pub waits: Vec<(Duration, Arc<str>)>,
    /// False if longer holds or waits may be missing.
    pub are_lists_exact: bool,
    /// The keys with a manual hold, which may still be queued.
    pub manual: Vec<Arc<str>>,
}

impl Shard {
    /// Finds the `limit` longest holds and waits under a prefix. If the prefix is empty or matches more than `keys_max`
    /// keys, the search is limited to the shard's oldest holds and some of its contended keys.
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
            if let Some(held) = self.oldest_hold_duration(key, now) {
                survey.holds.push((held, key.name.clone()));
            }
        }

        let has_all_keys = !prefix.is_empty() && keys.len() <= keys_max;
        survey.are_totals_exact = has_all_keys;
        survey.are_lists_exact = has_all_keys;
        if prefix.is_empty() {
            survey.totals = self.totals();
            survey.are_totals_exact = true;
        }

        if !has_all_keys {
            let searched = keys_max * INDEX_FACTOR;
            let oldest = self.oldest_holds(prefix, searched, now);
            let has_all_holds = oldest.len() >= limit || self.holds.len() <= searched as u64;
            survey.are_lists_exact = has_all_holds && self.contended_keys.len() <= searched;
            for (held, key) in oldest {
                survey.holds.push((held, key.name.clone()));
            }
            for &index in self.contended_keys.iter().take(searched) {
                let key = &self.keys[index];
                if key.name.starts_with(prefix) {
                    keys.push(key);
                }
            }
        }

        for key in keys {
            if let Some(waited) = self.head_wait_duration(key, now) {
                survey.waits.push((waited, key.name.clone()));
            }
        }

        let manual = self.manual_tickets.iter().map(|&index| &self.tickets[index].spec.key);
        survey.manual = manual
            .filter(|key| key.starts_with(prefix))
            .take(limit)
            .cloned()
            .collect();
        survey
    }

    /// Scans the shard's `searched` oldest client holds, and returns the keys that match the prefix, each with the
    /// duration of its longest hold.
    fn oldest_holds(&self, prefix: &str, searched: usize, now: Time) -> Vec<(Duration, &Key)> {
        let client_holds = self.holds.iter(&self.tickets).filter_map(|(_, ticket)| {
            let held = client_hold_duration(ticket, now)?;
            Some((held, &self.keys[ticket.key]))
        });
        let mut oldest: Vec<_> = client_holds
            .take(searched)
            .filter(|(_, key)| key.name.starts_with(prefix))
            .collect();
        // List a key with several holders only once.
        oldest.sort_by_key(|(held, key)| (key.hash, Reverse(*held)));
        oldest.dedup_by_key(|(_, key)| &key.name);
        oldest
    }

    /// Returns the age of the key's oldest hold that is not manual, or `None` if there is none.
    #[must_use]
    pub fn held_for(&self, key: &str, now: Time) -> Option<Duration> {
        self.oldest_hold_duration(&self.keys[self.find_key(key)?], now)
    }

    /// Like [`Shard::held_for`]. Holders are sorted by token, so the oldest come first.
    pub(crate) fn oldest_hold_duration(&self, key: &Key, now: Time) -> Option<Duration> {
        let mut holders = key.holders.iter(&self.tickets);
        holders.find_map(|(_, ticket)| client_hold_duration(ticket, now))
    }

    /// Returns how long the ticket at the head of the queue has waited.
    pub(crate) fn head_wait_duration(&self, key: &Key, now: Time) -> Option<Duration> {
        let head = key.queue.head()?;
        Some(now.since(self.tickets[head].wait.since))
    }
}

/// Returns how long a client has held its lock. Manual holds are excluded, because they are meant to be long.
fn client_hold_duration(ticket: &Ticket, now: Time) -> Option<Duration> {
    if ticket.spec.is_manual {
        return None;
    }
    let hold = ticket.hold.as_ref()?;
    Some(now.since(hold.since))
}
