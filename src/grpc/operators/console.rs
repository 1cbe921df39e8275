//! `ConsoleService`, which supplies the web UI's header and its lists of locks and jobs.

use std::cmp::{Ordering, Reverse};
use std::sync::Arc;

use futures_util::future::try_join_all;
use prost::Message;
use ticketlock_proto::v1;
use ticketlock_proto::v1::browsed_row::Row as WireRow;
use ticketlock_proto::v1::console_service_server::ConsoleService;
use tonic::Request;

use super::operator::{CallResult, OperatorApi};
use super::overview::{ROWS_MAX, ReportSources};
use crate::access::Permission;
use crate::grpc::convert::{requests, responses};
use crate::grpc::locks::api::caller_of;
use crate::grpc::locks::calls::{REPLY_OVERHEAD_BYTES, select_keys};
use crate::grpc::locks::scope;
use crate::service::HistoryFilter;
use crate::service::browse::{BrowseQuery, Counts, JobState, ListedJob, Listing, Order, Search};
use crate::service::prefix_set::PrefixSet;
use crate::status::{ApiError, ErrorReason};
use crate::store::Role;

/// Bound: the page offset, because all rows before the page must be collected and sorted.
const OFFSET_MAX: u32 = 10_000;
/// Bound: runs listed per job, and likewise skips.
const RUNS_MAX: usize = 10;
/// Bound: jobs in a search result, and likewise pools.
const MATCHES_MAX: usize = 20;

impl OperatorApi {
    /// Describes the server and the permissions of the client. The address of the metrics is only for clients that may
    /// inspect all keys.
    fn server_summary<T>(&self, request: &Request<T>) -> v1::GetServerSummaryResponse {
        let service = &self.admin.service;
        let caller = caller_of(request);
        let may_inspect_all = caller.check(Permission::Inspect, "").is_ok();
        let may_know_address = service.config().metrics && may_inspect_all;
        let metrics_address = match self.monitoring {
            Some(address) if may_know_address => address.to_string(),
            _ => String::new(),
        };

        let permissions = caller.prefix_permissions().into_iter();
        v1::GetServerSummaryResponse {
            name: service.config().name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            store: service.store().info().name.to_owned(),
            is_active: !matches!(service.role(), Some(Role::Standby { .. })),
            partition: service
                .store()
                .info()
                .partition()
                .map(|partition| partition.name().to_owned())
                .unwrap_or_default(),
            paused_for: service.paused_for().map(responses::proto_duration),
            warnings: responses::warnings(service.warnings(), may_inspect_all),
            since_take_over: service.since_take_over().map(responses::proto_duration),
            metrics_address,
            identity: caller.identity().unwrap_or_default().to_owned(),
            has_access_file: !caller.is_unrestricted(),
            permissions: permissions
                .map(|allowed| v1::PrefixPermission {
                    permission: allowed.name.to_owned(),
                    prefix: allowed.prefix,
                })
                .collect(),
        }
    }

    /// Reads a page of the folders and keys below a prefix.
    async fn browse(&self, request: &Request<v1::BrowseLocksRequest>) -> Result<v1::BrowseLocksResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let sources = self.sources(request);
        let prefix = requests::prefix(&fields.prefix, &service.limits())?;
        let offset = offset(fields.offset)?;
        let selected = select_keys(service, &sources.caller, &prefix, fields.only_permitted)?;

        let search = Search::new(&fields.search);
        let query = BrowseQuery {
            prefix: &prefix,
            selected: &selected,
            search: &search,
            client: &fields.client,
            order: order(fields.order)?,
            is_reversed: fields.is_reversed,
            // Request one extra row to find out whether there is a next page.
            rows: offset + ROWS_MAX + 1,
        };
        let Listing {
            rows: found,
            total,
            is_partial,
        } = service.browse(&query).await?;

        let rows = found.iter().skip(offset).take(ROWS_MAX).map(|row| async {
            let row = if row.is_folder {
                WireRow::Folder(folder(&row.name, row.counts))
            } else {
                WireRow::Key(sources.read_summary(&row.name).await?)
            };
            Ok::<_, ApiError>(v1::BrowsedRow { row: Some(row) })
        });
        let rows = try_join_all(Vec::from_iter(rows)).await?;
        let rows = self.shortened(rows);

        let end = offset + rows.len();
        let next_offset = if end < found.len() { end } else { 0 };
        let mut response = v1::BrowseLocksResponse {
            rows,
            jobs: Vec::new(),
            pools: Vec::new(),
            jobs_total: 0,
            pools_total: 0,
            next_offset: u32::try_from(next_offset).unwrap_or_default(),
            total: Some(folder(&prefix, total)),
            are_counts_exact: !is_partial,
            scope: scope::of_prefixes(service, &selected),
        };

        if !search.is_empty() && offset == 0 {
            self.add_matches(&mut response, &sources, &selected, &search).await?;
        }
        Ok(response)
    }

    /// Adds the jobs and pools whose keys match a search, as far as they fit into the response.
    async fn add_matches(
        &self,
        response: &mut v1::BrowseLocksResponse,
        sources: &ReportSources<'_>,
        selected: &PrefixSet,
        search: &Search,
    ) -> Result<(), ApiError> {
        let service = &self.admin.service;
        let mut jobs = sources.list_jobs(selected, search).await?;
        response.jobs_total = u32::try_from(jobs.len()).unwrap_or(u32::MAX);
        jobs.sort_unstable_by(|one, other| shortest_first(&one.key, &other.key));
        response.jobs = sources.read_jobs(jobs.iter().take(MATCHES_MAX)).await?;

        // Reading the pools fails briefly after a prefix has moved. The other results are still useful then.
        let mut pool_keys = service.keys_with_pools(selected).await.unwrap_or_default();
        pool_keys.retain(|key| search.is_in(key));
        response.pools_total = u32::try_from(pool_keys.len()).unwrap_or(u32::MAX);
        pool_keys.sort_unstable_by(|one, other| shortest_first(one, other));
        response.pools = pool_keys.iter().take(MATCHES_MAX).map(ToString::to_string).collect();

        while !self.fits(response) && response.jobs.len() + response.pools.len() > 0 {
            response.jobs.pop();
            response.pools.pop();
        }
        Ok(())
    }

    /// Reads a page of jobs, each with its latest runs. The first page also has separate lists of the jobs that are
    /// overdue, are running or waiting, or have never run.
    async fn job_page(&self, request: &Request<v1::ListJobsRequest>) -> Result<v1::ListJobsResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let prefix = requests::prefix(&fields.prefix, &service.limits())?;
        let offset = offset(fields.offset)?;
        let sources = self.sources(request);
        let selected = select_keys(service, &sources.caller, &prefix, fields.only_permitted)?;

        let jobs = sources.list_jobs(&selected, &Search::new(&fields.search)).await?;
        let problems_total = jobs.partition_point(|job| job.facts.state.is_problem());
        let page = sources.read_jobs(jobs.iter().skip(offset)).await?;
        let mut response = v1::ListJobsResponse {
            jobs: self.shortened(page),
            total: u32::try_from(jobs.len()).unwrap_or(u32::MAX),
            problems_total: u32::try_from(problems_total).unwrap_or(u32::MAX),
            scope: scope::of_prefixes(service, &selected),
            ..v1::ListJobsResponse::default()
        };

        if offset == 0 {
            let is_overdue = |job: &&ListedJob| matches!(job.facts.state, JobState::Overdue { .. });
            response.overdue = sources.read_jobs(jobs.iter().filter(is_overdue)).await?;

            let mut current = Vec::from_iter(jobs.iter().filter(|job| job.facts.in_use_since.is_some()));
            current.sort_by_key(|job| job.facts.in_use_since);
            response.current = sources.read_jobs(current).await?;
            response.current.retain(|job| job.now.is_some());

            let has_only_skips = |job: &&ListedJob| job.facts.last_run.is_none() && job.facts.last_recorded.is_some();
            let mut without_runs = Vec::from_iter(jobs.iter().filter(has_only_skips));
            without_runs.sort_by_key(|job| Reverse(job.facts.last_recorded));
            response.without_runs = sources.read_jobs(without_runs).await?;
        }

        while !self.fits(&response) && !response.without_runs.is_empty() {
            response.without_runs.pop();
        }
        while !self.fits(&response) && !response.current.is_empty() {
            response.current.pop();
        }
        while !self.fits(&response) && !response.overdue.is_empty() {
            response.overdue.pop();
        }
        Ok(response)
    }

    fn fits(&self, response: &impl Message) -> bool {
        response.encoded_len() + REPLY_OVERHEAD_BYTES <= self.admin.service.limits().reply_bytes_max
    }
}

impl ReportSources<'_> {
    async fn list_jobs(&self, selected: &PrefixSet, search: &Search) -> Result<Vec<ListedJob>, ApiError> {
        let is_unusual = |key: &str, held| self.is_unusual(key, held);
        self.service.list_jobs(selected, search, RUNS_MAX, is_unusual).await
    }

    /// Reads the details of the first `ROWS_MAX` jobs.
    fn read_jobs<'a>(
        &self,
        jobs: impl IntoIterator<Item = &'a ListedJob>,
    ) -> impl Future<Output = Result<Vec<v1::JobRuns>, ApiError>> {
        let reads = jobs.into_iter().take(ROWS_MAX).map(|job| self.read_job(job));
        try_join_all(Vec::from_iter(reads))
    }

    /// Reads the latest runs and skips of a job, its current state, and whether it is overdue.
    async fn read_job(&self, ListedJob { key, facts }: &ListedJob) -> Result<v1::JobRuns, ApiError> {
        let filter = HistoryFilter {
            key: Some(Arc::clone(key)),
            prefix: "".into(),
            limit: RUNS_MAX,
            only_failures: false,
            only_runs: true,
        };
        let (runs, skips) = tokio::try_join!(
            biased;
            self.service.full_history(&filter),
            self.service.latest_skips(key, RUNS_MAX),
        )?;
        let now = match facts.in_use_since {
            Some(_) => Some(self.read_summary(key).await?),
            None => None,
        };

        Ok(v1::JobRuns {
            key: key.to_string(),
            runs: responses::full_history(runs, usize::MAX).events,
            skips: responses::full_history(skips, usize::MAX).events,
            now: now.filter(|summary| summary.holders_total + summary.waiters_total > 0),
            monitoring: self.service.monitored_job(key).as_ref().map(responses::jobs::monitored),
        })
    }
}

/// Orders the keys that match a search, so that an exact match comes first.
fn shortest_first(one: &str, other: &str) -> Ordering {
    (one.len(), one).cmp(&(other.len(), other))
}

fn offset(value: u32) -> Result<usize, ApiError> {
    if value > OFFSET_MAX {
        let problem = format!("expected at most {OFFSET_MAX}, got {value}; use a longer prefix to narrow the results");
        return Err(ApiError::field(ErrorReason::InvalidPage, "offset", problem));
    }
    Ok(value as usize)
}

fn order(value: i32) -> Result<Order, ApiError> {
    match v1::KeyOrder::try_from(value) {
        Ok(v1::KeyOrder::Unspecified) => Ok(Order::Key),
        Ok(v1::KeyOrder::Holder) => Ok(Order::Holder),
        Ok(v1::KeyOrder::Held) => Ok(Order::LongestHeld),
        Ok(v1::KeyOrder::Waiters) => Ok(Order::MostWaiters),
        Err(_) => Err(ApiError::field(
            ErrorReason::InvalidPage,
            "order",
            format!("expected a KeyOrder value, got {value}"),
        )),
    }
}

fn folder(prefix: &str, counts: Counts) -> v1::Folder {
    v1::Folder {
        prefix: prefix.to_owned(),
        keys_total: counts.keys,
        holders_total: counts.holders,
        waiters_total: counts.waiters,
    }
}

#[tonic::async_trait]
impl ConsoleService for OperatorApi {
    async fn get_server_summary(
        &self,
        request: Request<v1::GetServerSummaryRequest>,
    ) -> CallResult<v1::GetServerSummaryResponse> {
        self.admin.respond(Ok(self.server_summary(&request)))
    }

    async fn browse_locks(&self, request: Request<v1::BrowseLocksRequest>) -> CallResult<v1::BrowseLocksResponse> {
        self.admin.respond(self.browse(&request).await)
    }

    async fn list_jobs(&self, request: Request<v1::ListJobsRequest>) -> CallResult<v1::ListJobsResponse> {
        self.admin.respond(self.job_page(&request).await)
    }
}
