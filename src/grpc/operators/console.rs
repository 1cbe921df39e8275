//! The `ConsoleService` of the API: the header of the web page, and its lists of locks and jobs.

use futures_util::future::try_join_all;
use ticketlock_proto::v1;
use ticketlock_proto::v1::browsed_row::Row as WireRow;
use ticketlock_proto::v1::console_service_server::ConsoleService;
use tonic::Request;

use super::operator::{CallResult, OperatorApi};
use super::overview::ROWS_MAX;
use crate::access::Permission;
use crate::grpc::convert::{requests, responses};
use crate::grpc::locks::api::caller_of;
use crate::grpc::locks::calls::check_prefix;
use crate::grpc::locks::scope;
use crate::service::ServiceError;
use crate::service::browse::{BrowseQuery, Counts, Listing, Order};
use crate::status::{ApiError, ErrorReason, Failure};
use crate::store::Role;

/// Bound: rows before a page, all of which have to be sorted.
const OFFSET_MAX: u32 = 10_000;
/// Bound: runs of each job in a list.
const RUNS_MAX: usize = 10;

impl OperatorApi {
    /// Describes the server and the permissions of the client. The address of the metrics is only for clients that may inspect all keys.
    fn server_summary<T>(&self, request: &Request<T>) -> v1::GetServerSummaryResponse {
        let service = &self.admin.service;
        let caller = caller_of(request);
        let may_know_address = service.config().metrics && caller.check(Permission::Inspect, "").is_ok();
        let metrics_address = match self.monitoring {
            Some(address) if may_know_address => address.to_string(),
            _ => String::new(),
        };
        let permissions = caller.prefix_permissions().into_iter();
        v1::GetServerSummaryResponse {
            name: service.options().name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            store: service.store().name().to_owned(),
            is_active: !matches!(service.role(), Some(Role::Standby { .. })),
            partition: service
                .store()
                .partition()
                .map(|partition| partition.name().to_owned())
                .unwrap_or_default(),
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
        check_prefix(service, &sources.caller, &prefix)?;
        let query = BrowseQuery {
            prefix: &prefix,
            search: &fields.search,
            client: &fields.client,
            order: order(fields.order)?,
            is_reversed: fields.is_reversed,
            // One more row than a page shows that there is a next page.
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
            Ok::<_, ServiceError>(v1::BrowsedRow { row: Some(row) })
        });
        let rows = try_join_all(Vec::from_iter(rows)).await?;
        let rows = self.shortened(rows);
        let end = offset + rows.len();
        let next_offset = if end < found.len() { end } else { 0 };
        Ok(v1::BrowseLocksResponse {
            rows,
            next_offset: u32::try_from(next_offset).unwrap_or_default(),
            total: Some(folder(&prefix, total)),
            are_counts_exact: !is_partial,
            scope: scope::of_prefix(service, &prefix),
        })
    }

    /// Reads a page of the keys with recorded runs, each with its latest runs.
    async fn read_jobs(&self, request: &Request<v1::ListJobsRequest>) -> Result<v1::ListJobsResponse, ApiError> {
        let fields = request.get_ref();
        let service = &self.admin.service;
        let prefix = requests::prefix(&fields.prefix, &service.limits())?;
        let offset = offset(fields.offset)?;
        check_prefix(service, &caller_of(request), &prefix)?;
        let (jobs, total) = service.jobs(&prefix, offset + ROWS_MAX, RUNS_MAX).await?;
        let jobs = jobs.into_iter().skip(offset).map(|history| v1::JobRuns {
            runs: responses::full_history(history, usize::MAX).events,
        });
        Ok(v1::ListJobsResponse {
            jobs: self.shortened(jobs.collect()),
            total: u32::try_from(total).unwrap_or(u32::MAX),
            scope: scope::of_prefix(service, &prefix),
        })
    }
}

fn offset(value: u32) -> Result<usize, Failure> {
    if value > OFFSET_MAX {
        let problem = format!("{value}, must be at most {OFFSET_MAX}; select fewer rows with a longer prefix");
        return Err(Failure::field(ErrorReason::InvalidPage, "offset", problem));
    }
    Ok(value as usize)
}

fn order(value: i32) -> Result<Order, Failure> {
    match v1::KeyOrder::try_from(value) {
        Ok(v1::KeyOrder::Unspecified) => Ok(Order::Key),
        Ok(v1::KeyOrder::Holder) => Ok(Order::Holder),
        Ok(v1::KeyOrder::Held) => Ok(Order::LongestHeld),
        Ok(v1::KeyOrder::Waiters) => Ok(Order::MostWaiters),
        Err(_) => Err(Failure::field(
            ErrorReason::InvalidPage,
            "order",
            format!("{value}, must be a value of KeyOrder"),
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
        self.admin.respond(self.read_jobs(&request).await)
    }
}
