//! The subcommands `ls` and `show`, which only read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::process::ExitCode;

use serde_json::{Value, json};
use ticketlock_client::{Availability, Client, Error, HistoryQuery, Holder, LockInfo, Mode, PastEvent, PendingRevoke};
use unicode_normalization::UnicodeNormalization as _;

use crate::cli::act::pool;
use crate::cli::args::{LsArgs, ShowArgs, Sort};
use crate::cli::client::{connect, connect_without_owner};
use crate::cli::output::jobs::{VERSION_METADATA, describe_record, describe_unsuccessful_run, version_pairs};
use crate::cli::output::json::{detailed_info_json, info_json, ms};
use crate::cli::output::{
    DetailedRow, Format, client_pairs, commands, describe_freeze, describe_obstacle, describe_promotion, header,
    members_pair, mode_text, or_operator, print_json, print_message, print_scope, printable, scope_text,
    short_duration, shown_key, table, table_with_details, with_field, words,
};

/// Bound: freezes that `ls` names.
const FREEZES_NAMED_MAX: usize = 5;

pub async fn ls(args: LsArgs) -> anyhow::Result<ExitCode> {
    args.literal.check_listed_prefix(&args.prefix)?;
    let client = connect_without_owner(&args.server).await?;
    let (mut locks, scope) = client.list_with_scope(&args.prefix).await?;
    print_scope(scope.as_ref());

    if let Some(owner) = &args.owner {
        locks.retain(|info| info.holders.iter().any(|holder| holder.owner == *owner));
    }
    match args.sort {
        Sort::Key => {}
        Sort::Held => locks.sort_by_key(|info| Reverse(info.holders.iter().map(|holder| holder.held).max())),
        Sort::Waiting => locks.sort_by_key(|info| Reverse(info.waiters_total)),
    }

    if args.output == Format::Json {
        for info in &locks {
            let partition = scope.as_ref().map(|scope| scope.partition.as_str());
            print_json(&with_field(info_json(info), "partition", partition))?;
        }
        return Ok(ExitCode::SUCCESS);
    }

    let titles = [
        "KEY",
        "MODE",
        "HOLDER",
        "TOKEN",
        "HELD",
        "LEASE LEFT",
        "WAITING",
        "COMMAND",
    ];
    let mut rows = vec![header(&titles)];
    for info in &locks {
        rows.extend(ls_rows(info));
    }
    write!(std::io::stdout(), "{}", table(&rows))?;
    print_pause(&client).await;
    print_freezes(&client, &args.prefix).await;
    Ok(ExitCode::SUCCESS)
}

/// Mentions a grant pause, during which an unlisted key cannot be acquired and may still have a holder.
async fn print_pause(client: &Client) {
    if let Ok(server) = client.server_info().await
        && let Some(left) = server.paused_for
    {
        print_message(&format!(
            "grants are paused for another {} because the server may have lost locks, so this list may be missing \
             holders; see `ticketlock end-pause --help`",
            short_duration(left)
        ));
    }
}

/// Mentions the freezes that overlap the prefix, because they also block keys that are not listed. Errors are ignored,
/// because the list itself has been printed.
async fn print_freezes(client: &Client, prefix: &str) {
    let Ok((freezes, _)) = client.freezes(prefix).await else {
        return;
    };
    for freeze in freezes.iter().take(FREEZES_NAMED_MAX) {
        print_message(&format!("{}: {}", scope_text(&freeze.scope), describe_freeze(freeze)));
    }
    if freezes.len() > FREEZES_NAMED_MAX {
        print_message(&format!("`ticketlock freezes` lists all {} freezes", freezes.len()));
    }
}

/// Returns one row per holder, or a single row if the key has no holder.
fn ls_rows(info: &LockInfo) -> Vec<Vec<String>> {
    let waiting = info.waiters_total.to_string();
    let dash = || "-".to_owned();
    if info.holders.is_empty() {
        let (mode, left) = match info.lock_delay_left {
            Some(left) => ("blocked".to_owned(), short_duration(left)),
            None => (dash(), dash()),
        };
        let key = shown_key(&info.key);
        return vec![vec![key, mode, dash(), dash(), dash(), left, waiting, dash()]];
    }

    let mut rows = Vec::new();
    for holder in &info.holders {
        let command = match holder.metadata.get("command") {
            Some(command) => printable(command),
            None => dash(),
        };
        rows.push(vec![
            shown_key(&info.key),
            mode_text(holder.mode),
            printable(&holder.owner),
            holder.fencing_token.to_string(),
            short_duration(holder.held),
            short_duration(holder.lease_left),
            waiting.clone(),
            command,
        ]);
    }
    rows
}

pub async fn show(args: ShowArgs) -> anyhow::Result<ExitCode> {
    let client = connect(&args.connection).await?;
    let info = client.get(&args.key).await?;
    let revokes = pending_revokes(&client, &info).await;
    let mut stdout = std::io::stdout();

    if args.output == Format::Json {
        let revokes = revokes.as_deref().map(revokes_json);
        print_json(&with_field(detailed_info_json(&info), "revokes", revokes))?;
        return Ok(ExitCode::SUCCESS);
    }

    if let Some(state) = headline(&info) {
        writeln!(stdout, "{}: {state}", shown_key(&args.key))?;
    } else if shown_key(&args.key) != args.key {
        writeln!(stdout, "key: {}", shown_key(&args.key))?;
    }
    for line in describe_pool_and_jobs(&client, &info).await? {
        writeln!(stdout, "{line}")?;
    }
    if let Some(outcome) = &info.pending_outcome {
        let word = words::of_outcome(outcome);
        writeln!(stdout, "last holder: {word} {}", printable(&outcome.note))?;
    }
    if let Some(left) = info.lock_delay_left {
        writeln!(
            stdout,
            "blocked for another {} by the previous holder's lock delay or minimum hold time. To unblock the key now: \
             {}",
            short_duration(left),
            commands::force_unlock(&args.key, info.lock_delay_token.unwrap_or_default())
        )?;
    }

    write!(stdout, "{}", table_with_details(show_rows(&info)))?;
    for promotion in &info.promotions {
        writeln!(stdout, "{}", describe_promotion(promotion, &promotion.owner))?;
    }
    for holder in &info.holders {
        if let Some(unacknowledged) = describe_unacknowledged(holder) {
            writeln!(stdout, "{unacknowledged}")?;
        } else if holder.recovered {
            writeln!(stdout, "{}", recovered_hint(&info.key, holder))?;
        } else if !holder.connected {
            let contact = describe_last_contact(holder);
            writeln!(stdout, "{} {contact}", printable(&holder.owner))?;
        }
    }
    for revoke in revokes.iter().flatten() {
        writeln!(stdout, "{}", describe_revoke(&info, revoke))?;
    }

    let unlisted_holders = info.holders_total.saturating_sub(u64::try_from(info.holders.len())?);
    if unlisted_holders > 0 {
        writeln!(stdout, "and {unlisted_holders} more holding")?;
    }
    let unlisted_waiters = info.waiters_total.saturating_sub(u64::try_from(info.waiters.len())?);
    if unlisted_waiters > 0 {
        writeln!(stdout, "and {unlisted_waiters} more waiting")?;
    }

    if is_unknown(&client, &info).await {
        print_message("the server has no record of this key: it is not in use and has no pool or recent history");
        if let Some(key) = without_escapes(&args.key) {
            print_message(&format!(
                "escapes are not interpreted in arguments; for the key that is listed as {}, run: {}",
                shown_key(&key),
                commands::show(&key)
            ));
        }
    }
    for other in similar_keys(&args.key) {
        if other != args.key && client.holders(&other).await.is_ok_and(|holders| !holders.is_empty()) {
            writeln!(
                stdout,
                "{} is held; its name looks like this key, but it is a different lock",
                shown_key(&other)
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the lines that describe a key's pool and job record.
async fn describe_pool_and_jobs(client: &Client, info: &LockInfo) -> Result<Vec<String>, Error> {
    let key = &info.key;
    let mut lines = Vec::new();
    if info.has_pool
        && let Some(found) = client.pool(key).await?
    {
        lines.push(format!("pool: {}", pool::summary(&found)));
    }

    let runs = recorded_runs(client, key).await;
    lines.extend(runs.first().and_then(describe_unsuccessful_run));
    lines.extend(describe_record(key, info.jobs.as_deref(), &runs));
    Ok(lines)
}

/// Returns a key's recorded runs, newest first. Returns none on failure, because they only add detail to a message.
pub(super) async fn recorded_runs(client: &Client, key: &str) -> Vec<PastEvent> {
    let history = client.search_history(HistoryQuery::key(key).only_runs()).await;
    history.map(|history| history.events).unwrap_or_default()
}

fn is_unused(info: &LockInfo) -> bool {
    info.holders.is_empty() && info.waiters_total == 0 && info.lock_delay_left.is_none()
}

/// Returns true if the server has no trace of a key, so that it may be mistyped.
async fn is_unknown(client: &Client, info: &LockInfo) -> bool {
    let is_monitored = info.jobs.as_ref().is_some_and(|jobs| jobs.monitoring.is_some());
    if !is_unused(info) || info.has_pool || is_monitored {
        return false;
    }
    let history = client.search_history(HistoryQuery::key(&info.key).limit(1)).await;
    history.is_ok_and(|history| history.events.is_empty())
}

/// Returns a summary of the key's state, or `None` if the lines for its holders, waiters and lock delay already show
/// it.
fn headline(info: &LockInfo) -> Option<String> {
    if let Some(freeze) = &info.freeze {
        return Some(describe_freeze(freeze));
    }
    let text = match info.availability {
        Availability::Free | Availability::Unknown if is_unused(info) => "free",
        Availability::TooFewMembers | Availability::Moving | Availability::Paused => {
            describe_obstacle(info.availability)?
        }
        _ => return None,
    };
    Some(text.to_owned())
}

/// Returns keys that look like this one: with a space at the end, and in other normal forms of Unicode. They can
/// include the key itself.
fn similar_keys(key: &str) -> BTreeSet<String> {
    let key = key.trim();
    BTreeSet::from([
        format!("{key} "),
        key.nfc().collect(),
        key.nfkc().collect(),
        key.nfd().collect(),
    ])
}

/// Decodes the escapes, such as `\u{a0}`, in a key that was copied from a listing. Returns `None` if it has none.
fn without_escapes(text: &str) -> Option<String> {
    let (start, escapes) = text.split_once("\\u{")?;
    let mut key = start.to_owned();
    for part in escapes.split("\\u{") {
        let (digits, rest) = part.split_once('}')?;
        key.push(char::from_u32(u32::from_str_radix(digits, 16).ok()?)?);
        key += rest;
    }
    Some(key)
}

/// Says what shows whether a holder without an open stream is alive.
pub(super) fn describe_last_contact(holder: &Holder) -> String {
    match holder.last_heard {
        Some(elapsed) => format!("was last heard from {} ago", short_duration(elapsed)),
        None if holder.recovered => "has not been heard from since the server restarted".to_owned(),
        None => "has no open stream".to_owned(),
    }
}

pub(super) fn revokes_json(revokes: &[PendingRevoke]) -> Value {
    let objects = revokes
        .iter()
        .map(|revoke| json!({ "fencing_token": revoke.fencing_token, "by": revoke.by, "left_ms": ms(revoke.left) }));
    objects.collect()
}

/// Returns the pending `ticketlock revoke` deadlines of the key's holders, or `None` if reading them fails.
pub(super) async fn pending_revokes(client: &Client, info: &LockInfo) -> Option<Vec<PendingRevoke>> {
    if info.holders.is_empty() {
        return Some(Vec::new());
    }
    let revokes = client.pending_revokes(&info.key).await;
    if let Err(error) = &revokes {
        print_message(&format!(
            "failed to check whether a holder was asked to release the lock: {error}"
        ));
    }
    revokes.ok()
}

pub(super) fn describe_revoke(info: &LockInfo, revoke: &PendingRevoke) -> String {
    let holder = info
        .holders
        .iter()
        .find(|holder| holder.fencing_token == revoke.fencing_token);
    let by = or_operator(&revoke.by);
    printable(&format!(
        "{} was asked by {by} to release the lock, which will be revoked in {}",
        holder.map_or("a holder", |holder| &holder.owner),
        short_duration(revoke.left)
    ))
}

/// Says when the server withdraws a holder's grant. Returns `None` if the holder owes no acknowledgment.
pub(super) fn describe_unacknowledged(holder: &Holder) -> Option<String> {
    let left = holder.withdrawn_in?;
    Some(format!(
        "{} has not acknowledged the grant, which will be withdrawn within {}",
        printable(&holder.owner),
        short_duration(left)
    ))
}

/// Describes a holder that has not reconnected since a restart of the server, and how to end its lock.
fn recovered_hint(key: &str, holder: &Holder) -> String {
    format!(
        "{} has not reconnected since the server restarted. It may still be running. Unless it renews the lock, \
         its lease expires in {}. If you know that it has stopped, revoke the lock now: {}",
        printable(&holder.owner),
        short_duration(holder.lease_left),
        commands::force_unlock(key, holder.fencing_token)
    )
}

/// Returns one row per holder, followed by one row per waiter. The first waiter has the number 1.
fn show_rows(info: &LockInfo) -> Vec<DetailedRow> {
    let mut rows = Vec::new();
    if !info.holders.is_empty() || !info.waiters.is_empty() {
        rows.push(DetailedRow::header(&[
            "STATE",
            "OWNER",
            "MODE",
            "SINCE",
            "LEASE LEFT",
            "CONNECTED",
        ]));
    }

    for holder in &info.holders {
        let cells = vec![
            words::HOLDING.to_owned(),
            printable(&holder.owner),
            mode_cell(holder.mode, info),
            short_duration(holder.held),
            short_duration(holder.lease_left),
            yes_or_no(holder.connected),
        ];
        let mut details = version_pairs(holder.once.as_deref(), holder.sequence, &holder.metadata);
        if !holder.members.is_empty() {
            details.push(members_pair(&holder.members));
        } else if let Some(slot) = holder.slot {
            details.push(format!("slot={slot}"));
        }
        details.push(format!("token={}", holder.fencing_token));
        details.push(format!("ticket={}", holder.ticket));
        details.extend(other_pairs(&holder.address, &holder.metadata));
        rows.push(DetailedRow { cells, details });
    }

    for waiter in &info.waiters {
        let cells = vec![
            format!("{} {}", words::WAITING, waiter.position + 1),
            printable(&waiter.owner),
            mode_cell(waiter.mode, info),
            short_duration(waiter.waited),
            "-".to_owned(),
            yes_or_no(waiter.connected),
        ];
        let mut details = version_pairs(waiter.once.as_deref(), waiter.sequence, &waiter.metadata);
        details.push(format!("ticket={}", waiter.ticket));
        details.extend(other_pairs(&waiter.address, &waiter.metadata));
        rows.push(DetailedRow { cells, details });
    }
    rows
}

/// Formats the mode. Omits a pool's capacity, which would include out-of-service members.
fn mode_cell(mode: Mode, info: &LockInfo) -> String {
    match mode {
        Mode::Permits { permits, .. } if info.has_pool => format!("permits {permits}"),
        _ => mode_text(mode),
    }
}

/// As [`client_pairs`], but without the [`VERSION_METADATA`], which a row's details already start with.
fn other_pairs(address: &str, metadata: &BTreeMap<String, String>) -> Vec<String> {
    let mut others = metadata.clone();
    others.retain(|name, _| !VERSION_METADATA.contains(&name.as_str()));
    client_pairs(address, &others)
}

fn yes_or_no(is_true: bool) -> String {
    let word = if is_true { "yes" } else { "no" };
    word.to_owned()
}
