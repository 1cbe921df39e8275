//! The subcommand `ticketlock watch`, which prints events of locks.

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use ticketlock_client::{Client, Error, LockEvent, LockInfo, Mode, WatchChange, WatchEvent};
use tokio::time::{sleep, timeout};

use super::events::{changed_json, end_fields};
use crate::cli::args::WatchArgs;
use crate::cli::client::{RETRY_PAUSE, connect, is_moving};
use crate::cli::output::json::info_json;
use crate::cli::output::{
    Format, client_pairs, mode_text, pair, print_json, print_line, print_message, print_scope, shown_key, with_details,
    with_field, words,
};

/// How often an idle watch checks whether some of its keys were moved to another partition.
const SCOPE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Prints events until the reader closes standard output. Reconnects if the server restarts.
pub async fn run(args: WatchArgs) -> anyhow::Result<ExitCode> {
    args.literal.check_listed_prefix(&args.prefix)?;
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
            print_message("lost the connection to the server; reconnecting");
            is_connected = false;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Prints events until the server ends the watch. If `is_connected` is false, the first event sets it, and reports the
/// reconnect.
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
                // A resync with a null shard tells the reader that all earlier output is stale.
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
    let (word, key, fields) = match &event.change {
        WatchChange::Snapshot(info) => (state_word(info), shown_key(&info.key), snapshot_fields(info)),
        WatchChange::Changed(event) => (words::of_event(event), shown_key(&event.key), change_fields(event)),
        WatchChange::Resync => (
            "resync",
            "some events were missed; the current state follows".to_owned(),
            Vec::new(),
        ),
        _ => return None,
    };
    Some(with_details(format!("{word:<12} {} {key}", now()), &fields))
}

/// Returns the word for a key that is in use when the watch begins.
fn state_word(info: &LockInfo) -> &'static str {
    if info.holders_total > 0 {
        words::HOLDING
    } else if info.waiters_total > 0 {
        words::WAITING
    } else if info.lock_delay_left.is_some() {
        "blocked"
    } else {
        "present"
    }
}

fn snapshot_fields(info: &LockInfo) -> Vec<String> {
    let owners: Vec<&str> = info.holders.iter().map(|holder| holder.owner.as_str()).collect();
    vec![
        pair("holders", &owners.join(",")),
        format!("queue={}", info.waiters_total),
    ]
}

fn change_fields(event: &LockEvent) -> Vec<String> {
    let mut fields = vec![pair("owner", &event.owner), format!("queue={}", event.waiters)];
    fields.extend(end_fields(event));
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
