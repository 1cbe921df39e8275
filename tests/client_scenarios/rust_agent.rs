//! The agent program of the Rust client: see `agent.rs`. With the argument `plain`, each lock has its own stream.

#![expect(clippy::print_stdout, reason = "it reports events")]

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ticketlock_client::{
    Client, Error, Guard, GuardEvent, LockBuilder, OnDisconnect, Outcome, RenewResult, UnlockResult, Unlocked,
};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};
use tokio::sync::oneshot;

enum State {
    Waiting {
        /// Cancels the request when it is dropped.
        _cancel: oneshot::Sender<()>,
    },
    Held(Guard),
}

type AgentResult<T> = Result<T, Box<dyn std::error::Error>>;
type States = Arc<Mutex<HashMap<String, State>>>;

fn set(states: &States, name: &str, state: State) {
    let mut states = states.lock().unwrap_or_else(PoisonError::into_inner);
    states.insert(name.to_owned(), state);
}

fn take(states: &States, name: &str) -> Option<State> {
    states.lock().unwrap_or_else(PoisonError::into_inner).remove(name)
}

fn is_known(states: &States, name: &str) -> bool {
    states.lock().unwrap_or_else(PoisonError::into_inner).contains_key(name)
}

#[tokio::main]
async fn main() -> AgentResult<()> {
    let endpoints = std::env::var("TICKETLOCK_ENDPOINT")?;
    let is_plain = std::env::args().any(|argument| argument == "plain");
    let client = Client::builder()
        .endpoints(endpoints.split(','))
        .plain_streams(is_plain)
        .connect()
        .await?;
    let states = States::default();
    let mut commands = BufReader::new(stdin()).lines();
    while let Some(command) = commands.next_line().await? {
        let words: Vec<&str> = command.split(' ').collect();
        match *words {
            ["lock", name, key, ttl, wait, ref options @ ..] => {
                let reported = name.to_owned();
                let mut request = client.lock(key).ttl(Duration::from_millis(ttl.parse()?));
                request = request.on_queued(move |queued| println!("{reported} queued {}", queued.position));
                if let Ok(wait) = wait.parse() {
                    request = request.wait(Duration::from_millis(wait));
                }
                request = options.iter().copied().try_fold(request, with_option)?;
                let (_cancel, cancelled) = oneshot::channel();
                set(&states, name, State::Waiting { _cancel });
                tokio::spawn(lock(request, name.to_owned(), Arc::clone(&states), cancelled));
            }
            ["cancel", name] => drop(take(&states, name)),
            ["held", name] => {
                let states = states.lock().unwrap_or_else(PoisonError::into_inner);
                let is_held = matches!(states.get(name), Some(State::Held(guard)) if guard.is_held());
                println!("{name} held {is_held}");
            }
            ["unlock", name] => {
                if let Some(State::Held(guard)) = take(&states, name) {
                    tokio::spawn(unlock(guard, name.to_owned()));
                }
            }
            ["close"] => {
                client.close(Duration::from_secs(5)).await?;
                println!("closed");
            }
            ["end"] => break,
            _ => answer(&client, &states, &words).await?,
        }
    }
    Ok(())
}

fn with_option(request: LockBuilder, option: &str) -> AgentResult<LockBuilder> {
    Ok(match *option.split(['=', '/']).collect::<Vec<_>>() {
        ["shared"] => request.shared(),
        ["newest"] => request.newest(),
        ["notify"] => request.report_contention(),
        ["manual"] => request.on_disconnect(OnDisconnect::Lease),
        ["label", text] => request.metadata("label", text),
        ["permits", permits, capacity] => request.permits(permits.parse()?, capacity.parse()?),
        ["min_hold", time] => request.min_hold(Duration::from_millis(time.parse()?)),
        ["max_hold", time] => request.max_hold(Duration::from_millis(time.parse()?)),
        ["lock_delay", time] => request.lock_delay(Duration::from_millis(time.parse()?)),
        _ => return Err(format!("unknown option: {option}").into()),
    })
}

/// Runs a command that has a single response.
async fn answer(client: &Client, states: &States, words: &[&str]) -> AgentResult<()> {
    let take_guard = |name| match take(states, name) {
        Some(State::Held(guard)) => Ok(guard),
        _ => Err("the lock is not held"),
    };
    match *words {
        ["slot", name] => {
            let guard = take_guard(name)?;
            println!("{name} slot {}", guard.slot().ok_or("no slot")?);
            set(states, name, State::Held(guard));
        }
        ["detach", name] => println!("{name} detached {}", take_guard(name)?.detach().await?),
        ["renew", name, key, token, ttl] => {
            let ttl = Some(Duration::from_millis(ttl.parse()?));
            match client.renew(key, token.parse()?, ttl).await? {
                RenewResult::Renewed { ttl } => println!("{name} valid {}", ttl.as_secs()),
                _ => println!("{name} valid 0"),
            }
        }
        ["unlock_token", name, key, token] => {
            let result = client.unlock_token(key, token.parse()?, Outcome::success()).await?;
            println!("{name} released {}", matches!(result, UnlockResult::Released { .. }));
        }
        ["get", name, key] => {
            let info = client.get(key).await?;
            let holders = labels(info.holders.iter().map(|it| &it.metadata));
            let waiters = labels(info.waiters.iter().map(|it| &it.metadata));
            println!("{name} state {holders}/{waiters}");
        }
        _ => return Err(format!("unknown command: {words:?}").into()),
    }
    Ok(())
}

fn labels<'a>(tickets: impl Iterator<Item = &'a BTreeMap<String, String>>) -> String {
    let labels: Vec<&str> = tickets.map(|it| it.get("label").map_or("?", String::as_str)).collect();
    labels.join(",")
}

async fn lock(request: LockBuilder, name: String, states: States, cancelled: oneshot::Receiver<()>) {
    let granted = tokio::select! {
        biased;
        _ = cancelled => return println!("{name} cancelled"),
        granted = request => granted,
    };
    match granted {
        Ok(guard) => {
            // The other clients also wait for the first renewal. A loss is reported below.
            let _ = guard.confirmed().await;
            let (token, mut events) = (guard.fencing_token(), guard.events());
            set(&states, &name, State::Held(guard));
            println!("{name} granted {token}");
            while let Some(event) = events.next().await {
                match event {
                    // After `unlock`, its result is the only report.
                    GuardEvent::Lost(reason) if is_known(&states, &name) => println!("{name} lost {}", reason.as_str()),
                    GuardEvent::Contended { waiters } => println!("{name} contended {waiters}"),
                    GuardEvent::ReleaseRequested(it) => {
                        println!("{name} asked {} {}", it.message, (it.within.as_secs() + 30) / 60)
                    }
                    _ => {}
                }
            }
        }
        Err(error @ Error::NotAcquired { .. }) => println!("{name} refused {}", error.reason()),
        Err(error) => {
            let delay = error.retry_after().unwrap_or_default().as_millis();
            let field = error.metadata("field").unwrap_or_default();
            println!("{name} failed {error} retry_after={delay} field={field}");
        }
    }
}

async fn unlock(guard: Guard, name: String) {
    match guard.unlock(Outcome::success()).await {
        Ok(Unlocked::Unlocked) => println!("{name} unlocked"),
        Ok(Unlocked::AlreadyLost(reason)) => println!("{name} lost {}", reason.as_str()),
        Err(error) => println!("{name} failed {error}"),
    }
}
