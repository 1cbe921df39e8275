//! The subcommand `ticketlock watch`, which prints events of locks.

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use ticketlock_client::{
    Client, Error, EventEnd, LockEvent, LockInfo, LostReason, Mode, Obstacle, OutcomeStatus, WatchChange, WatchEvent,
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

/// Prints events until the server ends the watch.
async fn print_events(client: &Client, args: &WatchArgs, is_connected: &mut bool) -> anyhow::Result<()> {
    let mut watch = client.watch(&args.prefix).await?;
    let mut scope = None;
    loop {
        let next = timeout(SCOPE_CHECK_INTERVAL, watch.next()).await;
        if watch.scope() != scope.as_ref() {
            scope = watch.scope().cloned();
            scope.iter().for_each(print_scope);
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
        let partition = scope.as_ref().map(|it| it.partition.as_str());
        match args.output {
            Format::Json => print_json(&with_field(json_line(&event), "partition", partition))?,
            Format::Table => text_line(&event).map_or(Ok(()), |line| print_line(&line))?,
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
    let owners = Vec::from_iter(info.holders.iter().map(|it| it.owner.as_str())).join(",");
    vec![pair("holders", &owners), format!("waiting={}", info.waiters_total)]
}

fn change_fields(event: &LockEvent) -> Vec<String> {
    let mut fields = vec![pair("owner", &event.owner), format!("waiting={}", event.waiters)];
    fields.extend(event.end.iter().flat_map(end_fields));
    fields.extend((event.mode != Mode::Exclusive).then(|| pair("mode", &mode_text(event.mode))));
    fields.extend(event.fencing_token.map(|token| format!("token={token}")));
    fields.extend((event.fencing_token != Some(event.ticket)).then(|| format!("ticket={}", event.ticket)));
    fields.extend(client_pairs(&event.address, &event.metadata));
    fields
}

/// Formats the reason why a hold or a wait ended, and the operator who ended it.
pub fn end_fields(end: &EventEnd) -> Vec<String> {
    let by = |by: &str, message: &str| vec![pair("by", by), pair("message", message)];
    match end {
        EventEnd::Released(outcome) if outcome.status == OutcomeStatus::Unspecified => Vec::new(),
        EventEnd::Released(outcome) => {
            let mut fields = vec![pair("outcome", outcome.status.as_str())];
            fields.extend((!outcome.note.is_empty()).then(|| pair("note", &outcome.note)));
            fields
        }
        EventEnd::Lost(reason) => {
            let mut fields = vec![pair("reason", reason.as_str())];
            if let LostReason::Revoked { by: who, message } = reason {
                fields.extend(by(who, message));
            }
            fields
        }
        EventEnd::Refused(reason, cause) => {
            let mut fields = vec![pair("reason", reason.as_str())];
            if let Some(Obstacle::Operator { by: who, message }) = cause {
                fields.extend(by(who, message));
            }
            fields
        }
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
    let (shard, epoch, revision) = (event.shard, event.epoch, event.revision);
    json!({ "time": now(), "event": kind, "shard": shard, "epoch": epoch, "revision": revision, "lock": body })
}

pub fn changed_json(event: &LockEvent) -> Value {
    let (mode, permits) = mode_json(event.mode);
    let (reason, by, message, outcome) = match &event.end {
        None => (None, None, None, None),
        Some(EventEnd::Released(outcome)) => (None, None, None, Some(outcome_json(outcome))),
        Some(EventEnd::Lost(reason @ LostReason::Revoked { by, message })) => {
            (Some(reason.as_str()), Some(by), Some(message), None)
        }
        Some(EventEnd::Lost(reason)) => (Some(reason.as_str()), None, None, None),
        Some(EventEnd::Refused(reason, Some(Obstacle::Operator { by, message }))) => {
            (Some(reason.as_str()), Some(by), Some(message), None)
        }
        Some(EventEnd::Refused(reason, _)) => (Some(reason.as_str()), None, None, None),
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
