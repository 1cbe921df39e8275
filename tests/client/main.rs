//! Tests of the Rust client against a real server over sockets. Goal: clients leave no locks behind, whatever happens to their
//! runtime, and `is_held` is only true while the lease is guaranteed. The same tests run with both transports.

#![expect(clippy::expect_used, reason = "tests")]

mod credentials;
mod endpoints;
mod failures;
mod gateways;
mod logs;
mod released;
mod runtimes;
mod short_leases;
mod transports;
mod work;
