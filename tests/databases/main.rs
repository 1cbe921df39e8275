//! Tests that need system packages: the stores in PostgreSQL and etcd, with real database servers, and job IDs under a
//! shifted clock.

mod access;
mod contract;
mod creation;
mod credentials;
mod drain;
mod etcd;
mod followers;
mod invitations;
mod job_ids;
mod partitions;
mod postgres;
mod servers;
mod slow_links;
mod standby;
mod switchover;
mod unknown_outcomes;
mod unreachable;
