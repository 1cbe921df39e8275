//! The subcommand `ticketlock why`, which explains what a lock request waits for.

use std::io::Write as _;
use std::process::ExitCode;

use serde_json::json;
use ticketlock_client::WaitStep;

use crate::cli::args::WhyArgs;
use crate::cli::client::connect_without_owner;
use crate::cli::lock::progress::describe_holders;
use crate::cli::output::{
    Format, describe_freeze, detailed_info_json, print_json, print_message, printable, short_duration, shown_key,
};

/// Prints the holders of a key, and the keys for which they wait themselves.
pub async fn run(args: WhyArgs) -> anyhow::Result<ExitCode> {
    let client = connect_without_owner(&args.server).await?;
    let explanation = client.explain_wait(&args.key).await?;
    if let Some(name) = client.partition().await? {
        print_message(&format!(
            "these are the waits in the partition {name}; a holder may also wait for keys of other partitions"
        ));
    }
    if args.output == Format::Json {
        let mut steps = Vec::new();
        for step in &explanation.steps {
            let lock = detailed_info_json(&step.lock, &step.details);
            steps.push(json!({ "lock": lock, "owner": step.owner, "depth": step.depth }));
        }
        print_json(&json!({ "steps": steps, "cycle": explanation.cycle }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut stdout = std::io::stdout().lock();
    for step in &explanation.steps {
        writeln!(stdout, "{:indent$}{}", "", describe(step), indent = 2 * step.depth)?;
    }
    if !explanation.cycle.is_empty() {
        let keys: Vec<_> = explanation.cycle.iter().map(|key| shown_key(key)).collect();
        writeln!(
            stdout,
            "deadlock: the holders of {} wait for each other, so none of them can continue. Stop one of them",
            keys.join(", ")
        )?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the line for one key: who waits for it, its state, and its queue.
fn describe(step: &WaitStep) -> String {
    let lock = &step.lock;
    let mut text = String::new();
    if let Some(owner) = &step.owner {
        text += &format!("{} waits for ", printable(owner));
    }
    text += &format!("{}: ", shown_key(&lock.key));
    if let Some(freeze) = &step.details.freeze {
        text += &format!("{}; ", describe_freeze(freeze));
    }
    let state = match lock.holders.first() {
        None if lock.lock_delay_left.is_some() => "blocked for some time after its last holder".to_owned(),
        None if step.details.freeze.is_some() => "not held".to_owned(),
        None if step.details.has_pool && lock.waiters_total > 0 => {
            "its pool has no member for the first request".to_owned()
        }
        None => "free".to_owned(),
        Some(holder) if holder.connected => describe_holders(&lock.holders),
        Some(holder) => format!(
            "{}; it is not connected, and its lease ends in {}",
            describe_holders(&lock.holders),
            short_duration(holder.lease_left)
        ),
    };
    text += &state;
    let mut waiting: Vec<String> = lock.waiters.iter().map(|waiter| printable(&waiter.owner)).collect();
    let others = lock.waiters_total.saturating_sub(waiting.len() as u64);
    if others > 0 {
        waiting.push(format!("{others} more"));
    }
    let names = waiting.join(", ");
    if !names.is_empty() {
        text += &format!("; waiting: {names}");
    }
    text
}
