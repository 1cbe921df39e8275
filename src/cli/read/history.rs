//! The subcommand `ticketlock history`, which shows the latest holders of a key.

use std::io::Write as _;
use std::process::ExitCode;

use serde_json::json;
use ticketlock_client::PastEvent;

use super::watch::{changed_json, end_fields};
use crate::cli::args::HistoryArgs;
use crate::cli::client::connect_without_owner;
use crate::cli::output::{Format, print_json, print_message, printable, short_duration, table, with_field};

/// Prints the latest holds and waits that have ended, the latest first.
pub async fn run(args: HistoryArgs) -> anyhow::Result<ExitCode> {
    let client = connect_without_owner(&args.server).await?;
    let events = client.history(&args.key).await?;
    let partition = client.partition().await?;
    if let Some(name) = &partition {
        print_message(&format!(
            "this is the history in the partition {name}; events from before a move stay in the earlier one"
        ));
    }
    if args.output == Format::Json {
        for past in &events {
            let mut object = changed_json(&past.event);
            if let Some(fields) = object.as_object_mut() {
                fields.insert("time".to_owned(), time(past).into());
                fields.insert("event".to_owned(), past.event.kind.as_str().into());
                fields.insert("lasted_ms".to_owned(), json!(past.lasted.as_millis()));
            }
            print_json(&with_field(object, "partition", partition.as_deref()))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let header = ["TIME", "EVENT", "OWNER", "AFTER", "TOKEN", "DETAILS"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(events.iter().map(row));
    std::io::stdout().lock().write_all(table(&rows).as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

fn row(past: &PastEvent) -> Vec<String> {
    let event = &past.event;
    vec![
        time(past),
        event.kind.as_str().to_owned(),
        printable(&event.owner),
        short_duration(past.lasted),
        event.fencing_token.map_or("-".to_owned(), |token| token.to_string()),
        event.end.iter().flat_map(end_fields).collect::<Vec<_>>().join(" "),
    ]
}

fn time(past: &PastEvent) -> String {
    humantime::format_rfc3339_seconds(past.time).to_string()
}
