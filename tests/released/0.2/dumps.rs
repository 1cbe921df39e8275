//! Loads databases that contain a lock of `ticketlock-recipes`, and the journal of a server if they can.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use test_support::databases::{Database, DatabaseKind, PASSWORD, program};
use ticketlock::internals::store::journal::JournalContent;
use ticketlock::internals::store::{etcd, postgres};
use ticketlock_recipes::locker::LockerConfig;
use ticketlock_recipes::{AcquireRequest, Acquired, Hold, LockStore, Stores, format};

use ticketlock_released::setup::{Result, run, store_url};

pub const DATABASES: [(&str, DatabaseKind); 4] = [
    ("redis", DatabaseKind::Redis),
    ("mysql", DatabaseKind::MySql),
    ("postgres", DatabaseKind::Postgres),
    ("etcd", DatabaseKind::Etcd),
];
const KEY: &str = "jobs/\u{e4} 1";
const TTL: Duration = Duration::from_secs(3600);

pub async fn read(name: &str, kind: DatabaseKind, samples: &Path) -> Result {
    let mut database = Database::start(kind, None);
    load(&mut database, &samples.join(format!("{name}.dump")))?;
    let store = connect(name, &database).await?;
    let token = fs::read_to_string(samples.join(format!("{name}.token")))?.parse()?;
    let holder = store.inspect(KEY).await?.map(|holder| (holder.owner, holder.token));
    assert_eq!(holder, Some(("ann".to_owned(), token)), "{name}");
    let other = AcquireRequest::new(KEY, "bob", TTL);
    assert!(matches!(store.acquire(&other).await?, Acquired::Held(_)), "{name}");
    let hold = Hold {
        key: KEY.to_owned(),
        owner: "ann".to_owned(),
        token,
    };
    assert!(
        store.renew(&hold, TTL).await?.is_some() && store.release(&hold).await?,
        "{name}"
    );
    assert!(
        matches!(store.acquire(&other).await?, Acquired::Granted(next) if next.token > token),
        "{name}"
    );
    if let Some(url) = store_url(&database) {
        let (expected, found) = (fs::read_to_string(samples.join("records.txt"))?, records(&url).await?);
        assert_eq!(expected.lines().count(), found.len(), "the number of records in {name}");
        for (expected, found) in expected.lines().zip(found) {
            // Today's records have additional fields, so look for the stored ones in their order.
            let mut present = fields(&found);
            let changed = fields(expected).find(|stored| !present.any(|field| field == *stored));
            assert_eq!(changed, None, "a stored field has changed in {expected}");
        }
    }
    Ok(())
}

/// Splits the debug output of a record into its fields, without the brackets that close a nested value.
fn fields(record: &str) -> impl Iterator<Item = &str> {
    record
        .split(", ")
        .map(|field| field.trim_end_matches([' ', '}', ']', ')']))
}

/// Returns each record of a journal with all its fields.
async fn records(url: &str) -> Result<Vec<String>> {
    let JournalContent { shards, .. } = if url.starts_with("etcd") {
        etcd::inspect(url).await?
    } else {
        postgres::inspect(url).await?
    };
    let mut lines = Vec::new();
    for (shard, records) in shards.iter().enumerate() {
        lines.extend(records.tickets.iter().map(|it| format!("{shard} {:?}", it.record)));
        lines.extend(records.ends.iter().map(|it| format!("{shard} {it:?}")));
        lines.extend(records.outcomes.iter().map(|it| format!("{shard} {it:?}")));
        lines.extend(records.delays.iter().map(|it| format!("{shard} {:?}", it.record)));
    }
    lines.sort();
    Ok(lines)
}

async fn connect(name: &str, database: &Database) -> Result<Arc<dyn LockStore>> {
    let addr = format!("127.0.0.1:{}", database.port);
    let section = match database.kind {
        DatabaseKind::Etcd => json!({ "endpoints": [addr] }),
        DatabaseKind::Postgres => json!({ "addr": addr, "password": PASSWORD, "database": "postgres" }),
        _ => json!({ "addr": addr, "password": PASSWORD }),
    };
    let config: LockerConfig = format::from_json(&json!({ "backend": name, name: section }).to_string())?;
    Ok(Stores::default()
        .connect(&config.backend, &config.stores, Some(&config.prefix))
        .await?)
}

/// Returns the command-line client of a database.
fn client(database: &Database) -> Command {
    let port = database.port;
    let line = match database.kind {
        DatabaseKind::Redis => format!("bin/redis-cli -p {port} -a {PASSWORD} --raw"),
        DatabaseKind::Etcd => format!("bin/etcdctl --endpoints=127.0.0.1:{port} snapshot"),
        DatabaseKind::MySql => format!(
            "bin/mariadb --no-defaults --default-character-set=utf8mb4 -h127.0.0.1 -P{port} -uroot -p{PASSWORD} locks"
        ),
        DatabaseKind::Postgres => {
            let url = store_url(database).expect("a URL");
            format!("lib/postgresql/15/bin/psql -vON_ERROR_STOP=1 {url}")
        }
    };
    let (path, arguments) = line.split_once(' ').expect("arguments");
    let mut command = program(path);
    command.args(arguments.split(' '));
    command
}

/// The lease in the dump starts when it is loaded.
fn load(database: &mut Database, file: &Path) -> Result {
    let mut client = client(database);
    if database.kind == DatabaseKind::Etcd {
        database.kill();
        fs::remove_dir_all(&database.data)?;
        run(client.arg("restore").arg(file).arg("--data-dir").arg(&database.data));
        database.restart();
    } else {
        run(client.stdin(File::open(file)?));
    }
    Ok(())
}
