//! The subcommand `ticketlock why`, which explains what a lock request waits for.

use std::io::Write as _;
use std::process::ExitCode;

use futures_util::future::join_all;
use serde_json::json;
use ticketlock_client::{Availability, Explanation, LockInfo, Mode, WaitStep};

use super::state::{
    describe_last_contact, describe_revoke, describe_unacknowledged, pending_revokes, recorded_runs, revokes_json,
};
use crate::cli::args::WhyArgs;
use crate::cli::client::connect_without_owner;
use crate::cli::output::jobs::{StalledJob, describe_record};
use crate::cli::output::json::detailed_info_json;
use crate::cli::output::{
    Format, counted, describe_freeze, describe_holders, describe_obstacle, names_and_more, print_json, print_message,
    printable, short_duration, shown_key, with_field,
};

/// Prints the holders of a key, and the keys for which they wait themselves.
pub async fn run(args: WhyArgs) -> anyhow::Result<ExitCode> {
    let client = connect_without_owner(&args.server).await?;
    let explanation = client.explain_wait(&args.key).await?;
    if let Some(name) = client.server_info().await?.partition {
        print_message(&format!(
            "showing only waits in partition {name}; a holder may also be waiting for keys in other partitions"
        ));
    }

    let reads = explanation
        .steps
        .iter()
        .map(|step| pending_revokes(&client, &step.lock));
    let revokes = join_all(reads).await;

    if args.output == Format::Json {
        let mut steps = Vec::new();
        for (step, revokes) in explanation.steps.iter().zip(&revokes) {
            let revokes = revokes.as_deref().map(revokes_json);
            let lock = with_field(detailed_info_json(&step.lock), "revokes", revokes);
            steps.push(json!({
                "lock": lock,
                "owner": step.owner,
                "depth": step.depth,
                "ticket": step.ticket,
                "is_guessed": step.is_guessed,
            }));
        }
        print_json(
            &json!({ "steps": steps, "cycle": explanation.cycle, "is_cycle_guessed": explanation.is_cycle_guessed }),
        )?;
        return Ok(ExitCode::SUCCESS);
    }

    let runs = recorded_runs(&client, &args.key).await;
    let mut stdout = std::io::stdout().lock();
    for step in &explanation.steps {
        writeln!(stdout, "{:indent$}{}", "", describe(step), indent = 2 * step.depth)?;
    }

    if !explanation.cycle.is_empty() {
        writeln!(stdout, "{}", describe_cycle(&explanation))?;
    }
    for job in StalledJob::find_all(&explanation) {
        writeln!(stdout, "{}", job.describe())?;
    }
    for (step, revokes) in explanation.steps.iter().zip(&revokes) {
        for revoke in revokes.iter().flatten() {
            let key = shown_key(&step.lock.key);
            writeln!(stdout, "{key}: {}", describe_revoke(&step.lock, revoke))?;
        }
    }
    if let Some(first) = explanation.steps.first() {
        for line in describe_record(&args.key, first.lock.jobs.as_deref(), &runs) {
            writeln!(stdout, "{line}")?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn describe_cycle(explanation: &Explanation) -> String {
    let keys: Vec<_> = explanation.cycle.iter().map(|key| shown_key(key)).collect();
    let keys = keys.join(", ");
    if explanation.is_cycle_guessed {
        return format!(
            "the holders of {keys} may be waiting for each other. This is a guess: clients with the same owner can be \
             independent, and other semaphore holders can release permits. If the holders do not change, check their \
             applications for a deadlock"
        );
    }
    format!(
        "deadlock: the holders of {keys} are waiting for each other, so none of them can continue. Stop one of them"
    )
}

/// Returns the line for one key: who waits for it, its state, and its queue.
fn describe(step: &WaitStep) -> String {
    let lock = &step.lock;
    let mut text = String::new();
    if let Some(owner) = &step.owner {
        text += &format!("{} is waiting for ", printable(owner));
    }
    text += &format!("{}: ", shown_key(&lock.key));

    if let Some(freeze) = &lock.freeze {
        text += &format!("{}; ", describe_freeze(freeze));
    }
    text += &describe_state(lock);

    if lock.waiters_total > 0 {
        let names = lock.waiters.iter().map(|waiter| printable(&waiter.owner)).collect();
        text += &format!("; waiting: {}", names_and_more(names, lock.waiters_total));
    }
    if lock.has_pool
        && let Some(next) = lock.waiters.first()
        && let Mode::Permits { permits, .. } = next.mode
    {
        let members = counted(permits.into(), "member");
        text += &format!(
            "; the first waiter needs {members}, and `ticketlock pool show` lists those in use or out of service"
        );
    }

    if step.is_guessed {
        text += " (a guess: only the owner name links this wait to the holder above)";
    }
    text
}

/// Names the holders of a key, and other obstacles except for a freeze.
fn describe_state(lock: &LockInfo) -> String {
    let obstacle = describe_obstacle(lock.availability);
    let delay = lock.lock_delay_left.map(short_duration);
    let Some(holder) = lock.holders.first() else {
        if let Some(left) = delay {
            return format!("blocked by the previous holder's lock delay or minimum hold time for another {left}");
        }
        let state = match obstacle {
            _ if lock.freeze.is_some() => "not held",
            Some(obstacle) => obstacle,
            None if lock.waiters_total == 0 => "free",
            None if lock.availability == Availability::Free => "free (its waiters are skipped until they reconnect)",
            None => "not held",
        };
        return state.to_owned();
    };

    let mut text = describe_holders(&lock.holders);
    if !holder.connected && holder.withdrawn_in.is_none() {
        text += &format!(
            "; the holder {}, and its lease expires in {}",
            describe_last_contact(holder),
            short_duration(holder.lease_left)
        );
    }
    if let Some(unacknowledged) = lock.holders.iter().find_map(describe_unacknowledged) {
        text += &format!("; {unacknowledged}");
    }
    let unacknowledged_total = lock.holders.iter().filter(|it| it.withdrawn_in.is_some()).count();
    if unacknowledged_total > 1 {
        text += &format!("; {unacknowledged_total} grants are unacknowledged in total");
    }
    if let Some(left) = delay {
        text += &format!("; an earlier holder's lock delay or minimum hold time lasts for another {left}");
    }
    if let (Availability::TooFewMembers | Availability::Paused, Some(obstacle)) = (lock.availability, obstacle) {
        text += &format!("; {obstacle}");
    }
    text
}
