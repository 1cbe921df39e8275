//! The subcommand `ticketlock history`, which shows the latest holders of keys.

use std::io::Write as _;
use std::process::ExitCode;

use serde_json::{Value, json};
use ticketlock_client::{Error, EventEnd, History, HistoryQuery, LostReason, Outcome, PastEvent};

use super::watch::{changed_json, end_fields, outcome_fields};
use crate::cli::args::HistoryArgs;
use crate::cli::client::connect_without_owner;
use crate::cli::output::{
    DetailedRow, Format, outcome_json, print_json, print_message, print_scope, printable, short_duration,
    table_with_details, time_text, with_field,
};

/// Prints the latest holds and waits that have ended, the latest first.
pub async fn run(args: HistoryArgs) -> anyhow::Result<ExitCode> {
    let query = query(&args)?;
    let history = connect_without_owner(&args.server).await?.search_history(query).await?;
    match &history.scope {
        Some(scope) if args.key.is_some() => print_message(&format!(
            "this is the history in the partition {}; from before a move, it only has the recorded runs",
            scope.partition
        )),
        scope => print_scope(scope.as_ref()),
    }
    if args.output == Format::Json {
        let partition = history.scope.as_ref().map(|scope| scope.partition.as_str());
        for past in &history.events {
            print_json(&with_field(json_line(past), "partition", partition))?;
        }
    } else {
        let mut rows = vec![DetailedRow::header(&["TIME", "KEY", "EVENT", "OWNER", "AFTER"])];
        rows.extend(history.events.iter().map(row));
        if args.key.is_some() {
            // Leave out the column KEY, because it is the same in all rows.
            for row in &mut rows {
                row.cells.remove(1);
            }
        }
        std::io::stdout()
            .lock()
            .write_all(table_with_details(rows).as_bytes())?;
    }
    print_gaps(&history, &args);
    Ok(ExitCode::SUCCESS)
}

fn query(args: &HistoryArgs) -> Result<HistoryQuery, Error> {
    let mut query = match &args.key {
        Some(key) if key.is_empty() => {
            return Err(Error::Argument("KEY is empty; leave it out to see all keys".to_owned()));
        }
        Some(key) => HistoryQuery::key(key),
        None => HistoryQuery::prefix(args.prefix.clone().unwrap_or_default()),
    };
    if args.failed {
        query = query.only_failures();
    }
    if args.runs {
        query = query.only_runs();
    }
    Ok(query.limit(args.limit.unwrap_or_default()))
}

/// Says which events may be missing.
fn print_gaps(history: &History, args: &HistoryArgs) {
    if history.has_more {
        return print_message(
            "there are older entries: raise --limit, or select fewer with a key, --prefix, --runs or --failed",
        );
    }
    if history.may_lack_runs {
        print_message(
            "older runs may be gone, because the server only keeps --runs-per-key-max runs of --job-keys-max keys",
        );
    }
    if args.output == Format::Table && !args.runs && history.events.iter().all(|past| past.run.is_none()) {
        print_message(
            "older entries may be gone: except for recorded runs, the server only keeps the last few thousand of all keys",
        );
    }
    if let Some(key) = &args.key
        && key.ends_with(['/', '*'])
        && history.events.is_empty()
    {
        print_message(&printable(&format!(
            "{key} counts as one key; for all keys below it, use --prefix"
        )));
    }
}

/// Returns the outcome of a run that has reached its `max_hold`. The server only records the loss, but the job has also failed.
fn outcome_at_max_hold(past: &PastEvent) -> Option<Outcome> {
    let has_reached_max = past.event.end == Some(EventEnd::Lost(LostReason::MaxHold));
    if past.run.is_none() || !has_reached_max {
        return None;
    }
    Some(Outcome::failure(LostReason::MaxHold.to_string()))
}

fn json_line(past: &PastEvent) -> Value {
    let mut object = changed_json(&past.event);
    if let Some(fields) = object.as_object_mut() {
        fields.insert("time".to_owned(), time_text(past.time).into());
        fields.insert("event".to_owned(), past.event.kind.as_str().into());
        fields.insert("lasted_ms".to_owned(), json!(past.lasted.as_millis()));
        let run = past.run.as_ref();
        let run = run.map(|run| json!({ "once": run.once, "sequence": run.sequence }));
        fields.insert("run".to_owned(), json!(run));
        if let Some(outcome) = outcome_at_max_hold(past) {
            fields.insert("outcome".to_owned(), outcome_json(&outcome));
        }
    }
    object
}

fn row(past: &PastEvent) -> DetailedRow {
    let event = &past.event;
    let mut details = Vec::new();
    if let Some(end) = &event.end {
        details.extend(end_fields(end));
    }
    if let Some(outcome) = outcome_at_max_hold(past) {
        details.extend(outcome_fields(&outcome));
    }
    if let Some(run) = &past.run {
        if let Some(id) = &run.once {
            details.push(format!("once={}", printable(id)));
        }
        if let Some(number) = run.sequence {
            details.push(format!("sequence={number}"));
        }
    }
    if let Some(token) = event.fencing_token {
        details.push(format!("token={token}"));
    }
    let cells = vec![
        time_text(past.time),
        printable(&event.key),
        event.kind.as_str().to_owned(),
        printable(&event.owner),
        short_duration(past.lasted),
    ];
    DetailedRow { cells, details }
}
