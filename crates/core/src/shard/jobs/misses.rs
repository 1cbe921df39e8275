//! Records misses: jobs that neither ran nor were skipped, for example because of a wait timeout (rule R6).

use alloc::sync::Arc;

use crate::cause::{Cause, Miss};
use crate::command::LockRequest;
use crate::job::UnrunJob;
use crate::output::Step;
use crate::record::{EndReason, TicketEnd};
use crate::shard::Shard;
use crate::shard::lock::state::TicketIndex;
use crate::types::{LockSpec, RefusedReason};

impl Shard {
    /// Returns a key's recently missed jobs, oldest first. Their cause is [`Cause::Missed`].
    #[must_use]
    pub fn misses_of(&self, key: &str) -> &[Arc<UnrunJob>] {
        self.misses.of_key(key)
    }

    /// Returns the recently missed jobs of all keys with this prefix.
    pub fn misses_below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<UnrunJob>> {
        self.misses.with_prefix(prefix)
    }

    /// Records a job whose ticket ends without a run: as a skip if another request or run made it unnecessary, and
    /// otherwise as a miss. Does nothing if the ticket is not a job.
    pub(crate) fn record_end_without_run(
        &mut self,
        index: TicketIndex,
        end: &TicketEnd,
        cause: Option<&Arc<Cause>>,
        step: &mut Step,
    ) {
        let ticket = &self.tickets[index];
        let (Some(job), Some(reason)) = (&ticket.job, &end.reason) else {
            return;
        };

        let cause = match cause {
            Some(cause) if cause.winner().is_some() => Arc::clone(cause),
            _ => Arc::new(Cause::Missed(Miss {
                reason: reason.clone(),
                cause: cause.cloned(),
                token: ticket.hold.as_ref().map(|hold| hold.token),
            })),
        };
        let skip = UnrunJob {
            ticket: ticket.id,
            waited: end.lasted,
            ..UnrunJob::new(Arc::clone(&ticket.spec), Arc::clone(job), cause)
        };
        self.record_skip(skip, step);
    }

    /// Records a miss for a job that is rejected because it would have to wait. Does nothing if the request is not a
    /// job.
    pub(crate) fn record_busy(&mut self, request: &LockRequest, step: &mut Step) {
        let Some(job) = &request.options.job else { return };
        let spec = &request.spec;
        let cause = Cause::Missed(Miss {
            cause: self.busy_cause(&spec.key),
            ..Miss::new(EndReason::Refused(RefusedReason::WouldWait))
        });

        let earlier = self.misses.of_request(spec);
        let is_retry = earlier.is_some_and(|earlier| *earlier.cause == cause && earlier.job == *job);
        if !is_retry {
            self.record_skip(UnrunJob::new(Arc::clone(spec), Arc::clone(job), Arc::new(cause)), step);
        }
    }

    /// Deletes the miss recorded for an earlier attempt of this request, because the retry's result replaces it.
    pub(crate) fn delete_earlier_miss(&mut self, spec: &LockSpec, step: &mut Step) {
        if let Some(number) = self.misses.of_request(spec).map(|earlier| earlier.number) {
            self.misses.remove(number);
            step.delete_record(number);
        }
    }
}
