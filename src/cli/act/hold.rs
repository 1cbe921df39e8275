//! The `hold`, `extend` and `release` subcommands, which manage manual holds.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap_complete::engine::ArgValueCompleter;
use serde_json::{Value, json};
use ticketlock::internals::config::values::parse_positive;
use ticketlock_client::{Client, Error, ForeignHold, LockInfo, ManualHold};

use super::action::{as_operator, print_result};
use super::pool::NO_POOL;
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::key_completion::complete_keys;
use crate::cli::args::literal::LiteralArg;
use crate::cli::args::mix_ups::counterpart;
use crate::cli::client::connect;
use crate::cli::exit;
use crate::cli::output::{Format, commands, print_message, printable, shown_key, time_text, with_field};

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
    If the key is in use, the hold is queued and the command returns immediately. Time in the queue counts toward \
    --for. A server restart does not change the expiry.")]
pub struct HoldArgs {
    /// Time from now until the hold expires, up to 30d.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_positive)]
    duration: Duration,
    /// Reserve this many pool members, and print their names. Default: hold the whole key.
    #[arg(long, value_parser = parse_permits)]
    permits: Option<u32>,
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
    /// Ticket number printed by `hold`. Default: your own reservation in a pool, or else the key's only manual hold.
    ///
    /// If you have no reservation, a reservation made under your identity, for example from another host, counts as
    /// yours. If several match, nothing changes. A key's only hold is selected even if another operator placed it;
    /// `history` then names you in `extended_by` or `released_by`.
    #[arg(long)]
    ticket: Option<u64>,
    #[command(flatten)]
    pub manual: ManualArgs,
}

pub async fn hold(args: HoldArgs) -> anyhow::Result<ExitCode> {
    match args.permits {
        Some(permits) => reserve(&args.manual, permits, args.duration).await,
        None => {
            let for_prefix =
                "To block all keys with a prefix, run: ticketlock freeze PREFIX --for DURATION --reason REASON";
            args.literal.check_key(&args.manual.key, for_prefix)?;
            hold_whole_key(&args.manual, args.duration).await
        }
    }
}

async fn hold_whole_key(manual: &ManualArgs, duration: Duration) -> anyhow::Result<ExitCode> {
    let ManualArgs {
        key,
        reason,
        output,
        connection,
    } = manual;
    let hold = as_operator(connection, async |client| {
        client.hold(key, duration, reason, client.owner()).await
    })
    .await?;

    if hold.has_pool {
        print_message(&format!(
            "warning: this hold covers the whole pool, so no new job can get a member. To reserve a single member, \
             use --permits 1 and release this hold: {}",
            commands::release(key, hold.ticket)
        ));
    }

    let state = if hold.is_held {
        "held"
    } else {
        "not free, so the request is queued; once it is granted, the key will be held"
    };
    print_result(*output, key, &describe_hold(state, &hold), &hold_json(key, &hold), 0)
}

async fn reserve(manual: &ManualArgs, permits: u32, duration: Duration) -> anyhow::Result<ExitCode> {
    let key = &manual.key;
    // Order: read the pool before reserving, so that a user who may not read it does not get a member whose name they
    // cannot see.
    let reader = connect(&manual.connection).await?;
    if reader.pool(key).await?.is_none() {
        return Err(Error::Argument(format!("{}: {NO_POOL}", shown_key(key))).into());
    }

    let mut hold = as_operator(&manual.connection, async |client| {
        client
            .reserve(key, permits, duration, &manual.reason, client.owner())
            .await
    })
    .await?;
    let ticket = hold.ticket;
    let members = members_of(&reader, key, ticket)
        .await
        .with_context(|| format!("created the reservation with ticket {ticket}, but failed to read its members"))?;
    // A queued request may have been granted since the response.
    hold.is_held = !members.is_empty();

    let state = if hold.is_held {
        format!("reserved {}", members.join(","))
    } else {
        "not free, so the request is queued; once it is granted, the members will be reserved".to_owned()
    };
    let object = with_field(hold_json(key, &hold), "member", members.first().cloned());
    let object = with_field(object, "members", Some(members));
    let code = print_result(manual.output, key, &describe_hold(&state, &hold), &object, 0)?;
    if manual.output == Format::Table {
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
    Ok(code)
}

async fn members_of(client: &Client, key: &str, ticket: u64) -> Result<Vec<String>, Error> {
    let mut members = client.pool(key).await?.map(|pool| pool.members).unwrap_or_default();
    members.retain(|member| member.holder.as_ref().is_some_and(|holder| holder.ticket == ticket));
    Ok(members.into_iter().map(|member| member.name).collect())
}

fn describe_hold(state: &str, hold: &ManualHold) -> String {
    format!("{state} until {}, ticket {}", time_text(hold.until), hold.ticket)
}

fn hold_json(key: &str, hold: &ManualHold) -> Value {
    json!({ "key": key, "ticket": hold.ticket, "held": hold.is_held, "until": time_text(hold.until) })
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
        print_message(&format!(
            "warning: you changed {}\n  To undo the change: {}",
            foreign.describe(),
            commands::undo_extend(key, foreign.hold, foreign.reason)
        ));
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
        let caveat = if foreign.hold.permits.is_some() {
            ", possibly with other members"
        } else {
            ""
        };
        print_message(&format!(
            "warning: you released {}\n  To restore it{caveat}: {}",
            foreign.describe(),
            commands::undo_release(key, foreign.hold, foreign.reason)
        ));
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
            "either no manual hold matches, or the key has multiple manual holds. Select a hold with --ticket; \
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
            "the key has multiple manual holds. Select one of these: {}",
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
