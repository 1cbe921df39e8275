//! A counter in one of the supported resources, with or without a fence.

use std::fs;
use std::path::PathBuf;

use mysql_async::prelude::Queryable as _;
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use rusqlite::OptionalExtension as _;
use ticketlock_fencing::file::FencedFile;
use ticketlock_fencing::object::FencedObject;
use ticketlock_fencing::sql::{Dialect, SqlFence};
use ticketlock_fencing::{Error, Fence};

use crate::azure;
use crate::servers::connect;

const CREATE_TABLE: &str = "CREATE TABLE IF NOT EXISTS counter \
                     (name VARCHAR(64) PRIMARY KEY, count BIGINT NOT NULL DEFAULT 0, fence BIGINT NOT NULL DEFAULT 0)";
const SELECT_COUNT: &str = "SELECT count FROM counter WHERE name = ?";
const UNGUARDED_UPDATE: &str = "UPDATE counter SET count = ? WHERE name = ?";

/// The location of a counter.
#[derive(Clone, Debug)]
pub enum CounterLocation {
    /// The path of a file.
    File(PathBuf),
    /// The path of a SQLite database with one row.
    Sqlite(PathBuf),
    /// The socket of a MariaDB server and the name of a row.
    MariaDb(PathBuf, String),
    /// The address of an object store and the name of an object.
    Object(String, String),
}

/// A counter with the initial value 0.
#[derive(Clone, Debug)]
pub struct Counter {
    pub location: CounterLocation,
    /// True if requests are guarded by a fence.
    pub is_fenced: bool,
}

impl Counter {
    /// Converts the counter to arguments for a client process.
    pub fn to_arguments(&self) -> [String; 4] {
        let text = |path: &PathBuf| path.display().to_string();
        let (kind, at, name) = match &self.location {
            CounterLocation::File(path) => ("file", text(path), ""),
            CounterLocation::Sqlite(path) => ("sqlite", text(path), ""),
            CounterLocation::MariaDb(socket, name) => ("mariadb", text(socket), name.as_str()),
            CounterLocation::Object(address, name) => ("object", address.clone(), name.as_str()),
        };
        [kind.to_owned(), at, name.to_owned(), self.is_fenced.to_string()]
    }

    /// Parses the arguments of a client process.
    pub fn from_arguments(mut arguments: impl Iterator<Item = String>) -> Self {
        let [kind, at, name, fenced] = [(); 4].map(|()| arguments.next().expect("four arguments"));
        let location = match kind.as_str() {
            "file" => CounterLocation::File(at.into()),
            "sqlite" => CounterLocation::Sqlite(at.into()),
            "mariadb" => CounterLocation::MariaDb(at.into(), name),
            _ => CounterLocation::Object(at, name),
        };
        let is_fenced = fenced == "true";
        Self { location, is_fenced }
    }

    /// Creates the table and the row that the counter requires.
    pub async fn create(&self) {
        match &self.location {
            CounterLocation::File(_) | CounterLocation::Object(..) => {}
            CounterLocation::Sqlite(path) => {
                let database = rusqlite::Connection::open(path).expect("opened");
                database.execute(CREATE_TABLE, []).expect("created");
                let inserted = database.execute(&fence_statements(Dialect::Sqlite).insert_row(), ["it"]);
                assert_eq!(inserted.expect("inserted"), 1);
            }
            CounterLocation::MariaDb(socket, name) => {
                let mut database = connect(socket, true).await;
                database.query_drop(CREATE_TABLE).await.expect("created");
                let insert = fence_statements(Dialect::MySql).insert_row();
                database.exec_drop(insert, (name,)).await.expect("inserted");
            }
        }
    }

    /// Reads the current value.
    pub async fn read(&self, fence: Fence) -> Result<i64, Error> {
        let number = |bytes: &[u8]| str::from_utf8(bytes).expect("text").parse().unwrap_or(0);
        match &self.location {
            CounterLocation::File(path) if self.is_fenced => Ok(number(&FencedFile::open(path)?.read(fence)?)),
            CounterLocation::File(path) => Ok(fs::read(path).map_or(0, |bytes| number(&bytes))),
            CounterLocation::Sqlite(path) => {
                let database = rusqlite::Connection::open(path).expect("opened");
                if self.is_fenced {
                    execute_on_sqlite(&database, &fence_statements(Dialect::Sqlite).claim(), fence, None)?;
                }
                Ok(database
                    .query_row(SELECT_COUNT, ["it"], |row| row.get(0))
                    .expect("a row"))
            }
            CounterLocation::MariaDb(socket, name) => {
                let mut database = connect(socket, true).await;
                if self.is_fenced {
                    execute_on_mariadb(
                        &mut database,
                        &fence_statements(Dialect::MySql).claim(),
                        fence,
                        None,
                        name,
                    )
                    .await?;
                }
                let count = database.exec_first(SELECT_COUNT, (name,)).await.expect("read");
                Ok(count.expect("a row"))
            }
            CounterLocation::Object(address, name) => {
                let (store, path) = (azure::store(address), Path::from(name.as_str()));
                if self.is_fenced {
                    return Ok(number(&FencedObject::new(store, path).read(fence).await?));
                }
                match store.get(&path).await {
                    Ok(got) => Ok(number(&got.bytes().await?)),
                    Err(object_store::Error::NotFound { .. }) => Ok(0),
                    Err(error) => Err(error.into()),
                }
            }
        }
    }

    /// Writes a new value.
    pub async fn write(&self, fence: Fence, count: i64) -> Result<(), Error> {
        let text = count.to_string();
        match &self.location {
            CounterLocation::File(path) if self.is_fenced => FencedFile::open(path)?.write(fence, text.as_bytes()),
            CounterLocation::File(path) => {
                fs::write(path, text).expect("written");
                Ok(())
            }
            CounterLocation::Sqlite(path) => {
                let database = rusqlite::Connection::open(path).expect("opened");
                if self.is_fenced {
                    let update = fence_statements(Dialect::Sqlite).update(&["count"])?;
                    return execute_on_sqlite(&database, &update, fence, Some(count));
                }
                assert_eq!(database.execute(UNGUARDED_UPDATE, (count, "it")).expect("written"), 1);
                Ok(())
            }
            CounterLocation::MariaDb(socket, name) => {
                let mut database = connect(socket, true).await;
                if self.is_fenced {
                    let update = fence_statements(Dialect::MySql).update(&["count"])?;
                    return execute_on_mariadb(&mut database, &update, fence, Some(count), name).await;
                }
                database
                    .exec_drop(UNGUARDED_UPDATE, (count, name))
                    .await
                    .expect("written");
                Ok(())
            }
            CounterLocation::Object(address, name) => {
                let (store, path) = (azure::store(address), Path::from(name.as_str()));
                if self.is_fenced {
                    return FencedObject::new(store, path).write(fence, text.into()).await;
                }
                store.put(&path, text.into()).await?;
                Ok(())
            }
        }
    }
}

fn fence_statements(dialect: Dialect) -> SqlFence {
    SqlFence::new(dialect, "counter", "name", "fence").expect("valid names")
}

fn execute_on_sqlite(
    database: &rusqlite::Connection,
    sql: &str,
    fence: Fence,
    count: Option<i64>,
) -> Result<(), Error> {
    use rusqlite::types::Value;
    let rows = fence_statements(Dialect::Sqlite);
    let parameters = rows.parameters(fence, count.map(Value::from), Value::from("it".to_owned()));
    let changed = database.execute(sql, rusqlite::params_from_iter(parameters));
    if changed.expect("run") > 0 {
        return Ok(());
    }
    let seen = database
        .query_row(&rows.select_seen(), ["it"], |row| row.get(0))
        .optional();
    Err(rows.refusal(fence, seen.expect("read")))
}

async fn execute_on_mariadb(
    database: &mut mysql_async::Conn,
    sql: &str,
    fence: Fence,
    count: Option<i64>,
    name: &str,
) -> Result<(), Error> {
    use mysql_async::Value;
    let rows = fence_statements(Dialect::MySql);
    let parameters = rows.parameters(fence, count.map(Value::from), Value::from(name));
    database.exec_drop(sql, parameters).await.expect("run");
    if database.affected_rows() > 0 {
        return Ok(());
    }
    let seen = database.exec_first(rows.select_seen(), (name,)).await;
    Err(rows.refusal(fence, seen.expect("read")))
}
