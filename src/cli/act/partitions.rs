//! Sends an operator's action to every keyspace partition that owns matching keys.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use ticketlock_client::{Client, Error, FreezeScope, PartitionScope};

use super::action::as_operator;
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::client::connect;
use crate::cli::exit;
use crate::cli::output::{print_message, printable};

#[derive(Debug, clap::Args)]
pub struct PartitionArgs {
    /// Act only on the keyspace partition of the server at --endpoint. Default: every partition that owns matching keys.
    #[arg(long)]
    this_partition: bool,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// What an action has achieved in the partitions.
pub struct PartitionResults<T> {
    /// The result of each partition in which the action succeeded.
    pub succeeded: Vec<T>,
    /// The partitions that own matching keys, but were skipped or failed.
    pub missed: Vec<String>,
    /// The exit code for the first failure.
    pub failure_code: Option<u8>,
}

impl<T> PartitionResults<T> {
    fn record(&mut self, partition: &str, result: anyhow::Result<T>) {
        match result {
            Ok(result) => self.succeeded.push(result),
            Err(error) => {
                print_message(&printable(&format!("partition {partition}: {error:#}")));
                let code = error.downcast_ref().map_or(1, exit::code_of_client_error);
                self.failure_code.get_or_insert(code);
                self.missed.push(partition.to_owned());
            }
        }
    }
}

impl PartitionArgs {
    /// Runs `act` in each partition that owns some of `keys`, even if it fails in others. Returns an error only if no
    /// other partition is involved. Otherwise, prints each failure.
    pub async fn run<T>(
        &self,
        keys: &FreezeScope,
        act: impl AsyncFn(&Client) -> Result<T, Error>,
        scope_of: impl Fn(&T) -> Option<PartitionScope>,
    ) -> anyhow::Result<PartitionResults<T>> {
        let first = as_operator(&self.connection, &act).await;
        let scope = match &first {
            Ok(result) => scope_of(result),
            Err(error) => self.scope_after_error(keys, error).await?,
        };
        let mut results = PartitionResults {
            succeeded: Vec::new(),
            missed: Vec::new(),
            failure_code: None,
        };
        let scope = match scope {
            Some(scope) if !self.this_partition && !scope.other_partitions.is_empty() => scope,
            scope => {
                results.succeeded.push(first?);
                results.missed = scope.map(|scope| scope.other_partitions).unwrap_or_default();
                return Ok(results);
            }
        };
        results.record(&scope.partition, first);

        // A later response can name another partition, if keys are being moved.
        let mut visited = BTreeSet::from([scope.partition.clone()]);
        let mut scopes = vec![scope];
        while let Some(scope) = scopes.pop() {
            let mut names = scope.other_partitions.clone();
            names.retain(|name| visited.insert(name.clone()));
            let calls = names.iter().map(|name| self.run_in(name, &scope, &act));
            for (name, result) in names.iter().zip(join_all(calls).await) {
                scopes.extend(result.as_ref().ok().and_then(&scope_of));
                results.record(name, result);
            }
        }
        Ok(results)
    }

    /// Connects to the partitions in which [`run`](Self::run) would act. Omits those that it cannot reach or find.
    pub async fn readers(&self, keys: &FreezeScope) -> Vec<Client> {
        let Ok(first) = connect(&self.connection).await else {
            return Vec::new();
        };
        let scope = first.freezes(keys.text()).await.ok().and_then(|(_, scope)| scope);
        let mut clients = vec![first];
        for endpoint in scope
            .into_iter()
            .filter(|_| !self.this_partition)
            .flat_map(|scope| scope.other_endpoints.into_values())
        {
            let mut connection = self.connection.clone();
            connection.server.endpoint = endpoint;
            clients.extend(connect(&connection).await);
        }
        clients
    }

    async fn run_in<T>(
        &self,
        partition: &str,
        scope: &PartitionScope,
        act: impl AsyncFn(&Client) -> Result<T, Error>,
    ) -> anyhow::Result<T> {
        let mut connection = self.connection.clone();
        connection.server.endpoint = scope.other_endpoints.get(partition).cloned().unwrap_or_default();
        if connection.server.endpoint.is_empty() {
            anyhow::bail!("the addresses of its servers are unknown; `ticketlock partitions` lists them");
        }
        as_operator(&connection, act).await
    }

    /// Looks up the partitions after the first one has rejected the action, because an error does not name them.
    async fn scope_after_error(
        &self,
        keys: &FreezeScope,
        error: &anyhow::Error,
    ) -> Result<Option<PartitionScope>, Error> {
        match error.downcast_ref::<Error>().map(Error::reason) {
            // Replace the error, because the caller would follow its redirect.
            Some("WRONG_PARTITION") if self.this_partition => Err(Error::Argument(format!(
                "{error}; change --endpoint, or omit --this-partition"
            ))),
            Some("FREEZE_ID_REQUIRED" | "STILL_FROZEN" | "WOULD_SHORTEN_FREEZE" | "TOO_MANY_DEFINITIONS") => {
                let (FreezeScope::Prefix(prefix), Ok(client)) = (keys, connect(&self.connection).await) else {
                    return Ok(None);
                };
                Ok(client.freezes(prefix).await.ok().and_then(|(_, scope)| scope))
            }
            _ => Ok(None),
        }
    }
}
