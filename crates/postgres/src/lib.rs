//! Opens PostgreSQL connections from psql-style URLs, with TLS and primary discovery across several hosts.
//!
//! This crate is an internal dependency of the Ticketlock server and `ticketlock-recipes`, not intended for
//! applications.
//!
//! [`Settings`] holds a parsed URL, whose format is described in `docs/reference/stores.md`. A [`Connector`] validates
//! the settings and connects to the host that accepts writes.
//!
//! Invariant: errors never include any part of a password or key file.

#![warn(missing_docs)]

mod backend;
mod connector;
mod credentials;
mod error;
mod race;
mod settings;
mod tls;

pub use connector::{Connection, Connector};
pub use credentials::load_credentials;
pub use error::{ConnectError, ConnectErrorKind, InvalidSetting, describe};
pub use settings::Settings;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

/// Logs a warning if `table` names no schema, and several schemas have such a table with this column. Users with different search
/// paths would then get the same lock. `setting` tells how to name the schema.
pub async fn warn_about_second_table(client: &Client, table: &str, column: &str, setting: &str) {
    let query = "select relnamespace::regnamespace::text from pg_class join pg_attribute on attrelid = pg_class.oid \
                 where relname = lower($1) and attname = $2 and relkind in ('r', 'p') order by 1";
    let rows = client
        .query_typed(query, &[(&table, Type::TEXT), (&column, Type::TEXT)])
        .await;
    // Ignore errors, because locks must also work for a user who may not read the catalog.
    let schemas: Vec<String> = rows.iter().flatten().map(|row| row.get(0)).collect();
    if schemas.len() > 1 {
        tracing::warn!(
            "table {table} exists in several schemas ({}), so database users with different search paths can hold \
             the same lock at the same time; choose one schema with {setting}",
            schemas.join(", ")
        );
    }
}
