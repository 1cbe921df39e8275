//! The subcommand `pool`, which defines and shows the members of a key.

use std::io::Write as _;
use std::process::ExitCode;

use clap_complete::engine::ArgValueCompleter;
use serde_json::{Value, json};
use ticketlock_client::{Availability, Holder, Pool, PoolMember, PoolSize};

use super::action::{as_operator, print_result};
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::key_completion::complete_keys;
use crate::cli::args::literal::LiteralArg;
use crate::cli::client::connect;
use crate::cli::exit;
use crate::cli::output::json::{freeze_json, holder_json};
use crate::cli::output::{
    Format, counted, describe_freeze, describe_obstacle, header, print_json, print_message, print_scope, printable,
    quoted_name, short_duration, shown_key, table, with_field,
};

pub(super) const NO_POOL: &str = "no such pool; list pools with `ticketlock pool ls`";

#[derive(Debug, clap::Args)]
#[command(
    mut_args(|option| option.global(true)),
    after_help = "Example:\n  ticketlock pool set staging --members a,b,c\n  \
    ticketlock lock staging --permits 1 -- sh -c './deploy.sh \"$TICKETLOCK_MEMBER\"'\n\n\
    Exit status: 0 done, 75 there is no such pool or member, 69 server unavailable."
)]
pub struct PoolArgs {
    #[command(subcommand)]
    action: PoolAction,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

impl PoolArgs {
    pub fn is_list(&self) -> bool {
        matches!(self.action, PoolAction::Ls { .. })
    }
}

#[derive(Debug, clap::Subcommand)]
enum PoolAction {
    /// Create a pool or change its members, even while it is in use. Holders keep their locks.
    #[command(
        group = clap::ArgGroup::new("size").required(true),
        after_help = "If you replace a named member, the new one is available immediately, even while a job still \
        holds the old one, so running jobs can temporarily outnumber the members. If you lower --capacity, no job \
        starts until the running jobs fit the new size.\n\n\
        An out-of-service member stays out of service, even if you remove it and add it again."
    )]
    Set {
        #[command(flatten)]
        change: ChangeArgs,
        /// Names of all members, separated by commas or newlines.
        #[arg(long, value_name = "NAMES", group = "size")]
        members: Option<Vec<String>>,
        /// Number of members, up to 10000. They are named by number, starting at 0.
        #[arg(long, value_name = "NUMBER", group = "size")]
        capacity: Option<u32>,
    },
    /// List the pools.
    Ls {
        /// Filter by key prefix. Default: all pools.
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        literal: LiteralArg,
    },
    /// Show a pool's members and their holders.
    Show {
        /// Key of the pool.
        #[arg(add = ArgValueCompleter::new(complete_keys))]
        key: String,
    },
    /// Take a member out of service, for example because it is broken. Its current holder keeps it.
    #[command(mut_arg("reason", |option| option.required(true)))]
    TakeOut(MemberArgs),
    /// Put a member back in service.
    PutBack(MemberArgs),
    /// Delete an unused pool.
    Remove(ChangeArgs),
}

#[derive(Debug, clap::Args)]
struct ChangeArgs {
    /// Lock key of the pool.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    key: String,
    /// Reason to record in the audit log.
    #[arg(long)]
    reason: Option<String>,
}

#[derive(Debug, clap::Args)]
struct MemberArgs {
    #[command(flatten)]
    change: ChangeArgs,
    /// Name of the member.
    member: String,
}

impl ChangeArgs {
    fn reason(&self) -> &str {
        self.reason.as_deref().unwrap_or_default()
    }
}

pub async fn run(args: PoolArgs) -> anyhow::Result<ExitCode> {
    let PoolArgs {
        action,
        output,
        connection,
    } = args;
    match action {
        PoolAction::Set {
            change,
            members,
            capacity,
        } => {
            let size = match members {
                Some(lists) => {
                    let names = split_names(&lists);
                    warn_about_separators(&names);
                    PoolSize::Members(names)
                }
                None => PoolSize::Capacity(capacity.unwrap_or_default()),
            };
            let pool = as_operator(&connection, async |client| {
                client
                    .set_pool(&change.key, size.clone(), change.reason(), client.owner())
                    .await
            })
            .await?;
            print_result(output, &pool.key, &summary(&pool), &pool_json(&pool), 0)
        }
        PoolAction::Ls { prefix, literal } => {
            literal.check_listed_prefix(&prefix)?;
            list(&connection, &prefix, output).await
        }
        PoolAction::Show { key } => show(&connection, &key, output).await,
        PoolAction::TakeOut(args) => set_member(&connection, &args, MemberChange::TakeOut, output).await,
        PoolAction::PutBack(args) => set_member(&connection, &args, MemberChange::PutBack, output).await,
        PoolAction::Remove(change) => {
            let removed = as_operator(&connection, async |client| {
                client.remove_pool(&change.key, change.reason(), client.owner()).await
            })
            .await?;

            let (message, code) = if removed {
                ("removed the pool", 0)
            } else {
                (NO_POOL, exit::NOT_ACQUIRED)
            };
            let object = json!({ "key": change.key, "removed": removed });
            print_result(output, &change.key, message, &object, code)
        }
    }
}

/// Splits the values of `--members` at commas and line ends. They may come from a file, as in
/// `--members "$(cat devices.txt)"`, so empty lines, a byte order mark, and a comma at the end of a line are ignored.
/// The server removes the spaces around a name.
fn split_names(lists: &[String]) -> Vec<String> {
    let mut names = Vec::new();
    for line in lists.iter().flat_map(|list| list.split(['\n', '\r'])) {
        let line = line.trim_start_matches('\u{feff}').trim();
        let line = line.strip_suffix(',').unwrap_or(line);
        if !line.is_empty() {
            names.extend(line.split(',').map(str::to_owned));
        }
    }
    names
}

/// Warns if a lone member name looks like a list with the wrong separator. With several names, spaces are normal, as in
/// "Pixel 9".
fn warn_about_separators(names: &[String]) {
    if let [name] = names
        && name
            .trim()
            .contains(|letter: char| letter.is_whitespace() || letter == ';')
    {
        print_message(&format!(
            "warning: --members: {} is treated as a single member name; separate multiple names with commas, as \
             in a,b,c",
            quoted_name(name)
        ));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberChange {
    TakeOut,
    PutBack,
}

async fn set_member(
    connection: &ConnectionArgs,
    args: &MemberArgs,
    change: MemberChange,
    output: Format,
) -> anyhow::Result<ExitCode> {
    let key = &args.change.key;
    let name = &args.member;
    let reason = args.change.reason();
    let is_out = change == MemberChange::TakeOut;
    let member = as_operator(connection, async |client| {
        client.set_member(key, name, is_out, reason, client.owner()).await
    })
    .await?;

    let is_unknown = member.is_none() && is_unknown_pool(connection, key).await;
    let message = match &member {
        None if is_unknown => NO_POOL.to_owned(),
        None => format!(
            "nothing was changed because this key has no pool member named {}; see `ticketlock pool show`",
            quoted_name(name)
        ),
        Some(PoolMember {
            holder: Some(holder), ..
        }) if is_out => format!(
            "{name} is out of service; its current holder, {}, keeps it until the lock is released or lost",
            holder.owner
        ),
        Some(_) if is_out => format!("{name} is out of service"),
        Some(_) => format!("{name} is back in service"),
    };
    let object = json!({ "key": key, "member": member.as_ref().map(member_json) });
    let code = if member.is_some() { 0 } else { exit::NOT_ACQUIRED };
    print_result(output, key, &message, &object, code)
}

/// Returns true if the server says that the key has no pool. Returns false on failure, because an operator need not
/// have permission to read the pool.
async fn is_unknown_pool(connection: &ConnectionArgs, key: &str) -> bool {
    match connect(connection).await {
        Ok(client) => matches!(client.pool(key).await, Ok(None)),
        Err(_) => false,
    }
}

async fn list(connection: &ConnectionArgs, prefix: &str, output: Format) -> anyhow::Result<ExitCode> {
    let (pools, scope) = connect(connection).await?.pools(prefix).await?;
    print_scope(scope.as_ref());

    if output == Format::Json {
        for pool in &pools {
            print_json(&pool_json(pool))?;
        }
        return Ok(ExitCode::SUCCESS);
    }

    let mut rows = vec![header(&["KEY", "MEMBERS", "FREE", "OUT", "HOLDERS", "WAITING", "NOTE"])];
    for pool in &pools {
        rows.push(vec![
            shown_key(&pool.key),
            pool.capacity.to_string(),
            pool.available_total.to_string(),
            pool.out_total.to_string(),
            pool.holders_total.to_string(),
            pool.waiters_total.to_string(),
            obstacle(pool).unwrap_or_default(),
        ]);
    }
    write!(std::io::stdout().lock(), "{}", table(&rows))?;
    Ok(ExitCode::SUCCESS)
}

async fn show(connection: &ConnectionArgs, key: &str, output: Format) -> anyhow::Result<ExitCode> {
    let Some(pool) = connect(connection).await?.pool(key).await? else {
        let object = json!({ "key": key, "members": null });
        return print_result(output, key, NO_POOL, &object, exit::NOT_ACQUIRED);
    };

    if output == Format::Json {
        let members = Vec::from_iter(pool.members.iter().map(member_json));
        print_json(&with_field(pool_json(&pool), "members", Some(members)))?;
        return Ok(ExitCode::SUCCESS);
    }

    let mut rows = vec![header(&["MEMBER", "STATE", "HOLDER", "HELD", "NOTE"])];
    for member in &pool.members {
        let (owner, held) = match &member.holder {
            Some(holder) => (printable(&holder.owner), short_duration(holder.held)),
            None => ("-".to_owned(), "-".to_owned()),
        };
        let state = match state_of(member) {
            "free" if pool.available_total == 0 => "unused",
            state => state,
        };
        rows.push(vec![
            printable(&member.name),
            state.to_owned(),
            owner,
            held,
            printable(&member_note(member)),
        ]);
    }

    write!(
        std::io::stdout().lock(),
        "{}: {}\n{}",
        shown_key(key),
        summary(&pool),
        table(&rows)
    )?;
    Ok(ExitCode::SUCCESS)
}

pub fn summary(pool: &Pool) -> String {
    let mut text = format!(
        "{}, {} free, {} out, {} in use, {} waiting",
        counted(pool.capacity.into(), "member"),
        pool.available_total,
        pool.out_total,
        used_total(pool),
        pool.waiters_total
    );
    if let Some(obstacle) = obstacle(pool) {
        text += &format!("; {obstacle}");
    }
    text
}

/// Returns the number of members that have a holder. If not all members are listed, each holder counts as one.
fn used_total(pool: &Pool) -> u64 {
    if pool.members.len() < pool.capacity as usize {
        return pool.holders_total;
    }
    pool.members.iter().filter(|member| member.holder.is_some()).count() as u64
}

/// Says why a request would not be granted now, unless that is only because all members are in use.
fn obstacle(pool: &Pool) -> Option<String> {
    let mut causes = Vec::from_iter(pool.freeze.as_ref().map(describe_freeze));
    causes.extend(pool.whole_holder.as_ref().map(describe_whole_holder));
    if !causes.is_empty() {
        return Some(causes.join("; "));
    }

    let text = match pool.availability {
        Availability::Held if pool.free_total == 0 => return None,
        Availability::Held => "the current holders leave no capacity for another request",
        availability => describe_obstacle(availability)?,
    };
    Some(text.to_owned())
}

fn describe_whole_holder(holder: &Holder) -> String {
    let mut text = format!("{} holds the whole pool", holder.owner);
    if let Some(note) = manual_note(holder) {
        text += &format!(", {note}");
    }
    printable(&text)
}

fn member_note(member: &PoolMember) -> String {
    let mut notes = Vec::new();
    if let Some((by, reason)) = &member.out {
        notes.push(format!("taken out of service by {by}: {reason}"));
    } else if member.is_removed {
        notes.push("removed from the pool".to_owned());
    }
    notes.extend(member.holder.as_ref().and_then(manual_note));
    notes.join("; ")
}

/// Describes a manual hold's ticket, expiry and reason. Returns `None` for other holders.
fn manual_note(holder: &Holder) -> Option<String> {
    if !holder.is_manual() {
        return None;
    }
    let until = holder.metadata.get("until")?;
    let reason = holder.metadata.get("reason")?;
    Some(format!("ticket {}, until {until}: {reason}", holder.ticket))
}

fn state_of(member: &PoolMember) -> &'static str {
    match member {
        PoolMember { holder: Some(_), .. } => "held",
        PoolMember { out: Some(_), .. } => "out",
        PoolMember { is_blocked: true, .. } => "blocked",
        _ => "free",
    }
}

fn pool_json(pool: &Pool) -> Value {
    json!({
        "key": pool.key,
        "capacity": pool.capacity,
        "free_total": pool.free_total,
        "available_total": pool.available_total,
        "availability": pool.availability.as_str(),
        "out_total": pool.out_total,
        "holders_total": pool.holders_total,
        "waiters_total": pool.waiters_total,
        "whole_holder": pool.whole_holder.as_ref().map(holder_json),
        "freeze": pool.freeze.as_ref().map(freeze_json),
    })
}

fn member_json(member: &PoolMember) -> Value {
    json!({
        "name": member.name,
        "slot": member.slot,
        "state": state_of(member).to_uppercase(),
        "holder": member.holder.as_ref().map(holder_json),
        "out": member.out.as_ref().map(|(by, reason)| json!({ "by": by, "reason": reason })),
        "removed": member.is_removed,
    })
}
