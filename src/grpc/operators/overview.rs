//! The read-only RPCs of `OperatorService`: `GetOverview` and `GetKeyReport`.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use prost::Message as _;
use ticketlock_core::job::PackedRun;
use ticketlock_core::output::{KeyView, PendingRevoke, Refused};
use ticketlock_core::shard::Survey;
use ticketlock_core::types::{EndReason, TicketId, Token};
use ticketlock_proto::v1;

use crate::access::{Action, Caller, Permission};
use crate::grpc::convert::{requests, responses};
use crate::grpc::locks::calls::{REPLY_OVERHEAD_BYTES, check_key, select_keys};
use crate::grpc::locks::scope;
use crate::service::prefix_set::PrefixSet;
use crate::service::{Cycle, History, HistoryFilter, Recorded, Service};
use crate::status::ApiError;
use crate::system::clock::unix_seconds;
use crate::telemetry::Telemetry;
use crate::telemetry::activity::Counts;
use crate::telemetry::statistics::PastSpan;

/// Bound: entries of each list of an overview.
pub(super) const ROWS_MAX: usize = 50;
/// Bound: holders in a key report, and likewise waiters.
const TICKETS_MAX: usize = 100;
/// Bound: keys under the prefix that an overview reads, across all shards. If there are more, it falls back to the
/// oldest holds and the contended keys.
const KEYS_MAX: usize = 8_192;
/// Lost locks are shown for this time.
const LOSS_SECONDS: u64 = 15 * 60;
/// Failed, stopped and skipped jobs are shown for this time.
const JOB_SECONDS: u64 = 24 * 60 * 60;

/// Builds the reports for one client, from the state of the shards and from the statistics.
pub(super) struct ReportSources<'a> {
    pub service: &'a Service,
    pub telemetry: &'a Telemetry,
    pub caller: Caller,
}

/// A key, and for how long it has been held or waited for.
type TimedKey = (Duration, Arc<str>);

/// What one shard contributes to an overview.
struct ShardSurvey {
    /// One survey per selected prefix.
    surveys: Vec<Survey>,
    /// The keys that are held for longer than usual.
    unusual: Vec<TimedKey>,
}

/// The latest runs of the jobs whose latest run failed or was stopped.
struct UnfinishedJobs {
    failed: Vec<v1::PastEvent>,
    stopped: Vec<v1::PastEvent>,
}

impl ReportSources<'_> {
    /// Returns what needs attention below a prefix, such as long holds, deadlocks and failed jobs, and a page of all
    /// its keys.
    pub(super) async fn overview(&self, request: &v1::GetOverviewRequest) -> Result<v1::GetOverviewResponse, ApiError> {
        let limits = self.service.limits();
        let prefix = requests::prefix(&request.prefix, &limits)?;
        let selected = select_keys(self.service, &self.caller, &prefix, request.only_permitted)?;
        let after = requests::page_token(&request.page_token, &limits)?;

        let shards = self.survey(&selected).await?;
        let surveys = || shards.iter().flat_map(|shard| &shard.surveys);
        let mut manual: Vec<_> = surveys().flat_map(|survey| &survey.manual).collect();
        manual.sort_unstable();
        manual.dedup();

        let (unusual, manual, longest_holds, longest_waits, page) = tokio::try_join!(
            biased;
            self.summaries(longest(shards.iter().flat_map(|shard| &shard.unusual))),
            self.summaries(manual),
            self.summaries(longest(surveys().flat_map(|survey| &survey.holds))),
            self.summaries(self.longest_waits(surveys().flat_map(|survey| &survey.waits))),
            self.page(&selected, after.as_deref()),
        )?;
        let (deadlocks, unfinished, skipped_jobs) = tokio::try_join!(
            biased;
            self.deadlocks(&selected),
            self.unfinished_jobs(&selected),
            self.skipped_jobs(&selected),
        )?;
        // Reading the freezes fails briefly after a prefix has moved. The other lists are still useful then.
        let freezes = self.service.freezes(&selected.scopes()).await.unwrap_or_default();

        // Activity is only measured server-wide, so omit it unless all keys are selected.
        let mut activity = Vec::new();
        if selected.has_all_keys() {
            activity = self.telemetry.activity().into_iter().map(activity_interval).collect();
        }
        let losses_since = unix_seconds().saturating_sub(LOSS_SECONDS);
        let mut losses = self
            .telemetry
            .statistics
            .losses(|key| selected.contains(key), losses_since);
        losses.truncate(ROWS_MAX);
        let overdue = self.service.overdue_jobs(|key| selected.contains(key));

        let response = v1::GetOverviewResponse {
            viewer: Some(self.viewer(&prefix)),
            holders_total: surveys().map(|survey| survey.totals.holders).sum(),
            waiters_total: surveys().map(|survey| survey.totals.waiters).sum(),
            are_totals_exact: surveys().all(|survey| survey.are_totals_exact),
            are_lists_exact: surveys().all(|survey| survey.are_lists_exact),
            unusual,
            manual,
            longest_holds,
            longest_waits,
            losses: responses::history(losses, usize::MAX).events,
            keys: page,
            deadlocks,
            overdue_jobs: overdue.iter().map(responses::jobs::monitored).collect(),
            failed_jobs: unfinished.failed,
            stopped_jobs: unfinished.stopped,
            skipped_jobs,
            freezes: freezes.iter().take(ROWS_MAX).map(responses::freeze).collect(),
            activity,
            next_page_token: String::new(),
            scope: scope::of_prefixes(self.service, &selected),
        };
        Ok(shorten(response, limits.reply_bytes_max))
    }

    /// Returns the survey of each shard, and its unusual holds.
    async fn survey(&self, selected: &PrefixSet) -> Result<Vec<ShardSurvey>, ApiError> {
        let shards = self.service.shards();
        // For each shard, the keys with a usual hold time, each with the duration above which a hold is unusual.
        let mut limits: HashMap<u32, Vec<_>> = HashMap::new();
        let can_be_unusual = |key: &str| selected.contains(key) && !self.service.config().is_permanent(key);
        for (key, limit) in self.telemetry.statistics.limits(can_be_unusual) {
            limits.entry(shards.shard_of(&key)).or_default().push((key, limit));
        }
        let keys_max = (KEYS_MAX / shards.get() as usize).max(ROWS_MAX);
        let found = self.service.read_shards(|shard, rules, now| {
            let surveys = selected.surveys_in(rules, ROWS_MAX, keys_max, now);
            let mut unusual = Vec::new();
            for (key, limit) in limits.get(&shard).into_iter().flatten() {
                if let Some(held) = rules.held_for(key, now)
                    && held > *limit
                {
                    unusual.push((held, Arc::clone(key)));
                }
            }
            ShardSurvey { surveys, unusual }
        });
        found.await
    }

    /// Returns the keys with the longest waits. Keys under `permanent-prefixes` come last, because the candidates in a
    /// leader election wait indefinitely and would crowd out all others.
    fn longest_waits<'a>(&self, waits: impl Iterator<Item = &'a TimedKey>) -> Vec<&'a Arc<str>> {
        let config = self.service.config();
        let (permanent, others): (Vec<_>, Vec<_>) = waits.partition(|(_, key)| config.is_permanent(key));
        [longest(others.into_iter()), longest(permanent.into_iter())].concat()
    }

    /// Reads a page of key summaries, starting after `after`. Returns one extra if there is a next page.
    async fn page(&self, selected: &PrefixSet, after: Option<&str>) -> Result<Vec<v1::KeySummary>, ApiError> {
        let found = self.service.read_shards(|_, rules, _| {
            let keys = selected.keys_in(rules, after, ROWS_MAX + 1);
            Vec::from_iter(keys.iter().map(|key| Arc::clone(key.name())))
        });
        let mut keys = found.await?.concat();
        self.service.pace_reads(keys.len() / 16).await;

        keys.sort_unstable();
        let reads = Vec::from_iter(keys.iter().take(ROWS_MAX + 1).map(|key| self.read_summary(key)));
        try_join_all(reads).await
    }

    /// Returns the deadlocks that involve one of the selected keys. Leaves out those with a key that the client may not
    /// inspect.
    async fn deadlocks(&self, selected: &PrefixSet) -> Result<Vec<v1::KeyCycle>, ApiError> {
        let is_visible = |key: &Arc<str>| self.caller.check(Permission::Inspect, key).is_ok();
        let mut cycles = self.service.deadlocks().await?;
        cycles
            .retain(|Cycle { keys, .. }| keys.iter().any(|key| selected.contains(key)) && keys.iter().all(is_visible));
        let now = self.service.clock().now();
        let cycles = cycles.iter().map(|cycle| v1::KeyCycle {
            keys: cycle.keys.iter().map(ToString::to_string).collect(),
            is_guessed: cycle.is_guess,
            lasted: responses::duration_field(now.since(cycle.since)),
        });
        Ok(cycles.collect())
    }

    /// Returns the latest run of each job if it recently failed or was stopped. Omits keys under `permanent-prefixes`.
    async fn unfinished_jobs(&self, selected: &PrefixSet) -> Result<UnfinishedJobs, ApiError> {
        let since = unix_seconds().saturating_sub(JOB_SECONDS);
        let runs = self.service.unfinished_runs(selected, since, ROWS_MAX).await?;
        let (failed, stopped) = runs.into_iter().partition(|run| run.is_failure);
        let events = |runs: Vec<Arc<PackedRun>>| {
            let history = History {
                events: runs.into_iter().map(|run| Recorded::Run(run).into()).collect(),
                ..History::default()
            };
            responses::full_history(history, usize::MAX).events
        };
        Ok(UnfinishedJobs {
            failed: events(failed),
            stopped: events(stopped),
        })
    }

    /// Returns, for each key, the latest job that was recently skipped in favor of another request.
    async fn skipped_jobs(&self, selected: &PrefixSet) -> Result<Vec<v1::PastEvent>, ApiError> {
        let since = unix_seconds().saturating_sub(JOB_SECONDS);
        let skips = self.service.replaced_jobs(selected, since, ROWS_MAX).await?;
        Ok(responses::full_history(skips, usize::MAX).events)
    }

    pub(super) async fn read_summary(&self, key: &str) -> Result<v1::KeySummary, ApiError> {
        let view = self.service.read_key(key, 1, None).await?;
        self.service.pace_reads(1 + view.holders.len()).await;
        Ok(self.summary(&view))
    }

    /// Reads the summaries of the first `ROWS_MAX` keys, omitting those that have since become free.
    async fn summaries(&self, keys: Vec<&Arc<str>>) -> Result<Vec<v1::KeySummary>, ApiError> {
        let reads = keys.into_iter().take(ROWS_MAX).map(|key| self.read_summary(key));
        let mut summaries = try_join_all(Vec::from_iter(reads)).await?;
        summaries.retain(|summary| summary.holders_total + summary.waiters_total > 0);
        Ok(summaries)
    }

    /// Returns true if a client's hold of this duration is much longer than usual for its key.
    pub(super) fn is_unusual(&self, key: &str, held: Duration) -> bool {
        let usual = self.telemetry.statistics.read(key, |past| past.usual).flatten();
        usual.is_some_and(|usual| held > usual.limit) && !self.service.config().is_permanent(key)
    }

    fn summary(&self, view: &KeyView) -> v1::KeySummary {
        let usual = self.telemetry.statistics.read(&view.key, |past| past.usual).flatten();
        // A manual hold is never unusual, however long it lasts, and must not hide a client's hold that is.
        let client = view.holders.iter().find(|holder| !holder.spec.is_manual);
        let unusual = client.filter(|holder| self.is_unusual(&view.key, holder.held));

        let permits = view
            .holders
            .iter()
            .map(|holder| u64::from(responses::permits(holder.spec.mode)));
        v1::KeySummary {
            key: view.key.to_string(),
            holder: unusual.or(view.holders.first()).map(responses::holder_with_job),
            holders_total: view.holders_total,
            waiter: view.waiters.first().map(responses::waiter_with_job),
            waiters_total: view.waiters_total,
            permits_in_use: permits.sum(),
            capacity: view.capacity.unwrap_or_default(),
            lock_delay_left: view.lock_delay_left.map(responses::proto_duration),
            usual_hold: usual.map(|usual| responses::proto_duration(usual.median)),
            is_unusual: unusual.is_some(),
            is_permanent: self.service.config().is_permanent(&view.key),
            freeze: view.freeze.as_ref().map(responses::freeze),
            availability: responses::availability(view.availability).into(),
        }
    }

    /// Returns the holders and waiters of a key, its recent holds and waits, and its pending revokes.
    pub(super) async fn key_report(&self, key: &str) -> Result<v1::GetKeyReportResponse, ApiError> {
        let limits = self.service.limits();
        let key = requests::key(key, &limits)?;
        check_key(self.service, &self.caller, Permission::Inspect, &key)?;

        let (mut view, revokes) = tokio::try_join!(
            biased;
            self.service.read_key(&key, TICKETS_MAX, None),
            self.service.pending_revokes(&key),
        )?;
        let tickets = view.holders.len() + view.waiters.len();
        self.service.pace_reads(tickets).await;

        // Merge the history into the statistics. It also contains waits that ended without a grant, older runs, and
        // short holds that the statistics skipped.
        let filter = HistoryFilter {
            key: Some(Arc::clone(&key)),
            prefix: "".into(),
            limit: TICKETS_MAX,
            only_failures: false,
            only_runs: false,
        };
        let history = self.service.full_history(&filter).await?.events;
        for event in history.iter().rev() {
            // Skip jobs that were refused immediately: they have no ticket, and never waited.
            if event.past.ticket != TicketId::default() {
                self.telemetry.statistics.add(&event.past);
            }
        }
        let past = self.telemetry.statistics.read(&key, Clone::clone).unwrap_or_default();

        let summary = self.summary(&view);
        view.holders.truncate(TICKETS_MAX);
        let mut report = v1::GetKeyReportResponse {
            viewer: Some(self.viewer(&key)),
            summary: Some(summary),
            lock: None,
            holds: past.holds.into_iter().map(|hold| span(hold, SpanKind::Hold)).collect(),
            waits: past.waits.into_iter().map(|wait| span(wait, SpanKind::Wait)).collect(),
            revokes: revokes
                .iter()
                .take(TICKETS_MAX)
                .map(|pending| self.revoke(pending))
                .collect(),
        };

        let bytes_left = limits
            .reply_bytes_max
            .saturating_sub(REPLY_OVERHEAD_BYTES + report.encoded_len());
        report.lock = Some(responses::key_state(&view, bytes_left));
        Ok(report)
    }

    fn revoke(&self, pending: &PendingRevoke) -> v1::PendingRevoke {
        v1::PendingRevoke {
            fencing_token: pending.revoke.token.0,
            by: pending.revoke.by.to_string(),
            left: responses::duration_field(pending.deadline.since(self.service.clock().now())),
        }
    }

    /// Describes the client, with the actions that it may perform on all keys with the prefix.
    fn viewer(&self, prefix: &str) -> v1::Viewer {
        let allowed = Action::ALL
            .into_iter()
            .filter(|action| self.caller.check_action(*action, prefix).is_ok());
        v1::Viewer {
            identity: self.caller.identity().unwrap_or_default().to_owned(),
            has_access_file: !self.caller.is_unrestricted(),
            permissions: allowed.map(|action| action.name().to_owned()).collect(),
        }
    }
}

/// Returns up to `ROWS_MAX` keys, longest duration first, without duplicate entries.
fn longest<'a>(keys: impl Iterator<Item = &'a TimedKey>) -> Vec<&'a Arc<str>> {
    let mut keys: Vec<_> = keys.collect();
    keys.sort_unstable_by_key(|(time, key)| (Reverse(time), key));
    keys.dedup();
    keys.into_iter().take(ROWS_MAX).map(|(_, key)| key).collect()
}

/// Shortens all lists until the response fits, and sets the token for the next page.
fn shorten(mut response: v1::GetOverviewResponse, bytes_max: usize) -> v1::GetOverviewResponse {
    let read_keys = response.keys.len();
    let mut rows = ROWS_MAX;
    loop {
        response.unusual.truncate(rows);
        response.manual.truncate(rows);
        response.longest_holds.truncate(rows);
        response.longest_waits.truncate(rows);
        response.keys.truncate(rows);
        response.losses.truncate(rows);
        response.deadlocks.truncate(rows);
        response.overdue_jobs.truncate(rows);
        response.failed_jobs.truncate(rows);
        response.stopped_jobs.truncate(rows);
        response.skipped_jobs.truncate(rows);
        response.freezes.truncate(rows);
        if rows == 1 || response.encoded_len() + REPLY_OVERHEAD_BYTES <= bytes_max {
            break;
        }
        rows /= 2;
        response.are_lists_exact = false;
    }

    if read_keys > rows
        && let Some(last) = response.keys.last()
    {
        response.next_page_token = requests::to_page_token(&last.key);
    }
    response
}

fn activity_interval((length, counts): (Duration, Counts)) -> v1::ActivityInterval {
    // With no holds, the division yields NaN, so the conversion fails and the mean is omitted.
    let mean = Duration::try_from_secs_f64(counts.held_seconds / counts.holds as f64);
    v1::ActivityInterval {
        length: responses::duration_field(length),
        grants: counts.grants,
        contended_grants: counts.contended,
        mean_hold: mean.ok().map(responses::proto_duration),
    }
}

enum SpanKind {
    Hold,
    Wait,
}

/// Converts a finished hold or wait, including how it ended.
fn span(past: PastSpan, kind: SpanKind) -> v1::PastSpan {
    let mut span = v1::PastSpan {
        time: Some(responses::timestamp(past.unix_seconds)),
        lasted: responses::duration_field(past.end.lasted),
        owner: past.owner.to_string(),
        ticket: past.ticket.0,
        is_manual: past.is_manual,
        stopped: past.is_stopped,
        revoked: past.revoked.as_deref().map(responses::revoked),
        ..v1::PastSpan::default()
    };
    match past.end.reason {
        Some(EndReason::Lost(reason)) => span.lost = Some(responses::lost(Token::default(), &reason)),
        Some(EndReason::Refused(reason)) => {
            span.refused = Some(responses::refusal(
                &Refused::because(reason, past.cause),
                &Caller::default(),
            ));
        }
        None => match kind {
            SpanKind::Hold => span.outcome = Some(responses::outcome(past.end.outcome)),
            // The wait has ended with a grant.
            SpanKind::Wait => {}
        },
    }
    span
}
