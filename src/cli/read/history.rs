//! The subcommand `ticketlock history`, which shows the latest holders of keys.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::SystemTime;

use serde_json::{Value, json};
use ticketlock_client::{Client, Error, EventEnd, History, HistoryQuery, LostReason, Outcome, PastEvent, RecordedRun};

use super::events::{changed_json, end_fields};
use crate::cli::args::HistoryArgs;
use crate::cli::client::connect_without_owner;
use crate::cli::output::jobs::{describe_correction, describe_record, past_version_pairs};
use crate::cli::output::json::{correction_json, job_json, outcome_json};
use crate::cli::output::{
    DetailedRow, Format, members_pair, pair, print_json, print_line, print_message, print_scope, printable,
    short_duration, shown_key, table_with_details, terminal_width, time_text, with_field, words,
};

/// Prints the latest holds and waits that have ended, the latest first.
pub async fn run(args: HistoryArgs) -> anyhow::Result<ExitCode> {
    let query = query(&args)?;
    let client = connect_without_owner(&args.server).await?;
    let mut history = client.search_history(query).await?;
    if let Some(since) = &args.since {
        if let Some(warning) = &since.warning {
            print_message(&format!("warning: {warning}"));
        }
        remove_older(&mut history, since.time);
    }

    match &history.scope {
        Some(scope) if args.key.is_some() => print_message(&format!(
            "showing the history in partition {}; if the key was moved, its history from before the move includes only \
            recorded runs",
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
        let mut rows = vec![DetailedRow::header(&["RESULT", "TIME", "KEY", "OWNER", "AFTER"])];
        rows.extend(history.events.iter().map(row));
        if args.key.is_some() {
            // Leave out the column KEY, because it is the same in all rows.
            for row in &mut rows {
                row.cells.remove(2);
            }
        }
        std::io::stdout()
            .lock()
            .write_all(table_with_details(rows).as_bytes())?;
        if let Some(key) = &args.key
            && !args.runs
            && !args.failed
        {
            print_record(&client, key, &history).await?;
        }
    }

    print_gaps(&client, &history, &args).await;
    Ok(ExitCode::SUCCESS)
}

fn remove_older(history: &mut History, since: SystemTime) {
    if history.events.iter().any(|past| past.time < since) {
        // Events are sorted newest first, so those beyond the limit would be filtered out too.
        history.has_more = false;
    }
    history.events.retain(|past| past.time >= since);
}

/// Prints a key's job record if it can cause requests to be skipped. These lines are not history entries, so they go to
/// stderr unless stdout is a terminal.
async fn print_record(client: &Client, key: &str, history: &History) -> std::io::Result<()> {
    let jobs = client.get_with_limit(key, 1).await.ok().and_then(|info| info.jobs);
    let skipping = jobs.filter(|jobs| jobs.highest.is_some() || jobs.ids_total > 0);
    if skipping.is_none() {
        return Ok(());
    }
    let lines = describe_record(key, skipping.as_deref(), &history.events);
    if terminal_width().is_some() {
        return print_line(&format!("\n{}", lines.join("\n")));
    }
    for line in lines {
        print_message(&line);
    }
    Ok(())
}

fn query(args: &HistoryArgs) -> Result<HistoryQuery, Error> {
    if let Some(prefix) = &args.prefix {
        args.literal.check_listed_prefix(prefix)?;
    }
    let mut query = match &args.key {
        Some(key) if key.is_empty() => {
            return Err(Error::Argument("KEY is empty; omit it to show all keys".to_owned()));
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
async fn print_gaps(client: &Client, history: &History, args: &HistoryArgs) {
    if history.has_more {
        return print_message(
            "older entries are not shown; increase --limit, or filter with a key, --prefix, --runs or --failed",
        );
    }

    let since = args.since.as_ref().map(|since| since.time);
    let is_selected = |until: Option<SystemTime>| until.is_some() && until >= since;
    let lacks_runs = history.gaps.is_some_and(|gaps| is_selected(gaps.runs));
    let lacks_skips = history.gaps.is_some_and(|gaps| is_selected(gaps.skips));
    let lacks_others = history.gaps.is_some_and(|gaps| is_selected(gaps.others));
    let is_table = args.output == Format::Table;

    if lacks_runs {
        print_message(
            "older runs may be missing because the server retains at most --runs-per-key-max runs per key, for up to \
             --job-keys-max keys",
        );
    }
    if is_table && lacks_skips {
        print_message(
            "older skipped or missed jobs may be missing because the server retains only the most recent of these jobs \
             for each key",
        );
    }
    if is_table && lacks_others && !is_about_jobs(client, history, args).await {
        print_message(
            "older entries may be missing; for requests that are not jobs, the server retains only the last few \
             thousand entries across all keys",
        );
    }

    if let Some(key) = &args.key
        && key.ends_with(['/', '*'])
        && history.events.is_empty()
    {
        print_message(&printable(&format!(
            "{key} is treated as a single key; to show all keys under it, use --prefix"
        )));
    }
}

/// Returns true if the selected keys appear to be used only by jobs. The server retains jobs separately, so gaps in the
/// other entries do not matter then.
async fn is_about_jobs(client: &Client, history: &History, args: &HistoryArgs) -> bool {
    let is_job = |past: &PastEvent| past.run.is_some() || past.skipped.is_some() || past.missed.is_some();
    if !history.events.is_empty() {
        return history.events.iter().all(is_job);
    }
    // `--failed` or `--since` may have filtered out all runs, so query again without them.
    let Some(key) = args.key.as_ref().filter(|_| args.failed || args.since.is_some()) else {
        return false;
    };
    let runs = client.search_history(HistoryQuery::key(key).only_runs().limit(1)).await;
    runs.is_ok_and(|runs| !runs.events.is_empty())
}

/// Returns the outcome of a run that has reached its `max_hold`. The server only records the loss, but the job has also
/// failed.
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
        fields.insert("run".to_owned(), json!(past.run.as_ref().map(run_json)));
        fields.insert("skipped".to_owned(), json!(past.skipped.as_ref().map(job_json)));
        fields.insert("missed".to_owned(), json!(past.missed.as_ref().map(job_json)));
        if let Some(outcome) = outcome_at_max_hold(past) {
            fields.insert("outcome".to_owned(), outcome_json(&outcome));
        }
    }
    object
}

fn run_json(run: &RecordedRun) -> Value {
    let object = json!({ "once": run.once, "sequence": run.sequence });
    let members = (!run.members.is_empty()).then(|| run.members.clone());
    let object = with_field(object, "members", members);
    with_field(object, "correction", run.correction.as_ref().map(correction_json))
}

fn row(past: &PastEvent) -> DetailedRow {
    let event = &past.event;
    let mut details = past_version_pairs(past);
    details.extend(end_fields(event));
    if let Some(run) = &past.run {
        if !run.members.is_empty() {
            details.push(members_pair(&run.members));
        }
        if let Some(correction) = &run.correction {
            details.push(pair("corrected", &describe_correction(correction)));
        }
    }
    if let Some(token) = event.fencing_token {
        details.push(format!("token={token}"));
    }

    let cells = vec![
        words::of_event(event).to_owned(),
        time_text(past.time),
        shown_key(&event.key),
        printable(&event.owner),
        short_duration(past.lasted),
    ];
    DetailedRow { cells, details }
}
