//! Tests of the Rust client against a real server over sockets. Goal: clients leave no locks behind, whatever happens to their
//! runtime, and `is_held` is only true while the lease is guaranteed. The same tests run with both transports.

#![expect(clippy::expect_used, reason = "tests")]

mod blocked_logs;
mod blocking;
mod chains;
mod credentials;
mod endpoints;
mod failed_commits;
mod failures;
mod followers;
mod gateways;
mod hung_files;
mod late_acknowledgments;
mod logs;
mod nested_runs;
mod observers;
mod old_servers;
mod operators;
mod panics;
mod replicas;
mod runtimes;
mod short_leases;
mod snapshots;
mod switchover;
mod threads;
mod time_limits;
mod tracing_guide;
mod transports;
mod work;
