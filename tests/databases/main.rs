//! Tests of the stores in PostgreSQL and etcd, with real database servers.

mod etcd;
mod postgres;
mod standby;

#[expect(dead_code, reason = "other test programs use more of it")]
#[path = "../cli_server/mod.rs"]
mod cli_server;
#[expect(dead_code, reason = "other test programs use more of it")]
#[path = "../support/databases.rs"]
mod databases;
#[path = "../support/proxy.rs"]
mod proxy;
