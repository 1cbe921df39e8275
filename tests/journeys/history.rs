//! Reads what `ticketlock history` prints after a round.

use serde_json::Value;

use crate::json::{is_set, number, text, texts};
use crate::plan::{KEY_NAMES, Keys};
use crate::record::{HistoryEntry, Notice, Winner};
use crate::site::Site;
use crate::table::Values;

/// Returns the holds and waits of all keys that have ended.
pub fn read(site: &Site, keys: &Keys) -> Vec<HistoryEntry> {
    let mut entries = Vec::new();
    for key in KEY_NAMES.map(|name| keys.key(name)) {
        let lines = site.read("history", &Values::default().with("key", key));
        entries.extend(lines.iter().map(entry));
    }
    entries
}

fn entry(line: &Value) -> HistoryEntry {
    let winner = is_set(line, "/winner").then(|| Winner {
        state: text(line, "/winner/state"),
        owner: text(line, "/winner/owner"),
        sequence: number(line, "/winner/sequence"),
    });
    HistoryEntry {
        key: text(line, "/key"),
        ticket: number(line, "/ticket").expect("a ticket"),
        token: number(line, "/fencing_token"),
        label: text(line, "/metadata/label"),
        event: text(line, "/event"),
        outcome: text(line, "/outcome/status"),
        owner: text(line, "/owner"),
        reason: text(line, "/reason"),
        notice: notice(line, "/by", "/message"),
        freeze: notice(line, "/freeze/by", "/freeze/reason"),
        correction: notice(line, "/run/correction/by", "/run/correction/reason"),
        winner,
        is_skip: is_set(line, "/skipped"),
        is_stopped: is_set(line, "/stopped"),
        members: texts(line, "/run/members"),
    }
}

fn notice(line: &Value, by: &str, reason: &str) -> Option<Notice> {
    is_set(line, by).then(|| Notice {
        by: text(line, by),
        reason: text(line, reason),
    })
}
