//! The agent program of the Rust client: see `agent.rs`. With the argument `plain`, each lock has its own stream.

#![expect(clippy::print_stdout, reason = "it reports events")]

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ticketlock_client::{Client, Error, Guard, LockBuilder, Outcome, Unlocked};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};
use tokio::sync::oneshot;

enum State {
    Waiting {
        /// Cancels the request when it is dropped.
        _cancel: oneshot::Sender<()>,
    },
    Held(Guard),
}

type States = Arc<Mutex<HashMap<String, State>>>;

fn set(states: &States, name: &str, state: State) {
    let mut states = states.lock().unwrap_or_else(PoisonError::into_inner);
    states.insert(name.to_owned(), state);
}

fn take(states: &States, name: &str) -> Option<State> {
    states.lock().unwrap_or_else(PoisonError::into_inner).remove(name)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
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
            ["lock", name, key, ttl, wait] => {
                let reported = name.to_owned();
                let mut request = client.lock(key).ttl(Duration::from_millis(ttl.parse()?));
                request = request.on_queued(move |queued| println!("{reported} queued {}", queued.position));
                if let Ok(wait) = wait.parse() {
                    request = request.wait(Duration::from_millis(wait));
                }
                let (_cancel, cancelled) = oneshot::channel();
                set(&states, name, State::Waiting { _cancel });
                tokio::spawn(lock(request, name.to_owned(), Arc::clone(&states), cancelled));
            }
            ["cancel", name] => drop(take(&states, name)),
            ["held", name] => {
                let state = take(&states, name);
                let is_held = matches!(&state, Some(State::Held(guard)) if guard.is_held());
                println!("{name} held {is_held}");
                state.into_iter().for_each(|state| set(&states, name, state));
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
            _ => return Err(format!("unknown command: {command}").into()),
        }
    }
    Ok(())
}

async fn lock(request: LockBuilder, name: String, states: States, cancelled: oneshot::Receiver<()>) {
    let granted = tokio::select! {
        biased;
        _ = cancelled => return println!("{name} cancelled"),
        granted = request => granted,
    };
    match granted {
        Ok(guard) => {
            let (token, lost) = (guard.fencing_token(), guard.lost());
            set(&states, &name, State::Held(guard));
            println!("{name} granted {token}");
            println!("{name} lost {}", lost.await.as_str());
        }
        Err(error @ Error::NotAcquired { .. }) => println!("{name} refused {}", error.reason()),
        Err(error) => println!("{name} failed {error}"),
    }
}

async fn unlock(guard: Guard, name: String) {
    match guard.unlock(Outcome::success()).await {
        Ok(Unlocked::Unlocked) => println!("{name} unlocked"),
        Ok(Unlocked::AlreadyLost(reason)) => println!("{name} lost {}", reason.as_str()),
        Err(error) => println!("{name} failed {error}"),
    }
}
