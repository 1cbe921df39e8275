//! The calls of `OperatorService` that only read: the overview, and the report of a key.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use prost::Message as _;
use ticketlock_core::control::Scope;
use ticketlock_core::output::{KeyDetails, KeyView, PendingRevoke};
use ticketlock_core::record::EndReason;
use ticketlock_core::shard::Survey;
use ticketlock_core::types::Token;
use ticketlock_proto::v1;

use crate::access::{Action, Caller, Permission};
use crate::grpc::convert::{requests, responses};
use crate::grpc::locks::calls::{REPLY_OVERHEAD_BYTES, check_prefix};
use crate::grpc::locks::scope;
use crate::service::{HistoryFilter, Service, ServiceError, is_failure};
use crate::status::ApiError;
use crate::system::clock::unix_seconds;
use crate::telemetry::Telemetry;
use crate::telemetry::activity::Counts;
use crate::telemetry::statistics::PastSpan;

/// Bound: entries of each list of an overview.
pub(super) const ROWS_MAX: usize = 50;
/// Bound: holders, and waiters, in the report of a key.
const TICKETS_MAX: usize = 100;
/// Bound: keys with the prefix that are read in all shards together.
const KEYS_MAX: usize = 8_192;
/// Lost locks are shown for this time.
const LOSS_SECONDS: u64 = 15 * 60;
/// Failed jobs are shown for this time.
const FAILURE_SECONDS: u64 = 24 * 60 * 60;

pub(super) struct ReportSources<'a> {
    pub service: &'a Service,
    pub telemetry: &'a Telemetry,
    pub caller: Caller,
}

impl ReportSources<'_> {
    pub(super) async fn overview(&self, request: &v1::GetOverviewRequest) -> Result<v1::GetOverviewResponse, ApiError> {
        let limits = self.service.limits();
        let prefix = requests::prefix(&request.prefix, &limits)?;
        check_prefix(self.service, &self.caller, &prefix)?;
        let after = requests::page_token(&request.page_token, &limits)?;
        let (surveys, unusual): (Vec<Survey>, Vec<_>) = self.survey(&prefix).await?.into_iter().unzip();
        let mut manual: Vec<_> = surveys.iter().flat_map(|it| &it.manual).collect();
        manual.sort_unstable();
        manual.dedup();
        let (unusual, manual, longest_holds, longest_waits, page) = tokio::try_join!(
            biased;
            self.summaries(longest(unusual.iter().flatten())),
            self.summaries(manual),
            self.summaries(longest(surveys.iter().flat_map(|it| &it.holds))),
            self.summaries(longest(surveys.iter().flat_map(|it| &it.waits))),
            self.page(&prefix, after.as_deref()),
        )?;
        let (deadlocks, failed_jobs) = tokio::try_join!(biased; self.deadlocks(&prefix), self.failed_jobs(&prefix))?;
        // They are unknown for a moment after a move, when the other lists are known already.
        let freezes = self
            .service
            .freezes(&Scope::new(&*prefix, false))
            .await
            .unwrap_or_default();
        let activity = self.telemetry.activity().into_iter().filter(|_| prefix.is_empty());
        let mut losses = self
            .telemetry
            .statistics
            .losses(&prefix, unix_seconds().saturating_sub(LOSS_SECONDS));
        losses.truncate(ROWS_MAX);
        let response = v1::GetOverviewResponse {
            viewer: Some(self.viewer(&prefix)),
            holders_total: surveys.iter().map(|it| it.totals.holders).sum(),
            waiters_total: surveys.iter().map(|it| it.totals.waiters).sum(),
            are_totals_exact: surveys.iter().all(|it| it.are_totals_exact),
            are_lists_exact: surveys.iter().all(|it| it.are_lists_exact),
            unusual,
            manual,
            longest_holds,
            longest_waits,
            losses: responses::history(losses, usize::MAX).events,
            keys: page,
            deadlocks,
            failed_jobs,
            freezes: freezes.iter().take(ROWS_MAX).map(responses::details::freeze).collect(),
            activity: activity.map(activity_interval).collect(),
            next_page_token: String::new(),
            scope: scope::of_prefix(self.service, &prefix),
        };
        Ok(shorten(response, limits.reply_bytes_max))
    }

    /// Returns the survey of each shard, and its unusual holds.
    async fn survey(&self, prefix: &str) -> Result<Vec<(Survey, Vec<(Duration, Arc<str>)>)>, ServiceError> {
        let shards = self.service.shards();
        let mut limits: HashMap<u32, Vec<_>> = HashMap::new();
        for (key, limit) in self.telemetry.statistics.limits(prefix) {
            limits.entry(shards.shard_of(&key)).or_default().push((key, limit));
        }
        let keys_max = (KEYS_MAX / shards.get() as usize).max(ROWS_MAX);
        let found = self.service.read_shards(|shard, rules, now| {
            let unusual = limits.get(&shard).into_iter().flatten().filter_map(|(key, limit)| {
                let held = rules.held_for(key, now).filter(|held| held > limit)?;
                Some((held, Arc::clone(key)))
            });
            (rules.survey(prefix, ROWS_MAX, keys_max, now), unusual.collect())
        });
        found.await
    }

    async fn page(&self, prefix: &str, after: Option<&str>) -> Result<Vec<v1::KeySummary>, ServiceError> {
        let views = self.service.list(prefix, after, ROWS_MAX + 1, 0).await?;
        try_join_all(Vec::from_iter(views.iter().map(|it| self.read_summary(&it.key)))).await
    }

    /// Leaves out cycles with a key that the client may not inspect.
    async fn deadlocks(&self, prefix: &str) -> Result<Vec<v1::KeyCycle>, ServiceError> {
        let is_visible = |key: &Arc<str>| self.caller.check(Permission::Inspect, key).is_ok();
        let mut cycles = self.service.deadlocks().await?;
        cycles.retain(|keys| keys.iter().any(|it| it.starts_with(prefix)) && keys.iter().all(is_visible));
        let cycles = cycles.iter().map(|keys| v1::KeyCycle {
            keys: keys.iter().map(ToString::to_string).collect(),
        });
        Ok(cycles.collect())
    }

    async fn failed_jobs(&self, prefix: &str) -> Result<Vec<v1::PastEvent>, ServiceError> {
        let (mut jobs, _) = self.service.jobs(prefix, ROWS_MAX, 1).await?;
        jobs.retain(|job| {
            !job.events
                .iter()
                .any(|(it, _)| self.service.options().is_permanent(&it.spec.key))
        });
        let since = unix_seconds().saturating_sub(FAILURE_SECONDS);
        let failed = jobs.into_iter().filter(|job| {
            job.events
                .iter()
                .all(|(it, _)| is_failure(&it.end) && it.unix_seconds >= since)
        });
        Ok(failed
            .flat_map(|it| responses::full_history(it, usize::MAX).events)
            .collect())
    }

    pub(super) async fn read_summary(&self, key: &str) -> Result<v1::KeySummary, ServiceError> {
        let (view, details) = self.service.get_with_details(key, 1, None).await?;
        self.service.pace_reads(1 + view.holders.len()).await;
        Ok(self.summary(&view, &details))
    }

    /// Leaves out keys that have become free in the meantime.
    async fn summaries(&self, keys: Vec<&Arc<str>>) -> Result<Vec<v1::KeySummary>, ServiceError> {
        let reads = keys.into_iter().take(ROWS_MAX).map(|key| self.read_summary(key));
        let mut summaries = try_join_all(Vec::from_iter(reads)).await?;
        summaries.retain(|it| it.holders_total + it.waiters_total > 0);
        Ok(summaries)
    }

    fn summary(&self, view: &KeyView, details: &KeyDetails) -> v1::KeySummary {
        let usual = self.telemetry.statistics.read(&view.key, |it| it.usual).flatten();
        let of_client = view.holders.first().filter(|it| !it.spec.stored_options().is_manual);
        let permits = view
            .holders
            .iter()
            .map(|it| u64::from(responses::permits(it.spec.mode)));
        v1::KeySummary {
            key: view.key.to_string(),
            holder: view.holders.first().cloned().map(responses::holder),
            holders_total: view.holders_total,
            waiter: view.waiters.first().cloned().map(responses::waiter),
            waiters_total: view.waiters_total,
            permits_in_use: permits.sum(),
            capacity: view.capacity.unwrap_or_default(),
            lock_delay_left: view.lock_delay_left.map(responses::proto_duration),
            usual_hold: usual.map(|it| responses::proto_duration(it.median)),
            is_unusual: of_client
                .zip(usual)
                .is_some_and(|(holder, usual)| holder.held > usual.limit),
            freeze: details.freeze.as_ref().map(responses::details::freeze),
        }
    }

    pub(super) async fn key_report(&self, key: &str) -> Result<v1::GetKeyReportResponse, ApiError> {
        let limits = self.service.limits();
        let key = requests::key(key, &limits)?;
        crate::grpc::locks::calls::check_key(self.service, &self.caller, Permission::Inspect, &key)?;
        let ((mut view, details), revokes) = tokio::try_join!(biased; self.service.get_with_details(&key, TICKETS_MAX, None), self.service.pending_revokes(&key))?;
        self.service.pace_reads(view.holders.len() + view.waiters.len()).await;
        // The history also has the waits without a grant, older runs, and short holds that the statistics have left out.
        let filter = HistoryFilter {
            key: Some(Arc::clone(&key)),
            prefix: "".into(),
            limit: TICKETS_MAX,
            only_failures: false,
            only_runs: false,
        };
        let history = self.service.full_history(&filter).await?.events;
        history
            .iter()
            .rev()
            .for_each(|(past, _)| self.telemetry.statistics.add(past));
        let past = self.telemetry.statistics.read(&key, Clone::clone).unwrap_or_default();
        let summary = self.summary(&view, &details);
        view.holders.truncate(TICKETS_MAX);
        let mut report = v1::GetKeyReportResponse {
            viewer: Some(self.viewer(&key)),
            summary: Some(summary),
            lock: None,
            holds: past.holds.into_iter().map(|it| span(it, true)).collect(),
            waits: past.waits.into_iter().map(|it| span(it, false)).collect(),
            revokes: revokes.iter().take(TICKETS_MAX).map(|it| self.revoke(it)).collect(),
        };
        let bytes_left = limits
            .reply_bytes_max
            .saturating_sub(REPLY_OVERHEAD_BYTES + report.encoded_len());
        report.lock = Some(responses::details::detailed_lock_info(view, &details, bytes_left));
        Ok(report)
    }

    fn revoke(&self, pending: &PendingRevoke) -> v1::PendingRevoke {
        v1::PendingRevoke {
            fencing_token: pending.revoke.token.0,
            by: pending.revoke.by.to_string(),
            left: responses::duration_field(pending.deadline.since(self.service.clock().now())),
        }
    }

    fn viewer(&self, prefix: &str) -> v1::Viewer {
        let allowed = Action::ALL
            .into_iter()
            .filter(|it| self.caller.check_action(*it, prefix).is_ok());
        v1::Viewer {
            identity: self.caller.identity().unwrap_or_default().to_owned(),
            has_access_file: !self.caller.is_unrestricted(),
            permissions: allowed.map(|it| it.name().to_owned()).collect(),
        }
    }
}

/// Returns the keys with the longest times, each once.
fn longest<'a>(keys: impl Iterator<Item = &'a (Duration, Arc<str>)>) -> Vec<&'a Arc<str>> {
    let mut keys: Vec<_> = keys.collect();
    keys.sort_unstable_by_key(|(time, key)| (Reverse(time), key));
    keys.dedup();
    keys.into_iter().take(ROWS_MAX).map(|(_, key)| key).collect()
}

/// Shortens all lists until the response fits, and sets the token for the next page.
fn shorten(mut response: v1::GetOverviewResponse, bytes_max: usize) -> v1::GetOverviewResponse {
    let (read_keys, mut rows) = (response.keys.len(), ROWS_MAX);
    loop {
        let it = &mut response;
        for list in [
            &mut it.unusual,
            &mut it.manual,
            &mut it.longest_holds,
            &mut it.longest_waits,
            &mut it.keys,
        ] {
            list.truncate(rows);
        }
        response.losses.truncate(rows);
        response.deadlocks.truncate(rows);
        response.failed_jobs.truncate(rows);
        response.freezes.truncate(rows);
        if rows == 1 || response.encoded_len() + REPLY_OVERHEAD_BYTES <= bytes_max {
            break;
        }
        rows /= 2;
    }
    if let Some(last) = response.keys.last().filter(|_| read_keys > rows) {
        response.next_page_token = requests::to_page_token(&last.key);
    }
    response
}

fn activity_interval((length, counts): (Duration, Counts)) -> v1::ActivityInterval {
    let mean = Duration::try_from_secs_f64(counts.held_seconds / counts.holds as f64);
    v1::ActivityInterval {
        length: responses::duration_field(length),
        grants: counts.grants,
        contended_grants: counts.contended,
        mean_hold: mean.ok().map(responses::proto_duration),
    }
}

fn span(past: PastSpan, is_hold: bool) -> v1::PastSpan {
    let mut span = v1::PastSpan {
        time: Some(responses::timestamp(past.unix_seconds)),
        lasted: responses::duration_field(past.end.lasted),
        owner: past.owner.to_string(),
        is_manual: past.is_manual,
        ..v1::PastSpan::default()
    };
    match past.end.reason {
        Some(EndReason::Lost(reason)) => span.lost = Some(responses::lost(Token::default(), &reason)),
        Some(EndReason::Refused(reason)) => span.refused = Some(responses::refused(reason, None, &Caller::default())),
        None => span.outcome = is_hold.then(|| responses::outcome(past.end.outcome)),
    }
    span
}
