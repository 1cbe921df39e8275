//! Keeps the job history of all shards within the server's limits (rules R7, R8).

use std::time::Duration;

use ticketlock_core::job::Census;

use super::Service;
use crate::status::ApiError;
use crate::system::clock::unix_seconds;

/// How long the shards work with what they last learned about each other's IDs.
const CENSUS_INTERVAL: Duration = Duration::from_secs(1);
/// Bound: the steps that trim the history before their commits are awaited. Each can write hundreds of records, which
/// the locks of all shards must wait for.
const STEPS_PER_ROUND_MAX: usize = 32;

impl Service {
    /// Background task that evicts what exceeds the limits, whether or not new jobs arrive.
    pub(super) async fn limit_job_history(self) {
        let context = &self.shards.context;
        let mut closed = context.closed.subscribe();
        let follow = async {
            loop {
                // The shards of a standby are not open, so it fails to take a census.
                if self.trim_job_history().await.unwrap_or(true) {
                    context.clock.sleep(CENSUS_INTERVAL).await;
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => {}
            () = follow => {}
        }
    }

    /// Counts the IDs of all shards, including uncommitted ones.
    pub(crate) fn job_census(&self) -> Result<Census, ApiError> {
        let now = unix_seconds();
        let shards = self.shards.iter().map(|shard| shard.with_jobs(|jobs| jobs.census(now)));
        Ok(Census {
            limits: self.config().history,
            shards: shards.collect::<Result<_, _>>()?,
        })
    }

    /// Takes a census and makes one round of evictions. Returns true if nothing is left to evict.
    async fn trim_job_history(&self) -> Result<bool, ApiError> {
        let mut census = self.job_census()?;
        for (shard, elsewhere) in self.shards.iter().zip(census.elsewhere()) {
            shard.with_jobs(|jobs| jobs.set_ids_elsewhere(elsewhere))?;
        }

        let mut steps = Vec::new();
        while steps.len() < STEPS_PER_ROUND_MAX
            && let Some((index, eviction)) = census.next_eviction()
            && let Some((shard, of_shard)) = self.shards.iter().zip(&mut census.shards).nth(index)
        {
            steps.push(shard.start_change(move |rules, now, steps| rules.trim_history(eviction, now, steps))?);
            *of_shard = shard.with_jobs(|jobs| jobs.census(unix_seconds()))?;
        }

        let is_done = steps.len() < STEPS_PER_ROUND_MAX;
        for committed in steps {
            for id in committed.await? {
                self.shards.context.observer.id_forgotten(&id);
            }
        }
        Ok(is_done)
    }
}
