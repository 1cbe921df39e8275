//! Short tests that cause load. They have their own program, so that they do not delay tests that measure times.

mod bench;
mod local_server;
mod sessions;

#[expect(dead_code, reason = "other test programs use more of it")]
#[path = "../cli_server/mod.rs"]
mod cli_server;
#[expect(dead_code, reason = "other test programs use more of it")]
#[path = "../support/mod.rs"]
mod support;
