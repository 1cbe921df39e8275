//! The subcommand `ticketlock watch`, which prints events of locks.

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use ticketlock_client::{
    Client, Error, EventEnd, LockEvent, LockInfo, LostReason, Mode, Obstacle, Outcome, OutcomeStatus, WatchChange,
    WatchEvent,
};
use tokio::time::{sleep, timeout};

use crate::cli::args::WatchArgs;
use crate::cli::client::{RETRY_PAUSE, connect, is_moving};
use crate::cli::output::{
    DETAILS_INDENT, Format, client_pairs, info_json, mode_json, mode_text, outcome_json, pair, print_json, print_line,
    print_message, print_scope, shown_key, with_field, wrapped,
};

/// The interval at which a watch without events checks if a part of its keys was moved to another partition.
const SCOPE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Prints events until the reader closes standard output. Reconnects if the server restarts.
pub async fn run(args: WatchArgs) -> anyhow::Result<ExitCode> {
    let client = connect(&args.connection).await?;
    let mut is_connected = true;
    loop {
        match print_events(&client, &args, &mut is_connected).await {
            Ok(()) => {}
            Err(error) if error.downcast_ref::<Error>().is_some_and(Error::is_unavailable) => {}
            // The next attempt learns the partition that owns the keys now.
            Err(error) if error.downcast_ref::<Error>().is_some_and(is_moving) => continue,
            Err(error) => return Err(error),
        }
        if is_connected {
            print_message("the connection to the server is lost, reconnecting");
            is_connected = false;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Prints events until the server ends the watch. If `is_connected` is false, the first event sets it, and reports the reconnect.
async fn print_events(client: &Client, args: &WatchArgs, is_connected: &mut bool) -> anyhow::Result<()> {
    let mut watch = client.watch(&args.prefix).await?;
    let mut scope = None;
    loop {
        let next = timeout(SCOPE_CHECK_INTERVAL, watch.next()).await;
        if watch.scope() != scope.as_ref() {
            scope = watch.scope().cloned();
            print_scope(scope.as_ref());
        }
        let event = match next {
            Ok(Some(event)) => event?,
            Ok(None) => return Ok(()),
            Err(_) => continue,
        };
        if !*is_connected {
            *is_connected = true;
            print_message("reconnected; the current state follows");
            if args.output == Format::Json {
                // No shard means that all earlier output is out of date.
                print_json(&json!({ "time": now(), "event": "resync", "shard": null }))?;
            }
        }
        let partition = scope.as_ref().map(|scope| scope.partition.as_str());
        match args.output {
            Format::Json => print_json(&with_field(json_line(&event), "partition", partition))?,
            Format::Table => {
                if let Some(line) = text_line(&event) {
                    print_line(&line)?;
                }
            }
        }
    }
}

/// Returns the current time. Events do not contain a time, so they are printed with the time at which they arrive.
fn now() -> String {
    humantime::format_rfc3339_millis(SystemTime::now()).to_string()
}

/// Formats an event for people. Returns `None` for events that only programs need.
fn text_line(event: &WatchEvent) -> Option<String> {
    let (kind, key, fields) = match &event.change {
        WatchChange::Snapshot(info) => ("present", shown_key(&info.key), snapshot_fields(info)),
        WatchChange::Changed(event) => (event.kind.as_str(), shown_key(&event.key), change_fields(event)),
        WatchChange::Resync => (
            "resync",
            "some events were skipped, the current state follows".to_owned(),
            Vec::new(),
        ),
        _ => return None,
    };
    Some(wrapped(format!("{} {kind:<12} {key}", now()), &fields, DETAILS_INDENT))
}

fn snapshot_fields(info: &LockInfo) -> Vec<String> {
    let owners: Vec<&str> = info.holders.iter().map(|holder| holder.owner.as_str()).collect();
    vec![
        pair("holders", &owners.join(",")),
        format!("waiting={}", info.waiters_total),
    ]
}

fn change_fields(event: &LockEvent) -> Vec<String> {
    let mut fields = vec![pair("owner", &event.owner), format!("waiting={}", event.waiters)];
    if let Some(end) = &event.end {
        fields.extend(end_fields(end));
    }
    if event.mode != Mode::Exclusive {
        fields.push(pair("mode", &mode_text(event.mode)));
    }
    if let Some(token) = event.fencing_token {
        fields.push(format!("token={token}"));
    }
    if event.fencing_token != Some(event.ticket) {
        fields.push(format!("ticket={}", event.ticket));
    }
    fields.extend(client_pairs(&event.address, &event.metadata));
    fields
}

/// Formats the reason why a hold or a wait ended, and the operator who ended it.
pub fn end_fields(end: &EventEnd) -> Vec<String> {
    let mut fields = Vec::new();
    if let EventEnd::Released(outcome) = end {
        fields.extend(outcome_fields(outcome));
    }
    if let Some(reason) = end_reason(end) {
        fields.push(pair("reason", reason));
    }
    if let Some((by, message)) = operator_and_message(end) {
        fields.push(pair("by", by));
        fields.push(pair("message", message));
    }
    fields
}

/// Formats the result of a holder's work, if it has one.
pub fn outcome_fields(outcome: &Outcome) -> Vec<String> {
    if outcome.status == OutcomeStatus::Unspecified {
        return Vec::new();
    }
    let mut fields = vec![pair("outcome", outcome.status.as_str())];
    if !outcome.note.is_empty() {
        fields.push(pair("note", &outcome.note));
    }
    fields
}

/// Returns why a lock was lost or a request was refused. Returns `None` for a release.
fn end_reason(end: &EventEnd) -> Option<&str> {
    match end {
        EventEnd::Released(_) => None,
        EventEnd::Lost(reason) => Some(reason.as_str()),
        EventEnd::Refused(reason, _) => Some(reason.as_str()),
    }
}

/// If an operator has ended a hold or a wait, returns the operator's name and message.
fn operator_and_message(end: &EventEnd) -> Option<(&str, &str)> {
    match end {
        EventEnd::Lost(LostReason::Revoked { by, message })
        | EventEnd::Refused(_, Some(Obstacle::Operator { by, message })) => Some((by, message)),
        _ => None,
    }
}

fn json_line(event: &WatchEvent) -> Value {
    let (kind, body) = match &event.change {
        WatchChange::Snapshot(info) => ("snapshot", info_json(info)),
        WatchChange::SnapshotEnd => ("snapshot_end", Value::Null),
        WatchChange::Resync => ("resync", Value::Null),
        WatchChange::Changed(event) => (event.kind.as_str(), changed_json(event)),
        _ => ("unknown", Value::Null),
    };
    json!({
        "time": now(),
        "event": kind,
        "shard": event.shard,
        "epoch": event.epoch,
        "revision": event.revision,
        "lock": body,
    })
}

pub fn changed_json(event: &LockEvent) -> Value {
    let (mode, permits) = mode_json(event.mode);
    let end = event.end.as_ref();
    let reason = end.and_then(end_reason);
    let (by, message) = end.and_then(operator_and_message).unzip();
    let outcome = match end {
        Some(EventEnd::Released(outcome)) => Some(outcome_json(outcome)),
        _ => None,
    };
    json!({
        "key": event.key,
        "owner": event.owner,
        "ticket": event.ticket,
        "fencing_token": event.fencing_token,
        "waiters": event.waiters,
        "mode": mode,
        "permits": permits,
        "reason": reason,
        "by": by,
        "message": message,
        "outcome": outcome,
        "metadata": event.metadata,
        "address": event.address,
    })
}
