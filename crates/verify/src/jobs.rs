//! Runs jobs with `once` and `sequence`, and checks that none runs after a success has made it unnecessary.
//!
//! Ids and numbers are derived from fencing tokens, so they are higher than those of an earlier test on the same keys.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ticketlock_client::platform::Clock;
use ticketlock_client::{Client, Outcome, RefusedReason, Unlocked};
use ticketlock_history::{Property, Violation};

use crate::{CheckReport, FoundViolation, Random};

/// Bound: runs of a key that are compared with each other.
const RUNS_MAX: usize = 64;

/// Performs and checks the jobs of all clients.
pub struct Jobs {
    clock: Arc<dyn Clock>,
    started_at: Duration,
    state: Mutex<JobsState>,
}

#[derive(Default)]
struct JobsState {
    keys: BTreeMap<Arc<str>, KeyRuns>,
    report: CheckReport,
    /// The number of times that the store was replaced.
    restores: u64,
}

#[derive(Default)]
struct KeyRuns {
    /// By their tokens.
    runs: BTreeMap<u64, SeenRun>,
    /// The highest id for which a client has sent a success.
    highest_id: u64,
    /// The token of the first run, and then that of the latest one whose client has sent a success.
    next_id: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct SeenRun {
    once: Option<u64>,
    sequence: Option<u64>,
    /// `Some(false)` until the server has confirmed the success.
    success: Option<bool>,
}

impl Jobs {
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            started_at: clock.now(),
            clock,
            state: Mutex::default(),
        }
    }

    /// Requests one job on one of two keys with this prefix, and lets it succeed or fail. It waits for at most `ttl`.
    pub async fn step(&self, client: &Client, prefix: &str, ttl: Duration, random: &Random) {
        let is_deployment = random.below(2) == 0;
        let key: Arc<str> = format!("{prefix}{}", if is_deployment { "sequence" } else { "once" }).into();
        let mut run = self.choose(&key, is_deployment, random);
        let mut lock = client.lock(&*key).ttl(ttl).wait(ttl);
        if let Some(id) = run.once {
            lock = lock.once(id.to_string());
        }
        if let Some(number) = run.sequence {
            lock = lock.sequence(number);
        }
        let guard = match lock.await {
            Ok(guard) => guard,
            Err(error) if error.reason() == RefusedReason::AlreadyDone.as_str() => return self.check_done(&key, run),
            Err(_) => return,
        };
        let (token, succeeds) = (guard.fencing_token(), random.below(3) > 0);
        let restores = self.state().restores;
        tokio::time::sleep(random.duration_below(ttl / 100)).await;
        run.success = succeeds.then_some(false);
        self.record(&key, token, run);
        let outcome = if succeeds {
            Outcome::success()
        } else {
            Outcome::failure("")
        };
        let is_unlocked = matches!(guard.unlock(outcome).await, Ok(Unlocked::Unlocked));
        // An unlock can return after a restore, although only the earlier store has recorded its success.
        if is_unlocked && succeeds && restores == self.state().restores {
            run.success = Some(true);
            self.record(&key, token, run);
        }
    }

    /// Call this if the store was replaced by a backup, which lacks the latest runs.
    pub fn forget_runs(&self) {
        let mut state = self.state();
        state.restores += 1;
        state.keys.values_mut().for_each(|it| it.runs.clear());
    }

    /// Returns the violations since the last call.
    pub fn take_report(&self) -> CheckReport {
        std::mem::take(&mut self.state().report)
    }

    fn state(&self) -> MutexGuard<'_, JobsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first lock of a key has no options, and only finds out its token.
    fn choose(&self, key: &Arc<str>, is_deployment: bool, random: &Random) -> SeenRun {
        let (state, mut run) = (self.state(), SeenRun::default());
        match state.keys.get(key) {
            Some(it) if is_deployment => run.sequence = Some(it.next_id.saturating_sub(random.below(12))),
            Some(it) if it.highest_id > 0 && random.below(2) == 0 => run.once = Some(it.highest_id),
            Some(it) => run.once = Some(it.next_id),
            None => {}
        }
        run
    }

    fn check_done(&self, key: &Arc<str>, run: SeenRun) {
        let mut state = self.state();
        if run.once > state.keys.get(key).map(|it| it.highest_id) {
            let text = format!("the job {:?} counts as done, but has never succeeded", run.once);
            self.add_violation(&mut state, key, (Property::ExactlyOnce, text));
        }
    }

    fn record(&self, key: &Arc<str>, token: u64, run: SeenRun) {
        let mut state = self.state();
        state.report.grants += usize::from(run.success != Some(true));
        let of_key = state.keys.entry(Arc::clone(key)).or_default();
        if run.success.is_some() || of_key.next_id == 0 {
            of_key.next_id = of_key.next_id.max(token);
        }
        if run.success.is_some() {
            of_key.highest_id = of_key.highest_id.max(run.once.unwrap_or_default());
        }
        of_key.runs.insert(token, run);
        if of_key.runs.len() > RUNS_MAX {
            of_key.runs.pop_first();
        }
        if let Some(found) = find_violation(&of_key.runs) {
            self.add_violation(&mut state, key, found);
        }
    }

    fn add_violation(&self, state: &mut JobsState, key: &Arc<str>, (property, text): (Property, String)) {
        let runs = state.keys.get_mut(key).map(|it| std::mem::take(&mut it.runs));
        let lines = runs
            .into_iter()
            .flatten()
            .map(|(token, run)| format!("{token} {run:?}\n"));
        let (key, at) = (Arc::clone(key), self.clock.now().saturating_sub(self.started_at));
        state.report.violations.push(FoundViolation {
            violation: Violation {
                property,
                key,
                at,
                text,
            },
            preceding_events: lines.collect(),
        });
    }
}

/// Only compares with the latest success with an id, and the highest number, because a server may forget all others.
fn find_violation(runs: &BTreeMap<u64, SeenRun>) -> Option<(Property, String)> {
    let (mut done, mut highest) = (None, None);
    for (token, run) in runs {
        if let Some(id) = run.once.filter(|id| done == Some(*id)) {
            let text = format!("the job {id} has succeeded, but was granted again with the token {token}");
            return Some((Property::ExactlyOnce, text));
        }
        if let Some((number, higher)) = run.sequence.zip(highest).filter(|(own, higher)| own < higher) {
            let text =
                format!("the sequence {number} was granted with the token {token}, after {higher} had succeeded");
            return Some((Property::Fifo, text));
        }
        if let Some(is_confirmed) = run.success {
            done = run.once.filter(|_| is_confirmed);
            highest = highest.max(run.sequence.filter(|_| is_confirmed));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(runs: &[(Option<u64>, Option<u64>, Option<bool>)]) -> Option<Property> {
        let runs = runs.iter().map(|&(once, sequence, success)| SeenRun {
            once,
            sequence,
            success,
        });
        find_violation(&(1..).zip(runs).collect()).map(|it| it.0)
    }

    /// Goal: only a confirmed success forbids later runs.
    #[test]
    fn runs_after_a_confirmed_success_are_violations() {
        for success in [None, Some(false), Some(true)] {
            let if_confirmed = |property| (success == Some(true)).then_some(property);
            let once = [(Some(1), None, success), (Some(2), None, None), (Some(1), None, None)];
            assert_eq!(check(&once), if_confirmed(Property::ExactlyOnce));
            let sequence = [(None, Some(5), success), (None, Some(5), None), (None, Some(4), None)];
            assert_eq!(check(&sequence), if_confirmed(Property::Fifo));
        }
    }
}
