//! The work of the service: under one key, under two keys, under a semaphore, and in the leader.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example")]

use std::{io, time::Duration};

use axum::extract::{Path, Request, State};
use axum::{BoxError, Router, body::Body, http::StatusCode, response::Response, routing::post};
use hyper_util::client::legacy::{Client as HttpClient, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use ticketlock_client::{Client, Error, Follower, LockBuilder, RunError, Stop};
use tokio::sync::watch;

pub const LEADER_KEY: &str = "jobs/leader/mailer";
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct App {
    client: Client,
    follower: Follower,
    http: HttpClient<HttpConnector, Body>,
    /// The fencing token, while this replica leads.
    pub term: watch::Sender<Option<u64>>,
}

impl App {
    pub fn new(client: Client) -> Self {
        Self {
            follower: client.follow(LEADER_KEY),
            client,
            http: HttpClient::builder(TokioExecutor::new()).build_http(),
            term: watch::Sender::new(None),
        }
    }

    pub fn routes(self) -> Router {
        Router::new()
            .route("/orders/{id}", post(ship))
            .route("/transfers/{from}/{to}", post(transfer))
            .route("/quotes", post(quote))
            .route("/mail", post(mail))
            .route("/leader/mail", post(mail_as_leader))
            .with_state(self)
    }
}

pub async fn ship(State(app): State<App>, Path(id): Path<u64>) -> StatusCode {
    let request = with_limits(app.client.lock(format!("jobs/orders/{id}")));
    let run = request.run(async move |lock, _stop| {
        println!("ship order {id} with token {}", lock.fencing_token());
        Ok(())
    });
    status(run.await)
}

pub async fn transfer(State(app): State<App>, Path((from, to)): Path<(u64, u64)>) -> StatusCode {
    let keys = [from, to].map(|account| format!("jobs/accounts/{account}"));
    let run = app.client.run_many(keys, with_limits, async |locks, _stop| {
        for (key, lock) in locks {
            println!("update {key} with token {}", lock.fencing_token());
        }
        Ok(())
    });
    status(run.await)
}

/// All replicas together make at most three calls of a slow API at a time.
pub async fn quote(State(app): State<App>) -> StatusCode {
    let request = with_limits(app.client.lock("jobs/quotes")).permits(1, 3);
    let run = request.run(async |_lock, stop| {
        tokio::select! {
            biased;
            () = stop.requested() => Err(io::Error::other("the quote is incomplete")),
            () = tokio::time::sleep(Duration::from_millis(200)) => Ok(()), // Your call.
        }
    });
    status(run.await)
}

fn with_limits(request: LockBuilder) -> LockBuilder {
    request.timeout(TIMEOUT).ttl(2 * TIMEOUT).max_hold(6 * TIMEOUT)
}

fn status(result: Result<(), RunError<io::Error>>) -> StatusCode {
    match result.inspect_err(|error| eprintln!("{error}")) {
        Ok(()) => StatusCode::OK,
        Err(RunError::NotBegun(Error::NotAcquired { .. })) => StatusCode::TOO_MANY_REQUESTS,
        Err(RunError::NotBegun(_)) => StatusCode::SERVICE_UNAVAILABLE,
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR, // The work has begun, so a retry may repeat it.
    }
}

/// Runs while this replica is the leader.
pub async fn lead(app: App, token: u64, stop: Stop) -> io::Result<()> {
    app.term.send_replace(Some(token));
    stop.requested().await;
    app.term.send_replace(None);
    Ok(())
}

/// A follower may not have learned of a change yet, so a former leader has to refuse its requests.
pub async fn mail_as_leader(State(app): State<App>) -> Result<String, StatusCode> {
    let token = app.term.borrow().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(format!("sent with token {token}\n"))
}

async fn mail(State(app): State<App>, request: Request) -> Result<Response, (StatusCode, String)> {
    let forwarded = forward(&app, request).await;
    forwarded.map_err(|error| (StatusCode::BAD_GATEWAY, format!("{error}\n")))
}

/// Also uses an unconfirmed leader, because that keeps working while the lock server restarts.
async fn forward(app: &App, mut request: Request) -> Result<Response, BoxError> {
    let known = app.follower.latest()?;
    let leader = known.holders.first().ok_or("no leader is known")?;
    let url = leader.metadata.get("url").ok_or("the leader has no address")?;
    *request.uri_mut() = format!("{url}/leader/mail").parse()?;
    let response = tokio::time::timeout(TIMEOUT, app.http.request(request)).await??;
    Ok(response.map(Body::new))
}
