//! The `hold`, `extend` and `release` subcommands, which manage manual holds.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap_complete::engine::ArgValueCompleter;
use serde_json::{Value, json};
use ticketlock::internals::config::values::{parse_duration, parse_positive};
use ticketlock_client::{Error, ForeignHold, LockInfo, ManualHold};
use tokio::time::timeout;

use super::action::{as_operator, print_result, read_state};
use super::pool::NO_POOL;
use super::queued_hold::{QueuedHold, describe_wait, members_of};
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::key_completion::complete_keys;
use crate::cli::args::literal::LiteralArg;
use crate::cli::args::mix_ups::counterpart;
use crate::cli::client::connect;
use crate::cli::exit;
use crate::cli::output::{
    Format, commands, print_message, printable, short_duration, shown_key, time_text, with_field,
};
use crate::cli::signals::{self, ForwardedSignals};

#[derive(Debug, clap::Args)]
pub struct ManualArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    key: String,
    /// Reason, shown to other users and recorded in the audit log.
    #[arg(long)]
    reason: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

fn parse_permits(text: &str) -> Result<u32, &'static str> {
    match text.parse::<u32>() {
        Ok(number) if number > 0 => Ok(number),
        _ => Err("expected a number of pool members, from 1 to the pool's size"),
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    ticketlock hold deploy/web --for 3d --reason \"datacenter migration\"\n  \
    ticketlock hold staging --permits 1 --for 2h --reason demo\n\n\
    If the key is in use or frozen, the command waits for the grant. If it is interrupted or times out, it withdraws the \
    request. A server restart does not change the expiry.\n\n\
    Exit status: 0 held (with --queue: held or queued), 75 not granted, 69 server unavailable.")]
pub struct HoldArgs {
    /// Time from the grant until the hold expires, up to 30d.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_positive)]
    duration: Duration,
    /// Reserve this many pool members, and print their names. Default: hold the whole key.
    #[arg(long, value_parser = parse_permits)]
    permits: Option<u32>,
    /// Timeout for the grant. Default: wait indefinitely.
    #[arg(short, long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// If the key is not free, queue the hold and exit with 0 immediately. Time in the queue then counts toward --for.
    #[arg(long, conflicts_with = "wait")]
    queue: bool,
    #[command(flatten)]
    literal: LiteralArg,
    #[command(flatten)]
    pub manual: ManualArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status: 0 changed, 75 not found, 69 server unavailable.")]
pub struct ExtendArgs {
    /// Time from now until the new expiry, up to 30d.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_positive)]
    duration: Duration,
    #[command(flatten)]
    pub target: ReleaseArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status: 0 changed, 75 not found, 69 server unavailable.")]
pub struct ReleaseArgs {
    /// Ticket number printed by `hold`. Default: your only manual hold or reservation on the key.
    ///
    /// Another operator's hold requires its ticket. `history` then names you in `extended_by` or `released_by`.
    #[arg(long)]
    ticket: Option<u64>,
    #[command(flatten)]
    pub manual: ManualArgs,
}

pub async fn hold(args: HoldArgs) -> anyhow::Result<ExitCode> {
    let ManualArgs {
        key,
        reason,
        connection,
        ..
    } = &args.manual;
    if args.permits.is_none() {
        let for_prefix =
            "To block all keys with a prefix, run: ticketlock freeze PREFIX --for DURATION --reason REASON";
        args.literal.check_key(key, for_prefix)?;
    } else if connect(connection).await?.pool(key).await?.is_none() {
        // Order: read the pool before reserving, so that a user who may not read it does not get a member whose name
        // they cannot see.
        return Err(Error::Argument(format!("{}: {NO_POOL}", shown_key(key))).into());
    }

    // Order: handle signals before sending the request, so that none can leave it in the queue.
    let signals = (!args.queue).then(ForwardedSignals::listen).transpose()?;
    let mut hold = as_operator(connection, async |client| match args.permits {
        Some(permits) => {
            client
                .reserve(key, permits, args.duration, reason, client.owner())
                .await
        }
        None => client.hold(key, args.duration, reason, client.owner()).await,
    })
    .await?;
    if hold.has_pool && args.permits.is_none() {
        print_message(&format!(
            "warning: this hold covers the whole pool, so no new job can get a member. To reserve a single member, \
             use --permits 1 and release this hold: {}",
            commands::release(key, hold.ticket)
        ));
    }

    if let Some(mut signals) = signals
        && (!hold.is_held || signals.has_unread_termination())
        && let Some(code) = wait_for_grant(&args, &mut hold, &mut signals).await?
    {
        return Ok(code);
    }
    report_hold(&args, hold).await
}

/// Waits until `hold` is granted, and updates it. Otherwise, withdraws the request and returns the exit code.
async fn wait_for_grant(
    args: &HoldArgs,
    hold: &mut ManualHold,
    signals: &mut ForwardedSignals,
) -> anyhow::Result<Option<ExitCode>> {
    let manual = &args.manual;
    let queued = QueuedHold {
        connection: &manual.connection,
        key: &manual.key,
        ticket: hold.ticket,
        duration: args.duration,
        reason: &manual.reason,
    };
    let limit = args.wait.unwrap_or(Duration::MAX);
    let waited = tokio::select! {
        biased;
        signal = signals.next_termination() => {
            queued.withdraw().await;
            return Ok(Some(signals.exit_with(signals::exit_code(signal))));
        }
        waited = timeout(limit, queued.granted()) => waited,
    };

    let message = match waited {
        Ok(Ok(Some(until))) => {
            hold.is_held = true;
            hold.until = until;
            return Ok(None);
        }
        Ok(Ok(None)) => {
            "not held, because the request was cancelled or has expired; see `ticketlock history`".to_owned()
        }
        Ok(Err(error)) => {
            queued.withdraw().await;
            return Err(error);
        }
        Err(_) => {
            queued.withdraw().await;
            format!(
                "not granted within {}{}",
                short_duration(limit),
                obstacle_suffix(manual).await
            )
        }
    };
    let object = json!({ "key": manual.key, "ticket": hold.ticket, "held": false });
    print_result(manual.output, &manual.key, &message, &object, exit::NOT_ACQUIRED).map(Some)
}

/// Returns a message suffix that says what blocks the key. It is empty if the key cannot be read.
async fn obstacle_suffix(manual: &ManualArgs) -> String {
    let state = read_state(&manual.connection, &manual.key).await;
    state
        .map(|info| format!(": {}", describe_wait(&info)))
        .unwrap_or_default()
}

async fn report_hold(args: &HoldArgs, mut hold: ManualHold) -> anyhow::Result<ExitCode> {
    let manual = &args.manual;
    let key = &manual.key;
    let ticket = hold.ticket;
    let mut members = None;
    if args.permits.is_some() {
        let read = async { anyhow::Ok(members_of(&connect(&manual.connection).await?, key, ticket).await?) };
        let names = read
            .await
            .with_context(|| format!("created the reservation with ticket {ticket}, but failed to read its members"))?;
        // A queued request may have been granted since the response, and a granted one may have been released.
        hold.is_held = !names.is_empty();
        anyhow::ensure!(
            hold.is_held || args.queue,
            "the reservation with ticket {ticket} has already ended"
        );
        members = Some(names);
    }

    let state = match (&members, hold.is_held) {
        (Some(members), true) => format!("reserved {}", members.join(",")),
        (Some(_), false) => {
            "not free, so the request is queued; once it is granted, the members will be reserved".to_owned()
        }
        (None, true) => "held".to_owned(),
        (None, false) => "not free, so the request is queued; once it is granted, the key will be held".to_owned(),
    };
    let until = time_text(hold.until);
    let message = format!("{state} until {until}, ticket {ticket}");
    let object = json!({ "key": key, "ticket": ticket, "held": hold.is_held, "until": until });
    let object = with_field(object, "member", members.iter().flatten().next().cloned());
    let object = with_field(object, "members", members);
    let code = print_result(manual.output, key, &message, &object, 0)?;

    if manual.output == Format::Table {
        if !hold.is_held {
            print_message(&format!("waiting in the queue{}", obstacle_suffix(manual).await));
        }
        if args.permits.is_some() {
            if !hold.is_held {
                print_message(
                    "once the request is granted, `ticketlock pool show` lists the members reserved with this ticket",
                );
            }
            print_message(&format!(
                "to release the reservation early: {}",
                commands::release(key, ticket)
            ));
        }
    }
    Ok(code)
}

pub async fn extend(ExtendArgs { duration, target }: ExtendArgs) -> anyhow::Result<ExitCode> {
    let ManualArgs {
        key,
        reason,
        output,
        connection,
    } = &target.manual;
    let (before, extended) = as_operator(connection, async |client| {
        let before = client.get(key).await.ok();
        let extended = client.extend_hold(key, target.ticket, duration, reason, client.owner());
        Ok((before, extended.await?))
    })
    .await?;

    let foreign = extended.as_ref().and_then(|extended| extended.foreign.as_ref());
    let foreign = foreign.map(|hold| ColleaguesHold::new(hold, before.as_ref()));
    if let Some(foreign) = &foreign {
        print_message(&format!("you changed {}", foreign.describe()));
    }

    let until = extended.as_ref().map(|extended| time_text(extended.until));
    let object = json!({ "key": key, "until": until });
    let object = with_field(object, "foreign", foreign.map(|foreign| foreign.to_json()));
    match until {
        Some(until) => print_result(
            *output,
            key,
            &format!("the manual hold now expires at {until}"),
            &object,
            0,
        ),
        None => {
            let message = not_found("extend", before.as_ref(), target.ticket);
            print_result(*output, key, &message, &object, exit::NOT_ACQUIRED)
        }
    }
}

pub async fn release(ReleaseArgs { ticket, manual }: ReleaseArgs) -> anyhow::Result<ExitCode> {
    let ManualArgs {
        key,
        reason,
        output,
        connection,
    } = &manual;
    let (before, released) = as_operator(connection, async |client| {
        let before = client.get(key).await.ok();
        let released = client.release_hold(key, ticket, reason, client.owner());
        Ok((before, released.await?))
    })
    .await?;

    let foreign = released.as_ref().and_then(|released| released.foreign.as_ref());
    let foreign = foreign.map(|hold| ColleaguesHold::new(hold, before.as_ref()));
    if let Some(foreign) = &foreign {
        print_message(&format!("you released {}", foreign.describe()));
    }

    let (message, code) = if released.is_some() {
        // The response does not say whether the hold had been granted or was still queued.
        ("released the manual hold".to_owned(), 0)
    } else {
        (not_found("release", before.as_ref(), ticket), exit::NOT_ACQUIRED)
    };
    let object = json!({ "key": key, "released": released.is_some() });
    let object = with_field(object, "foreign", foreign.map(|foreign| foreign.to_json()));
    print_result(*output, key, &message, &object, code)
}

/// Another operator's manual hold. `by` and `reason` are empty if this client could not read them before the change.
struct ColleaguesHold<'a> {
    hold: &'a ForeignHold,
    by: &'a str,
    reason: &'a str,
}

impl<'a> ColleaguesHold<'a> {
    fn new(hold: &'a ForeignHold, before: Option<&'a LockInfo>) -> Self {
        let mut found = Self {
            hold,
            by: "",
            reason: "",
        };
        let Some(before) = before else { return found };

        let holders = before.holders.iter().map(|it| (it.ticket, &it.owner, &it.metadata));
        let waiters = before.waiters.iter().map(|it| (it.ticket, &it.owner, &it.metadata));
        for (ticket, owner, metadata) in holders.chain(waiters) {
            if ticket == hold.ticket {
                found.by = owner.strip_suffix(" (by hand)").unwrap_or(owner);
                found.reason = metadata.get("reason").map_or("", String::as_str);
            }
        }
        found
    }

    fn describe(&self) -> String {
        let kind = if self.hold.permits.is_some() {
            "reservation"
        } else {
            "manual hold"
        };
        let operator = if self.by.is_empty() {
            "another operator"
        } else {
            self.by
        };
        let until = time_text(self.hold.until);
        let mut text = format!("{operator}'s {kind}, which was due to expire at {until}");
        if !self.reason.is_empty() {
            text += &format!(": {}", self.reason);
        }
        printable(&text)
    }

    fn to_json(&self) -> Value {
        json!({
            "ticket": self.hold.ticket,
            "by": self.by,
            "reason": self.reason,
            "until": time_text(self.hold.until),
            "permits": self.hold.permits,
        })
    }
}

/// Explains why `extend` or `release` has found nothing to change.
fn not_found(subcommand: &str, state: Option<&LockInfo>, ticket: Option<u64>) -> String {
    let advice = counterpart(subcommand).unwrap_or_default();
    let cause = match (state.and_then(manual_holds), ticket) {
        (None, _) => format!(
            "either no manual hold matches, or you do not have exactly one on this key. Select a hold with --ticket; \
             `ticketlock show` lists the ticket numbers. {advice}"
        ),
        (Some(holds), _) if holds.is_empty() => {
            format!("this key has no manual hold; check the key's spelling with `ticketlock ls`. {advice}")
        }
        (Some(holds), Some(ticket)) => format!(
            "no manual hold has ticket {ticket}. Select one of these: {}",
            holds.join(", ")
        ),
        (Some(holds), None) => format!(
            "you have no manual hold on this key, or several, or a colleague has extended it. Select one of these: {}",
            holds.join(", ")
        ),
    };
    format!("nothing was changed because {cause}")
}

/// Describes each manual hold, including queued ones. Returns `None` if the server truncated the list of holders or
/// waiters.
fn manual_holds(info: &LockInfo) -> Option<Vec<String>> {
    let listed = info.holders.len() + info.waiters.len();
    if (listed as u64) < info.holders_total + info.waiters_total {
        return None;
    }

    let mut holds = Vec::new();
    for holder in info.holders.iter().filter(|holder| holder.is_manual()) {
        holds.push(format!("--ticket {} for {}", holder.ticket, holder.owner));
    }
    for waiter in info.waiters.iter().filter(|waiter| waiter.is_manual()) {
        holds.push(format!("--ticket {} for {} (queued)", waiter.ticket, waiter.owner));
    }
    Some(holds)
}
