//! Records the runs of jobs, and refuses the requests that earlier runs have made unnecessary (rules R1 to R3).

use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::job::{Job, Run, RunLimits};
use crate::output::{EffectDetails, Obstacle};
use crate::record::{Extra, TicketEnd};
use crate::shard::state::run_memory::highest_success;
use crate::shard::state::{KeyIndex, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{RefusedReason, Time};

/// Bound: waiters that are checked after a success. The others are checked when they reach the head of the queue.
const WAITERS_CHECKED_MAX: usize = 1_000;

/// The reason why a job must not run.
pub(crate) enum Obsolete {
    /// A run with its id has succeeded (R2).
    Done,
    /// Another request has a higher number (R3).
    Outdated(Obstacle),
}

impl Obsolete {
    pub(crate) fn into_obstacle(self) -> Option<Obstacle> {
        match self {
            Self::Done => None,
            Self::Outdated(obstacle) => Some(obstacle),
        }
    }
}

impl Shard {
    /// Sets the limits of this shard. Runs beyond lower limits are forgotten gradually, as new ones end.
    pub fn set_run_limits(&mut self, limits: RunLimits) {
        self.runs.limits = limits;
    }

    /// Returns true if a ticket of a job exists. Only then does the shard need [`Shard::set_unix_seconds`].
    #[must_use]
    #[inline]
    pub fn has_jobs(&self) -> bool {
        self.job_tickets > 0
    }

    /// Sets the time of the wall clock for the runs that end in the next steps.
    pub fn set_unix_seconds(&mut self, unix_seconds: u64) {
        self.unix_seconds = unix_seconds;
    }

    /// Returns the remembered runs of a key, the latest one last.
    #[must_use]
    pub fn runs_of(&self, key: &str) -> &[Arc<Run>] {
        self.runs.of_key(key)
    }

    /// As [`Shard::runs_of`], for each key with this prefix.
    pub fn runs_below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a [Arc<Run>]> {
        self.runs.with_prefix(prefix)
    }

    /// Returns true if the limit of keys with runs is reached, so that the runs of other keys may have been forgotten.
    #[must_use]
    pub fn may_have_forgotten_keys(&self) -> bool {
        self.runs.is_full()
    }

    /// Adds the runs of an earlier owner of their keys, unless they are known. The step is appended as by [`Shard::apply_into`].
    pub fn import_runs(&mut self, runs: &[Arc<Run>], now: Time, steps: &mut Step) {
        self.add_step(now, steps, |shard, step| {
            for run in runs {
                let is_known = shard
                    .runs_of(&run.spec.key)
                    .iter()
                    .any(|known| known.token == run.token);
                if !is_known {
                    let mut run = Run::clone(run);
                    run.number = shard.next_number(step);
                    let run = Arc::new(run);
                    shard.runs.insert(Arc::clone(&run));
                    shard.write_runs(run, &[], step);
                }
            }
        });
    }

    /// Makes a ticket a job, unless it is one. Returns true if this has changed the ticket.
    pub(crate) fn adopt_job(&mut self, index: TicketIndex, job: Option<&Arc<Job>>) -> bool {
        let is_new = job.is_some() && self.tickets[index].job.is_none();
        if is_new {
            self.tickets[index].job = job.cloned();
            self.job_tickets += 1;
        }
        is_new
    }

    /// Stores the hold of a job as a run (R1). Call this directly after its end was published, because the run becomes a detail of that event.
    pub(crate) fn record_run(&mut self, index: TicketIndex, job: Arc<Job>, end: &TicketEnd, step: &mut Step) {
        let number = self.next_number(step);
        let ticket = &self.tickets[index];
        let (run, forgotten) = self.runs.add(Run {
            number,
            ticket: ticket.id,
            token: ticket.hold().token,
            unix_seconds: self.unix_seconds,
            ..Run::new(Arc::clone(&ticket.spec), job, end.clone())
        });
        if run.is_binding() {
            self.dismiss_obsolete_waiters(ticket.key, step.now);
        }
        self.write_runs(Arc::clone(&run), &forgotten.runs, step);
        step.add_details(EffectDetails {
            run: Some(run),
            forgotten_keys: forgotten.binding_keys,
            ..EffectDetails::default()
        });
    }

    fn write_runs(&self, added: Arc<Run>, forgotten: &[Arc<Run>], step: &mut Step) {
        let deleted = forgotten.iter().map(|run| Extra::Delete(run.number));
        self.write_records_of_extras(deleted.chain([Extra::PutRun(added)]), step);
    }

    /// Returns the reason why a new request is refused: an earlier run, or a waiter or holder with a higher `sequence` (R2, R3).
    pub(crate) fn check_new_job(&self, key: &str, job: &Job) -> Option<Obsolete> {
        if let Some(obsolete) = self.check_against_runs(key, job) {
            return Some(obsolete);
        }
        let sequence = job.sequence?;
        let key = &self.keys[self.find_key(key)?];
        for index in [key.queue.newest(), key.holders.head()].into_iter().flatten() {
            let rival = &self.tickets[index];
            if let Some(rival_job) = &rival.job
                && let Some(rival_sequence) = rival_job.sequence
                && rival_sequence > sequence
            {
                let state = if rival.hold.is_some() { "runs" } else { "waits" };
                return Some(outdated(&rival.spec.owner, rival_sequence, state));
            }
        }
        None
    }

    /// Returns the reason why a successful run of the key makes this job unnecessary.
    fn check_against_runs(&self, key: &str, job: &Job) -> Option<Obsolete> {
        let runs = self.runs_of(key);
        if job.once.is_some() && runs.iter().any(|run| run.is_success() && run.job.once == job.once) {
            return Some(Obsolete::Done);
        }
        let sequence = job.sequence?;
        let highest = highest_success(runs)?;
        let highest_sequence = highest.job.sequence?;
        if highest_sequence <= sequence {
            return None;
        }
        Some(outdated(&highest.spec.owner, highest_sequence, "has succeeded"))
    }

    /// As `check_against_runs`, for a ticket in the queue.
    fn check_waiter(&self, index: TicketIndex) -> Option<Obsolete> {
        let ticket = &self.tickets[index];
        self.check_against_runs(&ticket.spec.key, ticket.job.as_ref()?)
    }

    /// After a success, lets the first waiters of the key time out at once if it has made their jobs unnecessary.
    fn dismiss_obsolete_waiters(&mut self, key: KeyIndex, now: Time) {
        let waiters = self.keys[key].queue.iter(&self.tickets).take(WAITERS_CHECKED_MAX);
        let indexes: Vec<TicketIndex> = waiters.map(|(index, _)| index).collect();
        for index in indexes {
            self.dismiss_if_obsolete(index, now);
        }
    }

    /// Returns true if a waiter must not be granted. Its timer ends it then, so that the size of a step stays limited.
    pub(crate) fn dismiss_if_obsolete(&mut self, index: TicketIndex, now: Time) -> bool {
        let is_obsolete = self.check_waiter(index).is_some();
        if is_obsolete {
            self.tickets[index].wait.timeout_at = now;
            self.arm_ticket_timer(index, now);
        }
        is_obsolete
    }

    /// Ends a wait whose time is over. If `dismiss_if_obsolete` has ended that time, the client receives the real reason.
    pub(crate) fn end_expired_wait(&mut self, index: TicketIndex, step: &mut Step) {
        match self.check_waiter(index) {
            None => self.end_wait(index, RefusedReason::WaitTimeout, None, step),
            Some(Obsolete::Outdated(by)) => self.end_wait(index, RefusedReason::Replaced, Some(by), step),
            Some(Obsolete::Done) => self.end_done_wait(index, step),
        }
    }
}

/// Returns the refusal that names the owner with the `higher` sequence, and the `state` of its job.
fn outdated(owner: &Arc<str>, higher: u64, state: &str) -> Obsolete {
    Obsolete::Outdated(Obstacle::Operator {
        by: Arc::clone(owner),
        message: format!("the higher sequence {higher} {state}").into(),
    })
}
