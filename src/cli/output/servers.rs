//! Describes the servers of a shared store.

use serde_json::{Value, json};
use ticketlock_client::{ServerState, ServerStatus};

use super::json::ms;

/// Returns the word for a state, which programs read too.
pub fn state_word(state: ServerState) -> &'static str {
    match state {
        ServerState::Active => "ACTIVE",
        ServerState::Standby => "STANDBY",
        ServerState::Loading => "LOADING",
        ServerState::NotReady => "NOT_READY",
        ServerState::Stopped => "STOPPED",
        ServerState::Missing => "MISSING",
        _ => "UNKNOWN",
    }
}

pub fn server_line(server: &ServerStatus) -> String {
    let state = state_word(server.state);
    format!("{state} {} {} host={}", server.address, server.version, server.host)
}

pub fn server_json(server: &ServerStatus) -> Value {
    json!({
        "address": server.address,
        "host": server.host,
        "version": server.version,
        "state": state_word(server.state),
        "report_age_ms": server.report_age.map(ms),
    })
}
