//! The subcommands `renew`, `unlock` and `force-unlock`, which identify a lock by its fencing token, and `cancel`, which
//! identifies a waiting client by its ticket.

use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;
use ticketlock_client::{ForceUnlockResult, LockInfo, Outcome, RenewResult, UnlockResult};

use super::action::{as_operator, print_result};
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::{CancelArgs, ForceUnlockArgs, RenewArgs, RevokeArgs, UnlockArgs};
use crate::cli::client::connect;
use crate::cli::exit;
use crate::cli::output::{printable, short_duration};

pub async fn renew(args: RenewArgs) -> anyhow::Result<ExitCode> {
    let client = connect(&args.connection).await?;
    let (result, message, code, ttl_ms) = match client.renew(&args.key, args.token, args.ttl).await? {
        RenewResult::Renewed { ttl } => {
            let message = format!("renewed for {}", short_duration(ttl));
            ("RENEWED", message, 0, u64::try_from(ttl.as_millis())?)
        }
        RenewResult::NotHeld => (
            "NOT_HELD",
            "the lock is not held with this token".to_owned(),
            exit::LOST,
            0,
        ),
        RenewResult::InvalidTtl => {
            let limits = client.server_info().await?.limits;
            let limit = |name| short_duration(Duration::from_millis(limits.get(name).copied().unwrap_or_default()));
            let message = format!("--ttl must be {} to {}", limit("ttl_min_ms"), limit("ttl_max_ms"));
            ("INVALID_TTL", message, exit::USAGE, 0)
        }
        _ => (
            "UNKNOWN",
            "unknown response: the server is newer than this program".to_owned(),
            1,
            0,
        ),
    };
    let object = json!({ "key": args.key, "fencing_token": args.token, "result": result, "ttl_ms": ttl_ms });
    print_result(args.output, &args.key, &message, &object, code)
}

pub async fn unlock(args: UnlockArgs) -> anyhow::Result<ExitCode> {
    let client = connect(&args.connection).await?;
    let outcome = args.failed.map_or_else(Outcome::success, Outcome::failure);
    let (result, message, code) = match client.unlock_token(&args.key, args.token, outcome).await? {
        UnlockResult::Released { claims_left: 0 } => ("RELEASED", "unlocked".to_owned(), 0),
        UnlockResult::Released { claims_left } => (
            "RELEASED",
            format!("still held by {claims_left} other requests of the same owner"),
            0,
        ),
        UnlockResult::AlreadyReleased { ended_by: Some(reason) } => (
            "ALREADY_RELEASED",
            format!("the lock was no longer held: {reason}"),
            exit::LOST,
        ),
        UnlockResult::AlreadyReleased { ended_by: None } => {
            ("ALREADY_RELEASED", "the lock was no longer held".to_owned(), exit::LOST)
        }
        UnlockResult::NotFound => (
            "NOT_FOUND",
            "no lock was ever granted with this token".to_owned(),
            exit::LOST,
        ),
        UnlockResult::LockByOther => (
            "LOCK_BY_OTHER",
            "this token belongs to another owner".to_owned(),
            exit::LOST,
        ),
        UnlockResult::Cancelled => ("CANCELLED", "removed from the queue".to_owned(), 0),
        _ => (
            "UNKNOWN",
            "unknown response: the server is newer than this program".to_owned(),
            1,
        ),
    };
    let object = json!({ "key": args.key, "fencing_token": args.token, "result": result });
    print_result(args.output, &args.key, &message, &object, code)
}

pub async fn force_unlock(args: ForceUnlockArgs) -> anyhow::Result<ExitCode> {
    if !args.yes && std::io::stdin().is_terminal() {
        // If no holder has this token, the server changes nothing, so no confirmation is needed.
        let owner = match read_state(&args.connection, &args.key).await {
            Some(info) => {
                let mut holders = info.holders.into_iter();
                holders.find(|it| it.fencing_token == args.token).map(|it| it.owner)
            }
            None => Some("its holder".to_owned()),
        };
        if let Some(owner) = owner
            && !confirm(&format!("Take the lock {} away from {owner}?", args.key))?
        {
            return Ok(ExitCode::FAILURE);
        }
    }
    let result = as_operator(&args.connection, async |it| {
        it.force_unlock(&args.key, args.token, &args.reason, it.owner()).await
    });
    let (result, message, owner, code) = match result.await? {
        ForceUnlockResult::Revoked { owner } => ("REVOKED", format!("taken away from {owner}"), Some(owner), 0),
        ForceUnlockResult::AlreadyReleased => (
            "ALREADY_RELEASED",
            "the lock is no longer held with this token; nothing was changed".to_owned(),
            None,
            exit::NOT_ACQUIRED,
        ),
        ForceUnlockResult::NotFound => (
            "NOT_FOUND",
            "no lock was ever granted with this token; nothing was changed".to_owned(),
            None,
            exit::NOT_ACQUIRED,
        ),
        _ => (
            "UNKNOWN",
            "unknown response: the server is newer than this program".to_owned(),
            None,
            1,
        ),
    };
    let object = json!({ "key": args.key, "fencing_token": args.token, "result": result, "owner": owner });
    print_result(args.output, &args.key, &message, &object, code)
}

/// Asks all holders of a key to release it.
pub async fn revoke(args: RevokeArgs) -> anyhow::Result<ExitCode> {
    let client = connect(&args.connection).await?;
    let (by, mut asked) = (client.owner().to_owned(), Vec::new());
    for holder in client.get(&args.key).await?.holders {
        let token = holder.fencing_token;
        let result = client.revoke(&args.key, token, &args.reason, &by, args.within).await?;
        if let ForceUnlockResult::Requested { owner } = result {
            asked.push(owner);
        }
    }
    let (message, code) = if asked.is_empty() {
        ("nobody holds the lock".to_owned(), exit::NOT_ACQUIRED)
    } else {
        let within = short_duration(args.within);
        (format!("asked {} to release it within {within}", asked.join(", ")), 0)
    };
    let object = json!({ "key": args.key, "asked": asked });
    print_result(args.output, &args.key, &message, &object, code)
}

pub async fn cancel(args: CancelArgs) -> anyhow::Result<ExitCode> {
    if !args.yes && std::io::stdin().is_terminal() {
        let waiters = read_state(&args.connection, &args.key).await.map(|info| info.waiters);
        let waiter = waiters.iter().flatten().find(|it| it.ticket == args.ticket);
        let owner = waiter.map_or("an unknown client", |it| &it.owner);
        let question = format!(
            "Remove ticket {} of {owner} from the queue of {}?",
            args.ticket, args.key
        );
        if !confirm(&question)? {
            return Ok(ExitCode::FAILURE);
        }
    }
    let owner = as_operator(&args.connection, async |it| {
        it.cancel_ticket(&args.key, args.ticket, &args.reason, it.owner()).await
    });
    let owner = owner.await?;
    let (message, code) = match &owner {
        Some(owner) => (format!("removed ticket {} of {owner}", args.ticket), 0),
        None => (
            format!("no client waits with ticket {}; nothing was changed", args.ticket),
            exit::NOT_ACQUIRED,
        ),
    };
    let object = json!({ "key": args.key, "ticket": args.ticket, "cancelled": owner.is_some(), "owner": owner });
    print_result(args.output, &args.key, &message, &object, code)
}

/// Returns the state of a lock for a question. Returns `None` without the permission to read it, which operators do not need.
async fn read_state(connection: &ConnectionArgs, key: &str) -> Option<LockInfo> {
    connect(connection).await.ok()?.get(key).await.ok()
}

/// Asks for confirmation on the terminal.
fn confirm(question: &str) -> anyhow::Result<bool> {
    let mut stderr = std::io::stderr().lock();
    write!(stderr, "{} [y/N] ", printable(question))?;
    stderr.flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
