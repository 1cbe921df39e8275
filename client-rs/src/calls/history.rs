//! Queries the server's history of finished lock requests, granted or not.

use std::time::SystemTime;

use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;

use crate::client::Client;
use crate::types::PartitionScope;
use crate::types::watch_events::PastEvent;
use crate::{Error, convert};

/// Selects the events for [`Client::search_history`].
#[derive(Clone, Debug)]
#[must_use]
pub struct HistoryQuery(v1::GetHistoryRequest);

impl HistoryQuery {
    /// Selects the events of one key.
    pub fn key(key: impl Into<String>) -> Self {
        Self(v1::GetHistoryRequest {
            key: key.into(),
            ..Default::default()
        })
    }

    /// Selects the events of all keys that begin with `prefix`, which may be empty.
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Self(v1::GetHistoryRequest {
            prefix: prefix.into(),
            ..Default::default()
        })
    }

    /// Sets the maximum number of events, up to 1,000. Default: 100.
    pub fn limit(mut self, limit: u32) -> Self {
        self.0.limit = limit;
        self
    }

    /// Only selects locks that were lost, or whose holders reported a failure.
    pub fn only_failures(mut self) -> Self {
        self.0.only_failures = true;
        self
    }

    /// Only selects the [recorded runs](crate::LockBuilder::record_run) of jobs.
    pub fn only_runs(mut self) -> Self {
        self.0.only_runs = true;
        self
    }
}

/// The result of [`Client::search_history`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct History {
    /// The matching events, newest first.
    pub events: Vec<PastEvent>,
    /// True if the limit truncated the result, so the server has older events.
    pub has_more: bool,
    /// True if older job runs may be missing from the result, because the server keeps only a limited history.
    pub may_lack_runs: bool,
    /// The partition (the part of the keyspace assigned to this server) that the result covers. `None` if the store is
    /// not partitioned.
    pub scope: Option<PartitionScope>,
    /// Which events may be missing from the history. `None` if the response does not say.
    pub gaps: Option<HistoryGaps>,
}

/// Where a [`History`] may be incomplete. Each field is the time up to which events of one kind may be missing, or
/// `None` if none are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryGaps {
    /// The history may lack job runs from this time or earlier. `None` if no runs are missing.
    pub runs: Option<SystemTime>,
    /// The history may lack jobs from this time or earlier that never got their lock, such as duplicates or jobs that
    /// timed out in the queue. `None` if none are missing.
    pub skips: Option<SystemTime>,
    /// The history may lack ordinary lock requests (those not recorded as jobs) from this time or earlier. `None` if
    /// none are missing.
    pub others: Option<SystemTime>,
}

impl HistoryGaps {
    fn new(wire: v1::HistoryGaps) -> Self {
        let time = |until| convert::time(Some(until));
        Self {
            runs: wire.runs_until.map(time),
            skips: wire.skips_until.map(time),
            others: wire.others_until.map(time),
        }
    }
}

impl Client {
    /// Returns the most recently finished lock requests for `key`, granted or not, newest first.
    ///
    /// The server retains the latest job runs for each key, and the last few thousand other events.
    ///
    /// # Errors
    /// Fails if the key is malformed or the server does not respond.
    pub async fn history(&self, key: &str) -> Result<Vec<PastEvent>, Error> {
        Ok(self.search_history(HistoryQuery::key(key)).await?.events)
    }

    /// Returns the [`history`](Self::history) events that match `query`, which can select a key prefix or filter by
    /// kind.
    ///
    /// # Errors
    /// Fails if the query is malformed or the server does not respond.
    pub async fn search_history(&self, query: HistoryQuery) -> Result<History, Error> {
        let HistoryQuery(request) = query;
        // At most one of the key and the prefix is set. It determines which partition to query.
        let key_or_prefix = format!("{}{}", request.key, request.prefix);
        let call = |channel, request| async move { LockServiceClient::new(channel).get_history(request).await };
        let answer: v1::GetHistoryResponse = self.query(&key_or_prefix, request, call).await?;
        Ok(History {
            events: answer.events.into_iter().map(convert::events::past_event).collect(),
            has_more: answer.has_more,
            may_lack_runs: answer.may_lack_runs,
            gaps: answer.gaps.map(HistoryGaps::new),
            scope: answer.scope.map(convert::scope),
        })
    }
}
