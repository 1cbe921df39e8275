//! A whole service with several replicas. This file starts and ends it, `app.rs` has its work, and `tests.rs` tests that.
//!
//! Start each replica with `PORT=8081 cargo run --example service`, and try `curl -X POST localhost:8081/mail`.
//! Besides axum and tokio, it needs hyper-util with the features `client-legacy`, `http1` and `tokio`.

mod app;

use std::time::Duration;

use ticketlock_client::{Client, Error, RefusedReason, RunError, SplitErrors as _};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::app::{App, LEADER_KEY};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let builder = Client::builder().use_environment().follow_partitions(true);
    let client = builder.connect_lazy()?;
    let app = App::new(client.clone());
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = async {
        tokio::select! {
            biased;
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };

    let port = std::env::var("PORT").unwrap_or("8080".to_owned());
    let listener = TcpListener::bind(format!("127.0.0.1:{port}")).await?;
    let own_url = format!("http://{}", listener.local_addr()?);
    let (keep_serving, serving_ended) = oneshot::channel::<()>();
    let server = axum::serve(listener, app.clone().routes()).with_graceful_shutdown(async {
        let _ = serving_ended.await;
    });
    let server = tokio::spawn(server.into_future());

    let candidate = client.lock(LEADER_KEY).metadata("url", own_url);
    let leader = candidate.lead(move |lock, stop| app::lead(app.clone(), lock.fencing_token(), stop));
    let result = leader.until(shutdown).await;

    // Another replica can lead now. Finish the open requests, and then the work whose callers have hung up.
    drop(keep_serving);
    server.await??;
    client.close(Duration::from_secs(30)).await?;
    match result {
        Err(RunError::NotBegun(Error::NotAcquired {
            reason: RefusedReason::Cancelled,
            ..
        })) => Ok(()), // The signal has ended the wait.
        result => Ok(result.split_errors()??),
    }
}
