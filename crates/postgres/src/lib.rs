//! Connects the Ticketlock server and the recipes to PostgreSQL. `docs/reference/stores.md` describes the URLs.
//!
//! [`Settings`] are the values of a URL. A [`Connector`] checks them, and opens connections to the host that accepts writes.
//!
//! Invariant: no error contains a part of a password or of a key file.

#![warn(missing_docs)]

mod connector;
mod error;
mod race;
mod settings;
mod tls;

pub use connector::{Connection, Connector};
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
    // Locks also work for a user who may not read the catalog.
    let schemas: Vec<String> = rows.iter().flatten().map(|row| row.get(0)).collect();
    if schemas.len() > 1 {
        tracing::warn!(
            "the table {table} exists in several schemas ({}), whose users can hold the same lock at the same time: \
             choose one with {setting}",
            schemas.join(", ")
        );
    }
}
