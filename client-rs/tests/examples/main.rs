//! Goal: each example does what its first comment describes, also if several processes run at once against a real
//! server. All streams of a client share one connection.

#![expect(clippy::expect_used, reason = "tests")]

mod connection;
mod failures;
mod programs;
