//! Unit tests of the service, each with a real server of its own: `cargo test --workspace --test service_example`.

pub mod app;

use std::process::Stdio;

use axum::extract::{Path, State};
use axum::{BoxError, http::StatusCode};
use ticketlock_client::{Client, Stop};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::app::App;

/// Starts a server on free ports. It ends when the `Child` is dropped.
async fn start_server() -> Result<(Child, Client), BoxError> {
    // In your project, write `Command::new("ticketlock")`.
    let mut command = Command::from(test_support::programs::ticketlock_command());
    command.args("serve --store memory: --listen 127.0.0.1:0 --http 127.0.0.1:0 --log error".split(' '));
    let mut server = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;

    let mut lines = BufReader::new(server.stdout.take().ok_or("no output")?).lines();
    let ready = lines.next_line().await?.ok_or("the server has not started")?;
    let address = ready.split(' ').find_map(|word| word.strip_prefix("grpc="));
    let client = Client::connect(format!("http://{}", address.ok_or("no address")?)).await?;
    Ok((server, client))
}

#[tokio::test]
async fn opposite_transfers_do_not_deadlock() -> Result<(), BoxError> {
    let (_server, client) = start_server().await?;
    let app = App::new(client);
    let there = app::transfer(State(app.clone()), Path((1, 2)));
    let back = app::transfer(State(app), Path((2, 1)));
    assert_eq!(tokio::join!(there, back), (StatusCode::OK, StatusCode::OK));
    Ok(())
}

#[tokio::test]
async fn a_leader_refuses_mail_after_its_stop() -> Result<(), BoxError> {
    let (_server, client) = start_server().await?;
    let app = App::new(client);
    let (stop, request_stop) = Stop::manual();
    let work = tokio::spawn(app::lead(app.clone(), 7, stop));
    app.term.subscribe().wait_for(Option::is_some).await?;
    assert!(app::mail_as_leader(State(app.clone())).await.is_ok());

    request_stop();
    work.await??;
    assert!(app::mail_as_leader(State(app)).await.is_err());
    Ok(())
}
