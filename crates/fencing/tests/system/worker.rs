//! A client that increases the counter: it acquires the lock, reads the counter, checks that it still holds the lock,
//! and writes the counter.

use std::io::{BufRead as _, Write as _};
use std::time::Duration;

use ticketlock_client::{Client, OnDisconnect, Outcome};
use ticketlock_fencing::{Error, Fence};

use crate::counter::Counter;

/// The key of the lock for the counter.
pub const KEY: &str = "counter";

/// A short lease, so that the test does not have to pause the client for long.
const TTL: Duration = Duration::from_millis(500);

/// Adds `amount` to the counter. The arguments are the URL of the server, the amount, and those of the counter.
///
/// The client prints `holds TOKEN` after it has read the counter and checked its lock. Then it waits for a line on
/// standard input, writes the counter, and prints `written`. A real pause can happen at any instruction; waiting for a
/// line allows the test to choose the one after the check. If the write is rejected, the client prints `stale SEEN
/// GIVEN` and starts again.
pub async fn work(mut arguments: impl Iterator<Item = String>) {
    let endpoint = arguments.next().expect("the server");
    let amount: i64 = arguments
        .next()
        .and_then(|amount| amount.parse().ok())
        .expect("an amount");
    let counter = Counter::from_arguments(arguments);
    let client = Client::connect(endpoint).await.expect("connected");
    loop {
        let lock = client.lock(KEY).ttl(TTL).on_disconnect(OnDisconnect::Lease);
        let guard = lock.await.expect("granted");
        let fence = Fence::try_from(&guard).expect("a valid fence");
        let count = counter.read(fence).await.expect("no newer holder");
        // Start again if the client cannot confirm that it holds the lock, for example on a slow machine: a write would
        // not test anything then.
        if guard.confirmed().await.is_err() || !guard.is_held() {
            continue;
        }
        print_line(&format!("holds {}", fence.token()));
        // This blocks the thread, so that no other task of the client runs between the line and the write.
        std::io::stdin().lock().read_line(&mut String::new()).expect("a line");
        match counter.write(fence, count + amount).await {
            Ok(()) => {
                print_line("written");
                // The result does not matter, because the client has already written.
                let _ = guard.unlock(Outcome::success()).await;
                return;
            }
            Err(Error::Stale { seen, given }) => print_line(&format!("stale {seen} {given}")),
            Err(error) => panic!("{error}"),
        }
    }
}

fn print_line(line: &str) {
    let mut stdout = std::io::stdout().lock();
    writeln!(stdout, "{line}")
        .and_then(|()| stdout.flush())
        .expect("written to standard output");
}
