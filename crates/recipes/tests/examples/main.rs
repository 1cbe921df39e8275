//! Goal: the examples do what their documentation describes. They run as separate processes on a real server, and are stopped by
//! signals.

#![expect(clippy::expect_used, reason = "tests")]

mod demos;
