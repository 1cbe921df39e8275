//! Reads the locks and waits that have ended.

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
    /// The latest first.
    pub events: Vec<PastEvent>,
    /// True if the server has older events than fit into the limit.
    pub has_more: bool,
    /// True if older runs may have been forgotten because of the limits of the server.
    pub may_lack_runs: bool,
    /// The keys that the result covers, if the store has partitions.
    pub scope: Option<PartitionScope>,
    /// The events that the server may have forgotten. `None` if it is too old to tell.
    pub gaps: Option<HistoryGaps>,
}

/// For each kind of event, the time up to which a [`History`] may lack some, or `None` if it lacks none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryGaps {
    /// Recorded runs.
    pub runs: Option<SystemTime>,
    /// Jobs that were skipped or missed.
    pub skips: Option<SystemTime>,
    /// Locks and waits that are no jobs.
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
    /// Returns the latest locks and waits of a key that have ended, the latest first. The server keeps the last runs of
    /// jobs for each key, and the last few thousand other events.
    ///
    /// # Errors
    /// An error if the key is malformed or the server does not respond.
    pub async fn history(&self, key: &str) -> Result<Vec<PastEvent>, Error> {
        Ok(self.search_history(HistoryQuery::key(key)).await?.events)
    }

    /// As [`history`](Self::history), for several keys or only some kinds of events.
    ///
    /// # Errors
    /// An error if the query is malformed, or if the server does not respond or is too old for it.
    pub async fn search_history(&self, query: HistoryQuery) -> Result<History, Error> {
        let HistoryQuery(request) = query;
        // Only one of the two is set. It selects the partition.
        let key_or_prefix = format!("{}{}", request.key, request.prefix);
        let has_filter = request.only_failures || request.only_runs;
        let call = |channel, request| async move { LockServiceClient::new(channel).get_history(request).await };
        let answer: v1::GetHistoryResponse = self.query(&key_or_prefix, request, call).await?;
        if has_filter && !answer.knows_runs {
            return Err(Error::too_old_for("a history of only failures or runs"));
        }
        Ok(History {
            events: answer.events.into_iter().map(convert::events::past_event).collect(),
            has_more: answer.has_more,
            may_lack_runs: answer.may_lack_runs,
            gaps: answer.gaps.map(HistoryGaps::new),
            scope: answer.scope.map(convert::scope),
        })
    }
}
