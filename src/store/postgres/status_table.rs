//! Keeps the status records of a journal's servers in a second table, which has the suffix `_servers`.
//!
//! Writes commit asynchronously, so that they wait for neither an fsync nor a replica.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use super::errors::{driver_error, timed_out};
use super::{CONNECT_TIMEOUT, PostgresDriver};
use crate::store::BoxFuture;
use crate::store::roster::{RECORDS_MAX, StatusTable, TableError};
use crate::sync::AsyncMutex;

/// The timeout for the statements of one operation.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The driver of the replication check. Taking turns on its connection saves each server an additional one.
type SharedDriver = Arc<AsyncMutex<PostgresDriver>>;

/// Calls `operation` with a connection and the name of the journal's table.
async fn run<T>(
    driver: &SharedDriver,
    operation: impl AsyncFnOnce(&Client, &str) -> Result<T, Error>,
) -> Result<T, TableError> {
    let driver = driver.lock().await;
    let connection = driver.reader(CONNECT_TIMEOUT).await?;
    let result = tokio::time::timeout(STATEMENT_TIMEOUT, operation(&connection.client, &driver.table)).await;
    let result = result.map_err(|_| timed_out())?;

    // Class 42 has the missing privileges, tables and columns. They say nothing about the connection.
    let is_rejected = |error: &Error| error.code().is_some_and(|code| code.code().starts_with("42"));
    let is_locked = |error: &Error| error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE);
    if result
        .as_ref()
        .err()
        .is_none_or(|error| is_rejected(error) || is_locked(error))
    {
        driver.reads.lock().push_back(connection);
    }
    result.map_err(|error| {
        if is_rejected(&error) {
            TableError::Rejected(format!(
                "{}_servers: {}",
                driver.table,
                ticketlock_postgres::describe(&error)
            ))
        } else {
            driver_error(&error).into()
        }
    })
}

impl StatusTable for SharedDriver {
    fn put<'a>(&'a self, name: &'a str, status: &'a str) -> BoxFuture<'a, Result<(), TableError>> {
        let values = format!("({}, {})", literal(name), literal(status));
        Box::pin(run(self, async move |client, journal| {
            let upsert = format!(
                "insert into {journal}_servers (name, status) values {values} \
                 on conflict (name) do update set status = excluded.status"
            );
            execute_unsynced(client, &upsert).await
        }))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<(String, String)>, TableError>> {
        Box::pin(run(self, async |client, journal| {
            let query = format!("select name, status from {journal}_servers order by name limit {RECORDS_MAX}");
            let rows = match client.query_typed(&query, &[]).await {
                Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
                    create(client, journal).await?;
                    Vec::new()
                }
                rows => rows?,
            };
            rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).collect()
        }))
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), TableError>> {
        let name = literal(name);
        Box::pin(run(self, async move |client, journal| {
            execute_unsynced(client, &format!("delete from {journal}_servers where name = {name}")).await
        }))
    }
}

/// Creates the table in the journal's schema, and with the journal's owner. A table of this server's own user could be
/// invisible to a server with another one, and would keep the user from being dropped after a rotation.
async fn create(client: &Client, journal: &str) -> Result<(), Error> {
    let query = "select format('%s.%I', relnamespace::regnamespace, relname || '_servers'), relowner::regrole::text \
                 from pg_class where oid = $1::regclass";
    for row in client.query_typed(query, &[(&journal, Type::TEXT)]).await? {
        let table: &str = row.try_get(0)?;
        let owner: &str = row.try_get(1)?;
        let statements = format!(
            "create table if not exists {table} (name text primary key, status text not null); \
             alter table {table} owner to {owner}"
        );
        execute_unsynced(client, &statements).await?;
    }
    Ok(())
}

/// Runs `statements` in one transaction. They cannot have parameters, because they share a message with the setting.
async fn execute_unsynced(client: &Client, statements: &str) -> Result<(), Error> {
    let batch = format!("set local synchronous_commit = off; {statements}");
    client.batch_execute(&batch).await
}

/// Returns `text` as an SQL string constant, whatever `standard_conforming_strings` is.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}
