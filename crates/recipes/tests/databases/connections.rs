//! Test cases for existing connections, for the table, and for notifications.

use std::sync::Arc;
use std::time::Duration;

use mysql_async::prelude::Queryable as _;
use test_support::databases::PASSWORD;
use test_support::store_fixture::{StoreFixture, connect_locker};
use test_support::wait::wait_until_async;
use ticketlock_recipes::locker::{LockOptions, LockerConfig};
use ticketlock_recipes::{EtcdStore, LockStore, MySqlStore, PostgresStore, RedisStore, Stores};

async fn redis(fixture: &StoreFixture) -> redis::aio::MultiplexedConnection {
    let url = format!("redis://:{PASSWORD}@{}", fixture.config.stores.redis.addr);
    let client = redis::Client::open(url).expect("a URL");
    client.get_multiplexed_async_connection().await.expect("connected")
}

fn mysql(fixture: &StoreFixture) -> mysql_async::Pool {
    let address = fixture.config.stores.mysql.addr.as_deref().expect("an address");
    mysql_async::Pool::new(format!("mysql://root:{PASSWORD}@{address}/locks").as_str())
}

async fn postgres(fixture: &StoreFixture) -> tokio_postgres::Client {
    let address = fixture.config.stores.postgres.addr.as_deref().expect("an address");
    let url = format!("postgresql://postgres:{PASSWORD}@{address}/postgres");
    let connecting = tokio_postgres::connect(&url, tokio_postgres::NoTls).await;
    let (client, connection) = connecting.expect("connected");
    tokio::spawn(connection);
    client
}

fn etcd(fixture: &StoreFixture) -> ticketlock_etcd::Client {
    let endpoints = fixture.config.stores.etcd.endpoints.clone();
    let config = ticketlock_etcd::Config {
        endpoints,
        ..Default::default()
    };
    ticketlock_etcd::Client::new(config).expect("an endpoint")
}

async fn lock_and_unlock(store: Arc<dyn LockStore>) {
    let locker = LockerConfig::default().build_on(store).expect("valid");
    locker.lock("injected", LockOptions::default()).await.expect("free");
    locker.unlock("injected").await.expect("held");
}

/// The store uses an existing connection, which still works after the store is dropped.
pub async fn a_connection_of_the_application_is_used(fixture: Arc<StoreFixture>) {
    match fixture.name {
        "redis" => {
            let mut connection = redis(&fixture).await;
            let store = RedisStore::new(connection.clone(), "injected:").expect("a prefix");
            lock_and_unlock(Arc::new(store)).await;
            let exists: bool = redis::cmd("EXISTS")
                .arg("injected:")
                .query_async(&mut connection)
                .await
                .expect("open");
            assert!(exists, "the token counter of this prefix must exist");
        }
        "mysql" => {
            let pool = mysql(&fixture);
            let store = MySqlStore::new(pool.clone(), "injected", "").await.expect("a table");
            lock_and_unlock(Arc::new(store)).await;
            let mut connection = pool.get_conn().await.expect("open");
            let rows: Option<u64> = connection
                .query_first("select count(*) from injected")
                .await
                .expect("a table");
            assert_eq!(rows, Some(1));
        }
        "postgres" => {
            let client = Arc::new(postgres(&fixture).await);
            let store = PostgresStore::new(Arc::clone(&client), "injected", "")
                .await
                .expect("a table");
            lock_and_unlock(Arc::new(store)).await;
            let row = client
                .query_one("select count(*) from injected", &[])
                .await
                .expect("open");
            assert_eq!(row.get::<_, i64>(0), 1);
        }
        _ => {
            let client = etcd(&fixture);
            lock_and_unlock(Arc::new(EtcdStore::new(client.clone(), "injected:"))).await;
            client.grant_lease(2).await.expect("open");
        }
    }
}

/// Runs a statement on the database, and returns the first value of its result.
async fn sql(fixture: &StoreFixture, statement: &str) -> String {
    if fixture.name == "mysql" {
        let pool = mysql(fixture);
        let mut connection = pool.get_conn().await.expect("open");
        return connection
            .query_first(statement)
            .await
            .expect(statement)
            .unwrap_or_default();
    }
    let messages = postgres(fixture).await.simple_query(statement).await.expect(statement);
    let values = messages.iter().find_map(|message| match message {
        tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    values.unwrap_or_default().to_owned()
}

/// The first request of a process deletes rows that expired more than a day ago.
pub async fn expired_rows_are_deleted(fixture: Arc<StoreFixture>) {
    let locker = fixture.locker("me").await;
    let columns = "(lock_key, owner, token, expires_at, created_at, updated_at)";
    let values = "('old', 'o', 1, '2020-01-01 00:00:00', '2020-01-01 00:00:00', '2020-01-01 00:00:00')";
    sql(
        &fixture,
        &format!("insert into distributed_locks {columns} values {values}"),
    )
    .await;
    locker.lock("new", LockOptions::default()).await.expect("free");
    let count = "select cast(count(*) as char) from distributed_locks where lock_key = 'old'";
    wait_until_async("the row is deleted", async || sql(&fixture, count).await == "0").await;
    locker.unlock("new").await.expect("held");
}

/// A release wakes a waiting client before its next retry. For PostgreSQL, the configuration must enable notifications.
pub async fn a_release_wakes_a_waiting_client(fixture: Arc<StoreFixture>) {
    let mut config = fixture.config.clone();
    config.retry_interval = Duration::from_secs(60);
    config.stores.postgres.notify = true;
    let first = connect_locker(&config, "first", &Stores::default()).await;
    let second = connect_locker(&config, "second", &Stores::default()).await;
    let long_lease = LockOptions::default().with_ttl(Duration::from_secs(600));
    first.lock("notified", long_lease).await.expect("free");
    let waiting = loop {
        let second = Arc::clone(&second);
        let waiting = tokio::spawn(async move {
            let options = LockOptions::default().with_deadline(Duration::from_secs(50));
            second.lock("notified", options).await.expect("notified");
            second.unlock("notified").await.expect("held");
        });
        let subscribing = wait_until_async("the client is subscribed", async || is_subscribed(&fixture).await);
        if tokio::time::timeout(Duration::from_secs(10), subscribing).await.is_ok() {
            break waiting;
        }
        // If a busy database confirms a subscription too late, the client does without it until its next retry.
        waiting.abort();
        waiting.await.expect_err("aborted");
    };
    first.unlock("notified").await.expect("held");
    waiting.await.expect("no panic");
}

async fn is_subscribed(fixture: &StoreFixture) -> bool {
    if fixture.name == "redis" {
        let mut query = redis::cmd("PUBSUB");
        query.arg("NUMSUB").arg("dlock:notified");
        let response = query.query_async(&mut redis(fixture).await).await;
        let (_, subscribers): (String, u64) = response.expect("open");
        return subscribers > 0;
    }
    let listening = "select cast(count(*) as char) from pg_stat_activity where query = 'listen distributed_locks'";
    sql(fixture, listening).await != "0"
}
