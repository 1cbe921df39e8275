//! Grants a lock at once or not at all (rule Q5).

use crate::command::{CommandError, LockRequest, TryReply};
use crate::output::{Refused, Step};
use crate::shard::Shard;
use crate::types::RefusedReason;

impl Shard {
    /// Grants the lock if `lock` would not have to wait, and rejects the request otherwise (Q5).
    pub(crate) fn try_lock(&mut self, request: &LockRequest, step: &mut Step) -> Result<TryReply, CommandError> {
        let identity = self.identity_of(&request.spec);
        if let Some((index, claim_index)) = self.find_retried(identity, request, step)? {
            if self.tickets[index].hold.is_some() {
                // The first attempt may have been a `Lock` request that is not safe to lose (S1).
                self.sync_step(step);
                self.acknowledge_by_retry(index, step);
                return Ok(TryReply::Granted(self.granted_event(index, claim_index, step.now)));
            }
            let obstacle = self.find_obstacle(&request.spec.key, request.spec.mode, step.now);
            return Ok(TryReply::Refused(self.would_wait(request, obstacle)));
        }

        if self.find_end(identity).is_some() {
            return Ok(TryReply::Refused(Refused::new(RefusedReason::NotHeld)));
        }
        if let Some(skipped) = self.admit_job(request, step)? {
            return Ok(TryReply::Refused(skipped));
        }

        if let Some(index) = self.reenter(request, identity.hash, step)? {
            return Ok(TryReply::Granted(self.granted_event(
                index,
                self.newest_claim(index),
                step.now,
            )));
        }

        self.check_capacity(&request.spec)?;
        if let Some(obstacle) = self.find_obstacle(&request.spec.key, request.spec.mode, step.now) {
            self.record_busy(request, step);
            return Ok(TryReply::Refused(self.would_wait(request, Some(obstacle))));
        }

        let index = self.enqueue(request, identity.hash, step)?;
        assert!(
            self.tickets[index].hold.is_some(),
            "internal error: nothing blocks the request, but the lock was not granted"
        );
        Ok(TryReply::Granted(self.granted_event(index, 0, step.now)))
    }
}
