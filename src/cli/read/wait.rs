//! The subcommand `ticketlock wait`, which waits until a key is free.

use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;
use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Availability, Client, Error, WatchChange};
use tokio::time::{sleep, timeout};

use crate::cli::client::{RETRY_PAUSE, connect_within, is_moving};
use crate::cli::lock::progress::describe_current_obstacle;
use crate::cli::output::{Format, print_json, print_message, printable, short_duration};
use crate::cli::{args, exit};

/// How often to poll for changes that produce no event, such as a lifted freeze or a pool member put back in service.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The minimum time for checking the key, even if connecting has used up `--wait`. A shorter `--wait` lowers it.
const FIRST_LOOK: Duration = Duration::from_millis(500);

pub async fn wait_until_free(args: args::WaitArgs) -> anyhow::Result<ExitCode> {
    args.literal
        .check_key(&args.key, "To see which keys are in use, run `ticketlock ls PREFIX`")?;
    let started = BootClock.now();
    let client = connect_within(&args.server, args.wait).await?;
    let limit = args.wait.unwrap_or(Duration::MAX);
    let left = limit
        .saturating_sub(BootClock.now() - started)
        .max(limit.min(FIRST_LOOK));

    let wait = async {
        loop {
            match watch_until_free(&client, &args.key).await {
                Ok(true) => return Ok(()),
                // The server has stopped. Locks can survive that, so continue to wait.
                Ok(false) => {}
                Err(error) if error.is_unavailable() || is_moving(&error) => {}
                Err(error) => return Err(error),
            }
            sleep(RETRY_PAUSE).await;
        }
    };

    match timeout(left, wait).await {
        Ok(result) => {
            result?;
            if args.output == Format::Json {
                print_json(&json!({ "key": args.key, "free": true }))?;
            }
            Ok(ExitCode::SUCCESS)
        }
        Err(_) if args.output == Format::Json => {
            print_json(&json!({ "key": args.key, "free": false }))?;
            Ok(ExitCode::from(exit::NOT_ACQUIRED))
        }
        Err(_) => {
            let obstacle = describe_current_obstacle(&client, &args.key)
                .await
                .unwrap_or_else(|| "the key may be held, frozen, or blocked by waiters or a lock delay".to_owned());
            let waited = short_duration(args.wait.unwrap_or_default());
            print_message(&format!(
                "{}: still not free after {waited}: {obstacle}",
                printable(&args.key)
            ));
            Ok(ExitCode::from(exit::NOT_ACQUIRED))
        }
    }
}

/// Waits until the lock is free. Returns false if the server has ended the watch before that.
async fn watch_until_free(client: &Client, key: &str) -> Result<bool, Error> {
    let mut watch = client.watch(key).await?;
    while let Some(event) = watch.next().await {
        let may_be_free = match event?.change {
            // The watch reports all changes from here on, so read the current state.
            WatchChange::SnapshotEnd => true,
            WatchChange::Changed(event) => event.key == key,
            _ => false,
        };

        if may_be_free {
            loop {
                let info = client.get(key).await?;
                if !info.holders.is_empty() || info.waiters_total > 0 {
                    break;
                }
                // There is no event when a lock delay, a minimum hold, a freeze or a move ends, or when a pool changes,
                // so read the state again after a pause.
                let pause = match info.lock_delay_left {
                    Some(left) => left,
                    None if info.freeze.is_some() => CHECK_EVERY,
                    None if matches!(info.availability, Availability::Free | Availability::Unknown) => {
                        return Ok(true);
                    }
                    None => CHECK_EVERY,
                };
                sleep(pause).await;
            }
        }
    }
    Ok(false)
}
