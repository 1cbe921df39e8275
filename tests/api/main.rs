//! Tests of the API over real sockets, with a server in this process, or with the real program (`site`).
//!
//! They are one program, because linking is slow, and most of them wait for something. Tests that measure times under load are
//! in `tests/long`.

mod access;
mod admin_socket;
mod blockers;
mod chains;
mod control;
mod cycles;
mod deadlock;
mod default_policy;
mod errors;
mod headers;
mod http;
mod invalid;
mod jobs;
mod limits;
mod list;
mod lock;
mod operators;
mod overload;
mod proxied;
mod reflection;
mod removed_rules;
mod session;
mod session_heartbeats;
mod session_stuck;
mod site;
mod stream_limits;
mod tls;
