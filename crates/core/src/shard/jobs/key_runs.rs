//! One key's runs, with the indexes that let a request find what it needs without scanning them (rules R1, R7).

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::job::{DaysOfUse, Run};
use crate::types::Token;

const FIRST_TOKEN: Token = Token(0);
const LAST_TOKEN: Token = Token(u64::MAX);

/// Invariant: each run is in exactly one of `plain`, `unprotected`, `unpinned` and `pinned`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyRuns {
    /// Sorted by token.
    runs: Vec<Arc<Run>>,
    /// The successes, by the `once` ID of their request. Includes IDs that an operator has cleared.
    by_id: BTreeSet<(Arc<str>, Token)>,
    /// The successes, by their `sequence`.
    by_sequence: BTreeSet<(u64, Token)>,
    /// The runs with neither an ID nor a correction.
    plain: BTreeSet<Token>,
    /// The IDs that are not protected, and the other corrected runs. A corrected run outlasts the plain ones because
    /// the key's previous partition may still have the uncorrected copy.
    unprotected: BTreeSet<Token>,
    /// The protected IDs that can lose their protection at a ceiling, by [`Run::last_requested`].
    unpinned: BTreeSet<(u64, Token)>,
    /// The other protected IDs, in the same order.
    pinned: BTreeSet<(u64, Token)>,
    /// The number of distinct minutes in `unpinned`.
    unpinned_minutes: usize,
    /// The number of runs with an ID.
    ids: usize,
    /// The number of runs with `follows_gap`.
    gaps: usize,
    days: DaysOfUse,
}

impl KeyRuns {
    pub(crate) fn all(&self) -> &[Arc<Run>] {
        &self.runs
    }

    /// Returns the last `count` runs.
    pub(crate) fn recent(&self, count: usize) -> &[Arc<Run>] {
        &self.runs[self.runs.len().saturating_sub(count)..]
    }

    pub(crate) fn get(&self, token: Token) -> Option<&Arc<Run>> {
        Some(&self.runs[self.position(token).ok()?])
    }

    fn position(&self, token: Token) -> Result<usize, usize> {
        self.runs.binary_search_by_key(&token, |run| run.token)
    }

    /// Returns the successes whose request had this `once` ID, latest first.
    pub(crate) fn requested_as(&self, id: &Arc<str>) -> impl Iterator<Item = &Arc<Run>> + use<'_> {
        let entries = self
            .by_id
            .range((Arc::clone(id), FIRST_TOKEN)..=(Arc::clone(id), LAST_TOKEN));
        entries.rev().filter_map(|(_, token)| self.get(*token))
    }

    /// Returns the latest success with this `once` ID, unless an operator has cleared it.
    pub(crate) fn success_of(&self, id: &Arc<str>) -> Option<&Arc<Run>> {
        self.requested_as(id).find(|run| run.has_id())
    }

    /// Returns the successes with a higher `sequence` than `number`.
    pub(crate) fn successes_above(&self, number: u64) -> impl Iterator<Item = &Arc<Run>> {
        let entries = self.by_sequence.range((number, LAST_TOKEN)..);
        entries.filter_map(|(_, token)| self.get(*token))
    }

    /// Returns the success with the highest `sequence`. In a tie, the latest run wins.
    pub(crate) fn highest_success(&self) -> Option<&Arc<Run>> {
        let (_, token) = self.by_sequence.last()?;
        self.get(*token)
    }

    /// Like `latest_id`, this passes over only plain runs and corrected ones, however many IDs the key has.
    pub(crate) fn latest_success(&self) -> Option<&Arc<Run>> {
        self.runs.iter().rfind(|run| run.has_finished_its_work())
    }

    pub(crate) fn latest_id(&self) -> Option<&Arc<Run>> {
        self.runs.iter().rfind(|run| run.has_id())
    }

    /// Returns the failed runs, oldest first.
    pub(crate) fn failures(&self) -> impl DoubleEndedIterator<Item = &Arc<Run>> {
        let plain = self.plain.iter().filter_map(|token| self.get(*token));
        plain.filter(|run| run.is_failure())
    }

    /// Returns true if a run can cause later jobs to be skipped, or has a correction. If a correction were evicted,
    /// moving the key to another partition could restore the uncorrected success.
    pub(crate) fn is_binding(&self) -> bool {
        !self.by_id.is_empty() || !self.by_sequence.is_empty()
    }

    pub(crate) fn has_gap(&self) -> bool {
        self.gaps > 0
    }

    pub(crate) fn days(&self) -> DaysOfUse {
        self.days
    }

    pub(crate) fn id_count(&self) -> usize {
        self.ids
    }

    pub(crate) fn pinned_count(&self) -> usize {
        self.pinned.len()
    }

    pub(crate) fn protected_count(&self) -> usize {
        self.pinned.len() + self.unpinned.len()
    }

    pub(crate) fn unpinned_minutes(&self) -> usize {
        self.unpinned_minutes
    }

    pub(crate) fn is_pinned(&self, run: &Run) -> bool {
        self.pinned.contains(&(run.last_requested(), run.token))
    }

    /// Adds a run. If it replaces a run with the same token, returns the old run.
    pub(crate) fn insert(&mut self, run: Arc<Run>) -> Option<Arc<Run>> {
        self.days = self.days.max(run.days);
        match self.position(run.token) {
            Ok(position) => {
                let earlier = core::mem::replace(&mut self.runs[position], Arc::clone(&run));
                self.remove_from_indexes(&earlier);
                self.add_to_indexes(&run);
                Some(earlier)
            }
            Err(position) => {
                self.add_to_indexes(&run);
                self.runs.insert(position, run);
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, token: Token) -> Option<Arc<Run>> {
        let run = self.runs.remove(self.position(token).ok()?);
        self.remove_from_indexes(&run);
        Some(run)
    }

    fn add_to_indexes(&mut self, run: &Run) {
        self.ids += usize::from(run.has_id());
        self.gaps += usize::from(run.follows_gap);
        if run.is_success() {
            let id = run.requested_job().once.clone();
            self.by_id.extend(id.map(|id| (id, run.token)));
            self.by_sequence
                .extend(run.job.sequence.map(|number| (number, run.token)));
        }

        let requested = run.last_requested();
        if run.has_id() && run.is_pinned {
            self.pinned.insert((requested, run.token));
        } else if run.has_id() {
            self.unpinned_minutes += usize::from(!self.has_unpinned_in_minute_of(requested));
            self.unpinned.insert((requested, run.token));
        } else if run.correction.is_some() {
            self.unprotected.insert(run.token);
        } else {
            self.plain.insert(run.token);
        }
    }

    fn remove_from_indexes(&mut self, run: &Run) {
        self.ids -= usize::from(run.has_id());
        self.gaps -= usize::from(run.follows_gap);
        if let Some(id) = &run.requested_job().once {
            self.by_id.remove(&(Arc::clone(id), run.token));
        }
        if let Some(number) = run.job.sequence {
            self.by_sequence.remove(&(number, run.token));
        }

        self.remove_protected((run.last_requested(), run.token));
        self.unprotected.remove(&run.token);
        self.plain.remove(&run.token);
    }

    fn remove_protected(&mut self, (requested, token): (u64, Token)) {
        self.pinned.remove(&(requested, token));
        if self.unpinned.remove(&(requested, token)) {
            self.unpinned_minutes -= usize::from(!self.has_unpinned_in_minute_of(requested));
        }
    }

    fn has_unpinned_in_minute_of(&self, unix_seconds: u64) -> bool {
        let minute = unix_seconds / 60;
        let next = self.unpinned.range((minute * 60, FIRST_TOKEN)..).next();
        next.is_some_and(|(requested, _)| requested / 60 == minute)
    }

    fn oldest_protected(&self) -> Option<(u64, Token)> {
        self.pinned
            .first()
            .into_iter()
            .chain(self.unpinned.first())
            .min()
            .copied()
    }

    /// Returns the Unix time at which the next ID loses its protection unless the key is used again, or `None` if no ID
    /// is protected.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        let (requested, _) = self.oldest_protected()?;
        Some(self.days.protection_end(requested, self.runs.last()?.unix_seconds))
    }

    /// Ends the protection of up to `count_max` IDs for which it has expired.
    pub(crate) fn expire(&mut self, unix_seconds: u64, count_max: usize) {
        for _ in 0..count_max {
            if self.next_expiry().is_none_or(|expiry| expiry > unix_seconds) {
                return;
            }
            self.unprotect(self.oldest_protected());
        }
    }

    /// Ends the protection of the oldest unpinned ID, if there is one.
    pub(crate) fn unprotect_oldest_unpinned(&mut self) {
        self.unprotect(self.unpinned.first().copied());
    }

    fn unprotect(&mut self, entry: Option<(u64, Token)>) {
        if let Some((requested, token)) = entry {
            self.remove_protected((requested, token));
            self.unprotected.insert(token);
        }
    }

    /// Returns the oldest evictable run. IDs and corrected runs are spared unless there are more than `ids_max`
    /// unprotected ones.
    pub(crate) fn excess_run(&self, recent: usize, ids_max: usize) -> Option<Token> {
        let plain = self.oldest_evictable(&self.plain, recent);
        if self.unprotected.len() <= ids_max {
            return plain;
        }
        plain
            .into_iter()
            .chain(self.oldest_evictable(&self.unprotected, recent))
            .min()
    }

    /// Returns the oldest evictable run in `unprotected`, and the number of such runs.
    pub(crate) fn evictable_ids(&self, recent: usize) -> Option<(&Arc<Run>, usize)> {
        let oldest = self.get(self.oldest_evictable(&self.unprotected, recent)?)?;
        let first_recent = self.first_recent(recent);
        let mut spared = BTreeSet::from_iter(self.unprotected.range(first_recent..).copied());
        spared.extend(self.kept().filter(|token| self.unprotected.contains(token)));
        Some((oldest, self.unprotected.len() - spared.len()))
    }

    /// Returns the oldest of `tokens` that is neither among the `recent` latest runs nor `kept`.
    fn oldest_evictable(&self, tokens: &BTreeSet<Token>, recent: usize) -> Option<Token> {
        let mut old = tokens.range(..self.first_recent(recent)).copied();
        old.find(|&token| !self.kept().any(|kept| kept == token))
    }

    fn first_recent(&self, recent: usize) -> Token {
        self.recent(recent.max(1)).first().map_or(FIRST_TOKEN, |run| run.token)
    }

    /// Returns the runs that last as long as the key, because a series of failures must not let an earlier job or an
    /// older deployment run again.
    fn kept(&self) -> impl Iterator<Item = Token> {
        let kept = [self.latest_id(), self.latest_success(), self.highest_success()];
        kept.into_iter().flatten().map(|run| run.token)
    }

    /// Panics unless the indexes match the runs.
    pub(crate) fn check_invariants(&self) {
        let mut rebuilt = Self::default();
        for run in &self.runs {
            rebuilt.insert(Arc::clone(run));
            if run.has_id() && self.unprotected.contains(&run.token) {
                rebuilt.unprotect(Some((run.last_requested(), run.token)));
            }
        }
        // The run that recorded the latest day may have been evicted.
        rebuilt.days = rebuilt.days.max(self.days);
        assert!(
            rebuilt == *self && !self.runs.is_empty(),
            "internal error: a key's list of runs is empty, or does not match its indexes"
        );
    }
}
