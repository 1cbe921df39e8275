//! Tests of the stores in PostgreSQL and etcd, with real database servers.

mod access;
mod contract;
mod creation;
mod credentials;
mod drain;
mod etcd;
mod followers;
mod invitations;
mod partitions;
mod postgres;
mod servers;
mod slow_links;
mod standby;
mod unknown_outcomes;
mod unreachable;
