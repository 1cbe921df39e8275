//! The subcommands `renew`, `unlock` and `force-unlock`, which identify a lock by its fencing token, and `revoke`.

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;
use ticketlock_client::{
    Client, Error, ForceUnlockResult, Holder, LockInfo, LostReason, Outcome, RenewResult, UnlockResult,
};

use super::action::{as_operator, confirm, print_result, read_state};
use crate::cli::args::mix_ups::counterpart;
use crate::cli::args::{ForceUnlockArgs, RenewArgs, RevokeArgs, UnlockArgs};
use crate::cli::client::{connect, connect_as_identity};
use crate::cli::exit;
use crate::cli::output::json::ms;
use crate::cli::output::{Format, or_operator, print_json, printable, short_duration, with_field};
use crate::cli::standby;

/// The server's response, converted for printing.
struct Verdict {
    /// The field `result` of the JSON output.
    result: &'static str,
    message: String,
    exit_code: u8,
}

impl Verdict {
    fn success(result: &'static str, message: &str) -> Self {
        Self::failure(result, message, 0)
    }

    fn failure(result: &'static str, message: &str, exit_code: u8) -> Self {
        Self {
            result,
            message: message.to_owned(),
            exit_code,
        }
    }

    fn unknown() -> Self {
        Self::failure(
            "UNKNOWN",
            "unrecognized response from the server, which is newer than this CLI; upgrade the CLI",
            1,
        )
    }

    /// If no lock matched and the key has a manual hold, appends the subcommand that handles manual holds.
    async fn with_counterpart(mut self, client: &Client, key: &str, subcommand: &str) -> Self {
        if self.exit_code == exit::LOST
            && let Ok(holders) = client.holders(key).await
            && holders.iter().any(Holder::is_manual)
            && let Some(advice) = counterpart(subcommand)
        {
            self.message += &format!(". {advice}");
        }
        self
    }
}

pub async fn renew(args: RenewArgs) -> anyhow::Result<ExitCode> {
    let client = connect_as_identity(&args.connection).await?;
    let mut ttl_ms = 0;
    let (result, revoke) = client.renew_and_check_revoke(&args.key, args.token, args.ttl).await?;
    let verdict = match result {
        RenewResult::Renewed { ttl } => {
            ttl_ms = u64::try_from(ttl.as_millis())?;
            let mut message = format!("renewed for {}", short_duration(ttl));
            if let Some(revoke) = &revoke {
                message += &format!(
                    ", but {} asked you to release the lock; it will be revoked in {}",
                    or_operator(&revoke.by),
                    short_duration(revoke.left)
                );
            }
            Verdict::success("RENEWED", &message)
        }
        RenewResult::NotHeld => {
            Verdict::failure("NOT_HELD", "the lock is not held with this fencing token", exit::LOST)
        }
        RenewResult::InvalidTtl => {
            let limits = client.server_info().await?.limits;
            let limit = |name| short_duration(Duration::from_millis(limits.get(name).copied().unwrap_or_default()));
            let message = format!(
                "--ttl must be between {} and {}",
                limit("ttl_min_ms"),
                limit("ttl_max_ms")
            );
            Verdict::failure("INVALID_TTL", &message, exit::USAGE)
        }
        _ => Verdict::unknown(),
    };

    let verdict = verdict.with_counterpart(&client, &args.key, "renew").await;
    let object = json!({ "key": args.key, "fencing_token": args.token, "result": verdict.result, "ttl_ms": ttl_ms });
    let object = with_field(object, "revoked_in_ms", revoke.map(|revoke| ms(revoke.left)));
    print_result(args.output, &args.key, &verdict.message, &object, verdict.exit_code)
}

pub async fn unlock(args: UnlockArgs) -> anyhow::Result<ExitCode> {
    let client = connect_as_identity(&args.connection).await?;
    let (outcome, released) = match args.failed {
        Some(note) => (Some(Outcome::failure(note)), "unlocked and reported a failure"),
        None if args.succeeded => (Some(Outcome::success()), "unlocked and reported a success"),
        None => (None, "unlocked without reporting an outcome"),
    };
    let (result, outcome_was_required) = match outcome {
        Some(outcome) => (client.unlock_token(&args.key, args.token, outcome).await?, false),
        None => {
            let report = client.unlock_without_outcome(&args.key, args.token).await?;
            (report.result, report.outcome_was_required)
        }
    };

    let verdict = match result {
        UnlockResult::Released { .. } if outcome_was_required => {
            let message = "the lock was released without a success, so the job can run again. To unlock a job \
                 (--once, --every or --sequence), pass --succeeded or --failed";
            Verdict::failure("RELEASED", message, exit::USAGE)
        }
        UnlockResult::Released { claims_left: 0 } => Verdict::success("RELEASED", released),
        UnlockResult::Released { claims_left } => {
            let message = format!("still held by the same owner (reentrant claims remaining: {claims_left})");
            Verdict::success("RELEASED", &message)
        }
        UnlockResult::AlreadyReleased {
            ended_by: Some(LostReason::Disconnected),
        } => {
            let message = "the lock was no longer held: its holder disconnected";
            Verdict::failure("ALREADY_RELEASED", message, exit::LOST)
        }
        UnlockResult::AlreadyReleased { ended_by: Some(reason) } => {
            let message = format!("the lock was no longer held: {reason}");
            Verdict::failure("ALREADY_RELEASED", &message, exit::LOST)
        }
        UnlockResult::AlreadyReleased { ended_by: None } => {
            Verdict::failure("ALREADY_RELEASED", "the lock was no longer held", exit::LOST)
        }
        UnlockResult::NotFound => Verdict::failure(
            "NOT_FOUND",
            "the server has no record of this fencing token",
            exit::LOST,
        ),
        UnlockResult::LockByOther => Verdict::failure(
            "LOCK_BY_OTHER",
            "this fencing token belongs to another owner",
            exit::LOST,
        ),
        UnlockResult::Cancelled => Verdict::success("CANCELLED", "cancelled the queued request"),
        _ => Verdict::unknown(),
    };

    let verdict = verdict.with_counterpart(&client, &args.key, "unlock").await;
    let object = json!({
        "key": args.key,
        "fencing_token": args.token,
        "result": verdict.result,
        "outcome_was_required": outcome_was_required,
    });
    print_result(args.output, &args.key, &verdict.message, &object, verdict.exit_code)
}

pub async fn force_unlock(args: ForceUnlockArgs) -> anyhow::Result<ExitCode> {
    if !args.yes && std::io::stdin().is_terminal() {
        // If no holder has this token, the server changes nothing, so no confirmation is needed.
        let owner = match read_state(&args.connection, &args.key).await {
            Some(info) => {
                let holder = info
                    .holders
                    .into_iter()
                    .find(|holder| holder.fencing_token == args.token);
                holder.map(|holder| holder.owner)
            }
            None => Some("its holder".to_owned()),
        };
        if let Some(owner) = owner
            && !confirm(&format!("Revoke lock {} from {owner}?", args.key))?
        {
            return Ok(ExitCode::FAILURE);
        }
    }

    let result = as_operator(&args.connection, async |client| {
        client
            .force_unlock(&args.key, args.token, &args.reason, client.owner())
            .await
    })
    .await?;

    let mut former_owner = None;
    let verdict = match result {
        ForceUnlockResult::Revoked { owner } => {
            let message = format!("revoked the lock held by {owner}");
            former_owner = Some(owner);
            Verdict::success("REVOKED", &message)
        }
        ForceUnlockResult::AlreadyReleased => {
            let message = "the lock is no longer held with this fencing token; nothing was changed";
            Verdict::failure("ALREADY_RELEASED", message, exit::NOT_ACQUIRED)
        }
        ForceUnlockResult::NotFound => {
            let message = "the server has no record of this fencing token; nothing was changed";
            Verdict::failure("NOT_FOUND", message, exit::NOT_ACQUIRED)
        }
        _ => Verdict::unknown(),
    };

    let object =
        json!({ "key": args.key, "fencing_token": args.token, "result": verdict.result, "owner": former_owner });
    print_result(args.output, &args.key, &verdict.message, &object, verdict.exit_code)
}

/// Asks all holders of a key to release it, or only the one with `--token`.
pub async fn revoke(args: RevokeArgs) -> anyhow::Result<ExitCode> {
    let client = connect(&args.connection).await?;
    standby::mention(&args.connection.server, &client).await;
    let by = client.owner().to_owned();
    let info = client.get(&args.key).await?;
    let tokens = match args.token {
        Some(token) => vec![token],
        None => tokens_of_all_holders(&info)?,
    };
    let is_truncated = args.token.is_none() && (info.holders.len() as u64) < info.holders_total;
    // Earlier requests only add detail to the message, so failing to read them must not prevent this one.
    let mut earlier = client.pending_revokes(&args.key).await.unwrap_or_default();
    earlier.retain(|revoke| revoke.left < args.within);

    let mut asked = Vec::new();
    let mut not_told_yet = Vec::new();
    let mut kept_deadlines = Vec::new();
    for token in tokens {
        let result = client.revoke(&args.key, token, &args.reason, &by, args.within).await?;
        let ForceUnlockResult::Requested { owner } = result else {
            continue;
        };
        let holder = info.holders.iter().find(|holder| holder.fencing_token == token);
        if holder.is_some_and(|holder| !holder.connected) {
            not_told_yet.push(owner.clone());
        }
        if let Some(revoke) = earlier.iter().find(|revoke| revoke.fencing_token == token) {
            kept_deadlines.push(format!("{owner} loses the lock in {}", short_duration(revoke.left)));
        }
        asked.push(owner);
    }

    let object = json!({ "key": args.key, "asked": asked, "not_told_yet": not_told_yet });
    if is_truncated {
        if args.output == Format::Json {
            print_json(&object)?;
        }
        anyhow::bail!(
            "{}: asked only {} of {} holders to release the lock, because the server's response cannot list them \
             all; run this command again after those have released it",
            printable(&args.key),
            asked.len(),
            info.holders_total
        );
    }

    let (message, code) = if asked.is_empty() {
        let state = match args.token {
            Some(_) => "not held with this fencing token",
            None => "not held",
        };
        (format!("the lock is {state}; nothing was changed"), exit::NOT_ACQUIRED)
    } else {
        let within = short_duration(args.within);
        let mut message = format!("asked {} to release the lock within {within}", asked.join(", "));
        if !kept_deadlines.is_empty() {
            message += &format!(". An earlier deadline stays in effect: {}", kept_deadlines.join(", "));
        }
        if !not_told_yet.is_empty() {
            message += &format!(
                ". Without an open stream, {} will only learn of this by renewing the lock or reconnecting; the \
                 deadline applies regardless",
                not_told_yet.join(", ")
            );
        }
        (message, 0)
    };
    print_result(args.output, &args.key, &message, &object, code)
}

/// Returns the fencing tokens of a key's holders. Fails if one was promoted, because a colleague's hotfix may just have
/// replaced the holder that the operator has seen.
fn tokens_of_all_holders(lock: &LockInfo) -> Result<Vec<u64>, Error> {
    for holder in &lock.holders {
        if let Some(promotion) = lock
            .promotions
            .iter()
            .find(|promotion| promotion.ticket == holder.ticket)
        {
            return Err(Error::Argument(printable(&format!(
                "nothing was changed because the holder {} was promoted by {} ({}). To revoke its lock, add \
                 --token {}",
                holder.owner,
                or_operator(&promotion.by),
                promotion.reason,
                holder.fencing_token
            ))));
        }
    }
    Ok(lock.holders.iter().map(|holder| holder.fencing_token).collect())
}
