//! Tests of the stores in PostgreSQL and etcd, with real database servers.

mod contract;
mod etcd;
mod partitions;
mod postgres;
mod standby;
