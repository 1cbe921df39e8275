//! Different keys do not wait for each other, while one key is first in, first out: `cargo run --example fair_queues`.

#![expect(clippy::print_stdout, reason = "an example")]

use ticketlock::Embedded;
use ticketlock_client::{Client, Error, Outcome};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = Embedded::memory().await?;
    let ann = server.client().owner("ann").connect().await?;
    let web = ann.lock("deploy/web").await?;
    println!("ann holds deploy/web");

    let mut waiters = JoinSet::new();
    for name in ["bob", "cat", "dan"] {
        let client = server.client().owner(name).connect().await?;
        let (queued, mut is_queued) = mpsc::unbounded_channel();
        waiters.spawn(take_turn(client, queued));
        is_queued.recv().await.ok_or("the request has failed")?;
        println!("{name} waits for deploy/web");
    }

    let eve = server.client().owner("eve").connect().await?;
    let api = eve.lock("deploy/api").await?;
    println!("eve gets deploy/api without waiting");
    api.unlock(Outcome::success()).await?;

    println!("ann releases deploy/web");
    web.unlock(Outcome::success()).await?;
    for result in waiters.join_all().await {
        result?;
    }
    Ok(())
}

/// Waits for the busy key, and tells `queued` when the request is in the queue.
async fn take_turn(client: Client, queued: mpsc::UnboundedSender<()>) -> Result<(), Error> {
    let lock = client.lock("deploy/web").on_queued(move |_| {
        // Nobody reads the later changes of the position.
        let _ = queued.send(());
    });
    let work = client.with_lock(lock, async |guard| println!("{} gets deploy/web", guard.owner()));
    work.await
}
