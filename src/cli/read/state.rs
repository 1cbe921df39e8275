//! The subcommands `ls`, `show` and `health`, which only read.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::ExitCode;

use serde_json::json;
use ticketlock_client::{Client, Error, FailureKind, Holder, LockDetails, LockInfo, PendingRevoke};
use unicode_normalization::UnicodeNormalization as _;

use crate::cli::args::{HealthArgs, LsArgs, ShowArgs, Sort};
use crate::cli::client::{connect, connect_without_owner};
use crate::cli::exit;
use crate::cli::output::{
    Format, client_pairs, describe_freeze, describe_promotion, detailed_info_json, info_json, mode_text, ms,
    or_operator, pair, print_json, print_message, print_scope, printable, shell_word, short_duration, shown_key, table,
    table_with_details, with_field,
};

pub async fn ls(args: LsArgs) -> anyhow::Result<ExitCode> {
    let client = connect_without_owner(&args.server).await?;
    let (mut locks, scope) = client.list_with_scope(&args.prefix).await?;
    scope.iter().for_each(print_scope);
    if let Some(owner) = &args.owner {
        locks.retain(|info| info.holders.iter().any(|it| it.owner == *owner));
    }
    match args.sort {
        Sort::Key => {}
        Sort::Held => locks.sort_by_key(|info| Reverse(info.holders.iter().map(|it| it.held).max())),
        Sort::Waiting => locks.sort_by_key(|info| Reverse(info.waiters_total)),
    }
    let mut stdout = std::io::stdout().lock();
    if args.output == Format::Json {
        for info in &locks {
            let partition = scope.as_ref().map(|it| it.partition.as_str());
            print_json(&with_field(info_json(info), "partition", partition))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = vec![
        [
            "KEY",
            "MODE",
            "HOLDER",
            "TOKEN",
            "HELD",
            "LEASE LEFT",
            "WAITING",
            "COMMAND",
        ]
        .map(str::to_owned)
        .to_vec(),
    ];
    for info in &locks {
        rows.extend(ls_rows(info));
    }
    write!(stdout, "{}", table(&rows))?;
    Ok(ExitCode::SUCCESS)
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
    let row = |it: &Holder| {
        vec![
            shown_key(&info.key),
            mode_text(it.mode),
            printable(&it.owner),
            it.fencing_token.to_string(),
            short_duration(it.held),
            short_duration(it.lease_left),
            waiting.clone(),
            it.metadata
                .get("command")
                .map_or_else(dash, |command| printable(command)),
        ]
    };
    info.holders.iter().map(row).collect()
}

pub async fn show(args: ShowArgs) -> anyhow::Result<ExitCode> {
    let client = connect(&args.connection).await?;
    let (info, details) = client.get_with_details(&args.key).await?;
    let revokes = pending_revokes(&client, &info).await;
    let mut stdout = std::io::stdout();
    if args.output == Format::Json {
        let revoke =
            |it: PendingRevoke| json!({ "fencing_token": it.fencing_token, "by": it.by, "left_ms": ms(it.left) });
        let revokes = revokes.map(|all| all.into_iter().map(revoke).collect::<Vec<_>>());
        print_json(&with_field(detailed_info_json(&info, &details), "revokes", revokes))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(freeze) = &details.freeze {
        writeln!(stdout, "{}: {}", shown_key(&args.key), describe_freeze(freeze))?;
    } else if info.holders.is_empty() && info.waiters_total == 0 && info.lock_delay_left.is_none() {
        writeln!(stdout, "{}: free", shown_key(&args.key))?;
    } else if shown_key(&args.key) != args.key {
        writeln!(stdout, "key: {}", shown_key(&args.key))?;
    }
    if let Some(outcome) = &info.pending_outcome {
        let status = outcome.status.as_str().to_lowercase();
        writeln!(stdout, "last holder: {status} {}", printable(&outcome.note))?;
    }
    if let Some(left) = info.lock_delay_left {
        writeln!(
            stdout,
            "blocked for another {} by the lock delay or minimum hold time of the last holder. To unblock it now: {}",
            short_duration(left),
            force_unlock_command(&args.key, info.lock_delay_token.unwrap_or_default())
        )?;
    }
    write!(stdout, "{}", table_with_details(show_rows(&info, &details)))?;
    for promotion in &details.promotions {
        writeln!(stdout, "{}", describe_promotion(promotion, &promotion.owner))?;
    }
    let shown = [
        (info.holders_total, info.holders.len(), "hold"),
        (info.waiters_total, info.waiters.len(), "wait"),
    ];
    for holder in info.holders.iter().filter(|it| it.recovered) {
        writeln!(stdout, "{}", recovered_hint(&info.key, holder))?;
    }
    for revoke in revokes.iter().flatten() {
        writeln!(stdout, "{}", describe_revoke(&info, revoke))?;
    }
    for (total, shown, verb) in shown {
        let hidden = total.saturating_sub(u64::try_from(shown)?);
        if hidden > 0 {
            writeln!(stdout, "and {hidden} more {verb}")?;
        }
    }
    let key = args.key.trim();
    for other in BTreeSet::from([format!("{key} "), key.nfkc().collect(), key.nfd().collect()]) {
        if other != args.key && client.holders(&other).await.is_ok_and(|holders| !holders.is_empty()) {
            writeln!(
                stdout,
                "{} is held. It looks the same, but is another lock",
                shown_key(&other)
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the deadlines of `revoke`, or `None` if the server does not tell them.
async fn pending_revokes(client: &Client, info: &LockInfo) -> Option<Vec<PendingRevoke>> {
    if info.holders.is_empty() {
        return Some(Vec::new());
    }
    // An older server with an access file refuses the calls that it does not know.
    let unknown_call = [FailureKind::Unimplemented, FailureKind::PermissionDenied];
    match client.pending_revokes(&info.key).await {
        Ok(revokes) => return Some(revokes),
        Err(Error::Failed(failure)) if unknown_call.contains(&failure.kind) => {}
        Err(error) => print_message(&format!(
            "cannot tell if a holder was asked to release the lock: {error}"
        )),
    }
    None
}

fn describe_revoke(info: &LockInfo, revoke: &PendingRevoke) -> String {
    let holder = info.holders.iter().find(|it| it.fencing_token == revoke.fencing_token);
    let by = or_operator(&revoke.by);
    printable(&format!(
        "{} was asked by {by} to release the lock, and loses it in {}",
        holder.map_or("a holder", |it| &it.owner),
        short_duration(revoke.left)
    ))
}

/// Returns a command that the operator can paste into a shell, whatever the key contains.
fn force_unlock_command(key: &str, token: u64) -> String {
    let (word, options) = (shell_word(key), format!("--token {token} --reason REASON"));
    if key.starts_with('-') {
        format!("ticketlock force-unlock {options} -- {word}")
    } else {
        format!("ticketlock force-unlock {word} {options}")
    }
}

/// Describes a holder that has not reconnected since a restart of the server, and how to end its lock.
fn recovered_hint(key: &str, holder: &Holder) -> String {
    format!(
        "{} has not been heard from since the server restarted. Unless it reconnects, the lock ends in {}. \
         To end it now: {}",
        printable(&holder.owner),
        short_duration(holder.lease_left),
        force_unlock_command(key, holder.fencing_token)
    )
}

/// Returns one row per holder, followed by one row per waiter. The first waiter has the number 1.
fn show_rows(info: &LockInfo, details: &LockDetails) -> Vec<(Vec<String>, Vec<String>)> {
    let (mut rows, yes_or_no) = (Vec::new(), |is_true| if is_true { "yes" } else { "no" }.to_owned());
    if !info.holders.is_empty() || !info.waiters.is_empty() {
        let header = ["", "OWNER", "MODE", "SINCE", "LEASE LEFT", "CONNECTED"];
        rows.push((header.map(str::to_owned).to_vec(), vec!["DETAILS".to_owned()]));
    }
    for it in &info.holders {
        let cells = vec![
            "holds".to_owned(),
            printable(&it.owner),
            mode_text(it.mode),
            short_duration(it.held),
            short_duration(it.lease_left),
            yes_or_no(it.connected),
        ];
        let member = details.members.get(&it.ticket).map(|name| pair("member", name));
        let mut words = Vec::from_iter(member.or(it.slot.map(|slot| format!("slot={slot}"))));
        words.extend([format!("token={}", it.fencing_token), format!("ticket={}", it.ticket)]);
        words.extend(client_pairs(&it.address, &it.metadata));
        rows.push((cells, words));
    }
    for it in &info.waiters {
        let cells = vec![
            format!("waits {}", it.position + 1),
            printable(&it.owner),
            mode_text(it.mode),
            short_duration(it.waited),
            "-".to_owned(),
            yes_or_no(it.connected),
        ];
        let mut words = vec![format!("ticket={}", it.ticket)];
        words.extend(client_pairs(&it.address, &it.metadata));
        rows.push((cells, words));
    }
    rows
}

pub async fn health(args: HealthArgs) -> anyhow::Result<ExitCode> {
    let client = connect(&args.connection).await?;
    let is_serving = client.health().await?;
    let (info, partition) = match tokio::try_join!(biased; client.server_info(), client.partition()) {
        Ok((info, partition)) => (Some(info), partition),
        Err(error) if error.is_unavailable() => (None, None),
        Err(error) => return Err(Error::into(error)),
    };
    let mut stdout = std::io::stdout().lock();
    let status = if is_serving { "SERVING" } else { "NOT_SERVING" };
    match args.output {
        Format::Json => {
            let object = json!({
                "status": status,
                "server": client.server_url(),
                "active_ms": info.as_ref().and_then(|it| u64::try_from(it.active_for?.as_millis()).ok()),
                "version": info.as_ref().map(|it| it.version.clone()),
                "store": info.as_ref().map(|it| it.store.clone()),
                "partition": partition,
                "shards": info.as_ref().map(|it| it.shards),
                "uptime_ms": info.as_ref().and_then(|it| u64::try_from(it.uptime.as_millis()).ok()),
            });
            print_json(&object)?;
        }
        Format::Table => match info {
            Some(it) => writeln!(
                stdout,
                "{status} {} {} store={}{} up {}, active for {}",
                client.server_url(),
                it.version,
                it.store,
                partition.map(|name| format!(" partition={name}")).unwrap_or_default(),
                short_duration(it.uptime),
                short_duration(it.active_for.unwrap_or_default())
            )?,
            None => writeln!(stdout, "{status}")?,
        },
    }
    Ok(if is_serving {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(exit::UNAVAILABLE)
    })
}
