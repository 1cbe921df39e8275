//! Goal: the stores in PostgreSQL and etcd pass the tests that all stores must pass.

use std::cell::Cell;

use test_support::databases::{Database, DatabaseKind, PASSWORD};
use test_support::store_contract::check_store;
use ticketlock::internals::service::{Clock, IdSource};
use ticketlock::internals::store::{SharedCredentials, etcd, postgres};
use ticketlock_core::sharding::ShardCount;

#[tokio::test]
async fn postgres_store_passes_contract() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let number = Cell::new(0);
    let open = async || {
        number.set(number.get() + 1);
        let (port, number) = (database.port, number.get());
        let url = format!("postgres://postgres:{PASSWORD}@127.0.0.1:{port}/postgres?prefix=test{number}_");
        let shards = ShardCount::new(4).expect("a power of two");
        let opened = postgres::open(
            &url,
            SharedCredentials::default(),
            String::new(),
            shards,
            Clock::new(),
            &IdSource::system(),
        )
        .await;
        let (store, _) = opened.expect("opened");
        store
    };
    check_store(open).await;
}

#[tokio::test]
async fn etcd_store_passes_contract() {
    let database = Database::start(DatabaseKind::Etcd, None);
    let number = Cell::new(0);
    let open = async || {
        number.set(number.get() + 1);
        let url = format!("etcd://127.0.0.1:{}?prefix=test{}/", database.port, number.get());
        let shards = ShardCount::new(4).expect("a power of two");
        let opened = etcd::open(
            &url,
            SharedCredentials::default(),
            String::new(),
            shards,
            Clock::new(),
            &IdSource::system(),
        )
        .await;
        let (store, _) = opened.expect("opened");
        store
    };
    check_store(open).await;
}
