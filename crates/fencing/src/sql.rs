//! Table rows that reject requests with older fencing tokens. This module only creates SQL statements and interprets
//! their results. It is independent of drivers, connections and transactions, so it works with any database library.
//!
//! Invariants:
//! - Statements contain no input of the caller except validated and quoted names. All values are parameters.
//! - A rejected request is never treated as a success: if the number of changed rows is not sufficient to decide this,
//!   the result is an error.

use crate::{Error, Fence};

/// The maximum length of a table or column name in bytes, which is the lowest limit of all dialects.
const NAME_MAX: usize = 63;

/// The SQL dialect of the generated statements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// SQLite, version 3.24 or newer.
    Sqlite,
    /// MySQL 5.7 or MariaDB 10.3, or newer, with InnoDB. Connect with `CLIENT_FOUND_ROWS`. Otherwise, the server does
    /// not count a row as changed if it already has all the new values, and repeating a write results in
    /// [`Error::Undecided`].
    MySql,
    /// PostgreSQL, version 9.5 or newer.
    Postgres,
}

/// Creates the statements for one table whose rows store the highest `lowest_valid` that they have seen.
///
/// The fence column is a `BIGINT NOT NULL DEFAULT 0` (SQLite: `INTEGER`), and the key column is unique. There are two
/// ways to use it:
///
/// - The column is part of an application table: [`update`](Self::update) changes a row in one statement if the fence
///   is not stale, and [`claim`](Self::claim) records the fence before a read.
/// - The column is in a separate table, created by [`create_table`](Self::create_table), with one row for each lock: a
///   transaction starts with `claim`, and then executes any statements. The row stays locked until the end of the
///   transaction, so a later holder's claim waits until then. On SQLite, start the transaction with `BEGIN IMMEDIATE`.
///
/// ```
/// use rusqlite::{Connection, params_from_iter, types::Value};
/// use ticketlock_fencing::sql::{Dialect, SqlFence};
/// use ticketlock_fencing::{Error, Fence};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let database = Connection::open_in_memory()?;
/// database.execute_batch(
///     "CREATE TABLE account (name TEXT PRIMARY KEY, balance INTEGER, fence INTEGER NOT NULL DEFAULT 0);
///      INSERT INTO account (name, balance) VALUES ('ann', 7);",
/// )?;
/// let accounts = SqlFence::new(Dialect::Sqlite, "account", "name", "fence")?;
/// let set = |fence: Fence, balance: i64| -> Result<(), Box<dyn std::error::Error>> {
///     let values = accounts.parameters(fence, [Value::from(balance)], Value::from("ann".to_owned()));
///     if database.execute(&accounts.update(&["balance"])?, params_from_iter(values))? == 0 {
///         let seen = database.query_row(&accounts.select_seen(), ["ann"], |row| row.get(0)).ok();
///         return Err(accounts.refusal(fence, seen).into());
///     }
///     Ok(())
/// };
/// set(Fence::exclusive(44)?, 8)?;
/// let late = set(Fence::exclusive(41)?, 8).expect_err("older");
/// assert!(late.downcast::<Error>()?.is_stale());
/// # Ok(()) }
/// ```
///
/// Deleting a row also deletes its record of tokens. Mark the row as deleted with a guarded update instead.
#[derive(Clone, Debug)]
pub struct SqlFence {
    dialect: Dialect,
    /// The quoted name of the table. The column names are quoted, too.
    table: String,
    key: String,
    fence: String,
}

impl SqlFence {
    /// Creates statements for the rows of `table`, which are identified by `key_column` and store the fence in
    /// `fence_column`. The table name may contain one dot to qualify it. All names are quoted, so they are
    /// case-sensitive if the database supports this.
    ///
    /// # Errors
    /// [`Error::InvalidName`] unless each name has 1 to 63 characters of `A-Z`, `a-z`, `0-9` and `_`, and does not
    /// start with a digit.
    pub fn new(dialect: Dialect, table: &str, key_column: &str, fence_column: &str) -> Result<Self, Error> {
        let quoted = table.splitn(2, '.').map(|part| quote(dialect, "table", part));
        let quoted: Vec<String> = quoted.collect::<Result<_, _>>()?;
        Ok(Self {
            dialect,
            table: quoted.join("."),
            key: quote(dialect, "key column", key_column)?,
            fence: quote(dialect, "fence column", fence_column)?,
        })
    }

    /// Returns the statement that creates a table with only these two columns if it does not exist. Keys have up to 512
    /// bytes, like the keys of Ticketlock, and are compared as bytes.
    #[must_use]
    pub fn create_table(&self) -> String {
        let (key, number) = match self.dialect {
            Dialect::Sqlite => ("TEXT", "INTEGER"),
            // Not VARCHAR, because depending on the collation, it ignores case, accents or trailing spaces in
            // comparisons.
            Dialect::MySql => ("VARBINARY(512)", "BIGINT"),
            Dialect::Postgres => ("TEXT", "BIGINT"),
        };
        format!(
            "CREATE TABLE IF NOT EXISTS {} ({} {key} NOT NULL PRIMARY KEY, {} {number} NOT NULL DEFAULT 0)",
            self.table, self.key, self.fence
        )
    }

    /// Returns the statement that inserts a row without a recorded fence, unless the key already exists. Parameter: the
    /// key.
    ///
    /// All other columns of the table must have default values. Execute the statement in a separate transaction before
    /// the one that contains the claim.
    #[must_use]
    pub fn insert_row(&self) -> String {
        let Self { table, key, fence, .. } = self;
        let key_value = self.placeholder(1);
        let if_missing = match self.dialect {
            Dialect::Sqlite | Dialect::Postgres => format!("ON CONFLICT ({key}) DO NOTHING"),
            // Not INSERT IGNORE, because that also ignores errors in the values.
            Dialect::MySql => format!("ON DUPLICATE KEY UPDATE {key} = {key}"),
        };
        format!("INSERT INTO {table} ({key}, {fence}) VALUES ({key_value}, 0) {if_missing}")
    }

    /// Returns the statement that inserts a row and records the fence in it. Parameters: those of
    /// [`parameters`](Self::parameters) without the last one, with one value for each column.
    ///
    /// If the key already exists, the statement fails with the database's error for duplicate keys. In this case, use
    /// [`update`](Self::update), which rejects a stale fence. A row that was deleted has no record of earlier tokens.
    ///
    /// # Errors
    /// [`Error::InvalidName`] for the same names as [`new`](Self::new).
    pub fn insert(&self, columns: &[&str]) -> Result<String, Error> {
        let Self { table, key, fence, .. } = self;
        let mut names = columns
            .iter()
            .map(|column| quote(self.dialect, "column", column))
            .collect::<Result<Vec<_>, _>>()?;
        names.extend([fence.clone(), key.clone()]);
        let values: Vec<String> = (1..=names.len()).map(|nth| self.placeholder(nth)).collect();
        let names = names.join(", ");
        let values = values.join(", ");
        Ok(format!("INSERT INTO {table} ({names}) VALUES ({values})"))
    }

    /// Returns the statement that records the fence in a row and changes nothing else. Parameters: those of
    /// [`parameters`](Self::parameters), without values. If it changes no row, execute
    /// [`select_seen`](Self::select_seen), and pass the result to [`refusal`](Self::refusal) to get the error.
    #[must_use]
    pub fn claim(&self) -> String {
        self.guarded_update(&[])
    }

    /// Returns the statement that sets columns of a row, unless the fence is stale. Parameters: those of
    /// [`parameters`](Self::parameters), with one value for each column. If it changes no row, execute
    /// [`select_seen`](Self::select_seen), and pass the result to [`refusal`](Self::refusal) to get the error.
    ///
    /// # Errors
    /// [`Error::InvalidName`] for the same names as [`new`](Self::new).
    pub fn update(&self, columns: &[&str]) -> Result<String, Error> {
        let quoted = columns.iter().map(|column| quote(self.dialect, "column", column));
        Ok(self.guarded_update(&quoted.collect::<Result<Vec<_>, _>>()?))
    }

    /// Returns the parameters of [`claim`](Self::claim) and [`update`](Self::update) in the correct order: the values,
    /// `lowest_valid`, the key, the token.
    pub fn parameters<V: From<i64>>(&self, fence: Fence, values: impl IntoIterator<Item = V>, key: V) -> Vec<V> {
        // A token is less than 2^53, so it has the same value as a signed number.
        let number = |number: u64| V::from(number.cast_signed());
        let mut parameters: Vec<V> = values.into_iter().collect();
        parameters.extend([number(fence.lowest_valid()), key, number(fence.token())]);
        parameters
    }

    /// Returns the query for the recorded fence of a row. Parameter: the key. The result has one column and at most one
    /// row. If the fence column is NULL, the result is -1.
    #[must_use]
    pub fn select_seen(&self) -> String {
        let Self { table, key, fence, .. } = self;
        // Many drivers do not distinguish NULL from a missing row.
        format!(
            "SELECT COALESCE({fence}, -1) FROM {table} WHERE {key} = {}",
            self.placeholder(1)
        )
    }

    /// Returns the error for a guarded statement that has changed no row. `seen` is the result of
    /// [`select_seen`](Self::select_seen) after the statement, or `None` if there is no row. The request was rejected,
    /// regardless of the kind of error:
    ///
    /// - [`Error::Stale`]: a later holder has accessed the row. This is also the result of repeating a write that was
    ///   successful, if a later holder has written since then.
    /// - [`Error::Missing`]: there is no row with this key.
    /// - [`Error::Undecided`]: neither of these is the case; see the description of this error.
    /// - [`Error::Corrupt`]: the fence column contains NULL or a negative number. Set it to 0 if the row was never guarded.
    #[must_use]
    pub fn refusal(&self, fence: Fence, seen: Option<i64>) -> Error {
        let table = self.table.clone();
        let Some(seen) = seen else {
            return Error::Missing { table };
        };
        let Ok(seen) = u64::try_from(seen) else {
            return Error::Corrupt { resource: table };
        };
        match fence.admit(seen) {
            Err(stale) => stale,
            Ok(_) => Error::Undecided {
                table,
                seen,
                given: fence.token(),
            },
        }
    }

    /// Returns the statement that sets these quoted columns and raises the fence column, unless the token is stale.
    fn guarded_update(&self, columns: &[String]) -> String {
        let Self { table, key, fence, .. } = self;
        let mut set = String::new();
        for (index, column) in columns.iter().enumerate() {
            set.push_str(&format!("{column} = {}, ", self.placeholder(index + 1)));
        }
        let lowest_valid = self.placeholder(columns.len() + 1);
        let key_value = self.placeholder(columns.len() + 2);
        let token = self.placeholder(columns.len() + 3);
        let greater = match self.dialect {
            Dialect::Sqlite => "MAX",
            Dialect::MySql | Dialect::Postgres => "GREATEST",
        };
        // If the fence column is NULL, the comparison is not true, so the row rejects all requests.
        format!(
            "UPDATE {table} SET {set}{fence} = {greater}({fence}, {lowest_valid}) \
             WHERE {key} = {key_value} AND {fence} <= {token}"
        )
    }

    fn placeholder(&self, nth: usize) -> String {
        match self.dialect {
            Dialect::Sqlite | Dialect::MySql => "?".to_owned(),
            Dialect::Postgres => format!("${nth}"),
        }
    }
}

/// Validates a name and quotes it for the dialect. A valid name cannot contain a quote.
fn quote(dialect: Dialect, field: &'static str, name: &str) -> Result<String, Error> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let starts_with_digit = name.starts_with(|first: char| first.is_ascii_digit());
    if name.is_empty() || name.len() > NAME_MAX || starts_with_digit || !name.bytes().all(is_allowed) {
        let name = name.to_owned();
        return Err(Error::InvalidName { field, name });
    }
    Ok(match dialect {
        Dialect::Sqlite | Dialect::Postgres => format!("\"{name}\""),
        Dialect::MySql => format!("`{name}`"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: each dialect has its own statements, and the parameters always have the same order.
    #[test]
    fn statements_match_the_dialect() {
        let texts = [Dialect::Sqlite, Dialect::MySql, Dialect::Postgres].map(|dialect| {
            let rows = SqlFence::new(dialect, "bank.account", "name", "fence").expect("valid names");
            rows.update(&["balance", "note"]).expect("valid names")
        });
        assert_eq!(
            texts,
            [
                "UPDATE \"bank\".\"account\" SET \"balance\" = ?, \"note\" = ?, \"fence\" = MAX(\"fence\", ?) \
                 WHERE \"name\" = ? AND \"fence\" <= ?",
                "UPDATE `bank`.`account` SET `balance` = ?, `note` = ?, `fence` = GREATEST(`fence`, ?) \
                 WHERE `name` = ? AND `fence` <= ?",
                "UPDATE \"bank\".\"account\" SET \"balance\" = $1, \"note\" = $2, \"fence\" = GREATEST(\"fence\", $3) \
                 WHERE \"name\" = $4 AND \"fence\" <= $5",
            ]
        );
        let rows = SqlFence::new(Dialect::Sqlite, "account", "name", "fence").expect("valid names");
        let fence = Fence::new(9, 4).expect("valid");
        assert_eq!(rows.parameters(fence, [70_i64, 71], 5), [70, 71, 4, 5, 9]);
    }

    /// Goal: names that could end their quotes, or that a dialect would truncate, are rejected.
    #[test]
    fn invalid_names_are_rejected() {
        let long = "n".repeat(NAME_MAX + 1);
        for name in [
            "",
            "a b",
            "a\"b",
            "a`b",
            "a;--",
            "1a",
            "a.b.c",
            "ä",
            "a\0",
            long.as_str(),
        ] {
            for (table, key, fence) in [(name, "k", "f"), ("t", name, "f"), ("t", "k", name)] {
                let error = SqlFence::new(Dialect::MySql, table, key, fence).expect_err(name);
                assert!(matches!(error, Error::InvalidName { .. }), "{error}");
            }
            let rows = SqlFence::new(Dialect::MySql, "t", "k", "f").expect("valid names");
            rows.update(&["v", name]).expect_err(name);
        }
    }

    /// Goal: a guarded statement that changed no row always results in an error.
    #[test]
    fn unchanged_row_is_always_an_error() {
        let rows = SqlFence::new(Dialect::MySql, "t", "k", "f").expect("valid names");
        let fence = Fence::exclusive(41).expect("valid");
        for (seen, expected) in [
            (None, "no row with this key"),
            (
                Some(44),
                "stale fencing token 41: a later holder has accessed the resource, which now requires at least 44",
            ),
            (Some(41), "token 41 is not stale (the minimum is 41)"),
            (Some(0), "token 41 is not stale (the minimum is 0)"),
            (Some(-1), "unreadable"),
        ] {
            let message = rows.refusal(fence, seen).to_string();
            assert!(message.contains(expected), "{seen:?}: {message}");
        }
    }
}
