//! Reads what `ticketlock history` prints after a round.

use serde_json::Value;

use crate::json::{is_set, list, number, text, texts};
use crate::plan::Keys;
use crate::record::{HistoryEntry, Notice, RecordKind, Winner};
use crate::site::Site;
use crate::table::Values;

/// Returns the holds and waits of all keys that have ended.
pub fn read(site: &Site, keys: &Keys) -> Vec<HistoryEntry> {
    let mut entries = Vec::new();
    for key in keys.all() {
        let lines = site.read("history", &Values::default().with("key", key));
        entries.extend(lines.iter().map(entry));
    }
    entries
}

/// Returns the names of the journeys that still have a ticket, although their programs are done with them.
pub fn unfinished(site: &Site, keys: &Keys) -> Vec<String> {
    let mut names = Vec::new();
    for key in keys.all() {
        let state = site.read("show", &Values::default().with("key", key)).remove(0);
        let tickets = list(&state, "/holders").iter().chain(list(&state, "/waiters"));
        names.extend(tickets.map(|ticket| text(ticket, "/metadata/label")));
    }
    names
}

fn entry(line: &Value) -> HistoryEntry {
    let kinds = [
        ("/run", RecordKind::Run),
        ("/skipped", RecordKind::Skip),
        ("/missed", RecordKind::Miss),
    ];
    let (path, record) = kinds.into_iter().find(|(path, _)| is_set(line, path)).unzip();
    let job = path.and_then(|path| line.pointer(path)).unwrap_or(&Value::Null);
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
        revoke: notice(line, "/revoked/by", "/revoked/message"),
        record,
        once: is_set(job, "/once").then(|| text(job, "/once")),
        sequence: number(job, "/sequence"),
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
