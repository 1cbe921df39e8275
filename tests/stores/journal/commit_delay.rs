//! The commit delay merges the batches of busy clients, and costs other clients little or nothing.

use std::time::Duration;

use futures_util::future::join_all;
use ticketlock::internals::store::journal::JournalStore;
use tokio::time::{Instant, sleep};

use super::{TestJournal, acquire, commit};

const MILLISECOND: Duration = Duration::from_millis(1);
const FSYNC: Duration = Duration::from_millis(5);

struct Server {
    journal: TestJournal,
    store: JournalStore,
    epoch: u64,
}

impl Server {
    async fn start() -> Self {
        let journal = TestJournal::new(false);
        journal.state().sync_time = FSYNC;
        let store = journal.start_server(1).await;
        let (epoch, _) = acquire(&store).await;
        Self { journal, store, epoch }
    }

    /// Sends `count` commits at once, and returns their latency.
    async fn burst(&self, count: usize) -> Duration {
        let started = Instant::now();
        for result in join_all((0..count).map(|_| commit(&self.store, self.epoch, Vec::new()))).await {
            result.expect("the commit succeeds");
        }
        started.elapsed()
    }

    /// Runs two groups of clients that start out of step, and returns the number of entries that they needed.
    async fn run_busy_clients(&self, rounds: usize) -> usize {
        let before = self.journal.state().attempts.len();
        let group = async |offset| {
            sleep(offset).await;
            for _ in 0..rounds {
                self.burst(8).await;
                sleep(MILLISECOND).await;
            }
        };
        tokio::join!(group(Duration::ZERO), group(2 * MILLISECOND));
        self.journal.state().attempts.len() - before
    }
}

#[tokio::test(start_paused = true)]
async fn busy_clients_share_one_entry_per_round() {
    let server = Server::start().await;
    assert_eq!(server.run_busy_clients(100).await, 101);
}

#[tokio::test(start_paused = true)]
async fn a_small_batch_does_not_delay_the_next_request() {
    let server = Server::start().await;
    server.burst(7).await;
    assert_eq!(server.burst(1).await, FSYNC);
}

#[tokio::test(start_paused = true)]
async fn the_delay_ends_when_the_batch_is_complete_or_after_the_timeout() {
    let server = Server::start().await;
    server.burst(8).await;
    assert_eq!(server.burst(8).await, FSYNC);
    assert_eq!(server.burst(1).await, FSYNC + 2 * MILLISECOND);
}

#[tokio::test(start_paused = true)]
async fn timeouts_suspend_the_delay_temporarily() {
    let server = Server::start().await;
    let started = Instant::now();
    let mut wasted = Duration::ZERO;
    for _ in 0..1000 {
        server.burst(8).await;
        wasted += server.burst(1).await - FSYNC;
    }
    assert!(wasted < started.elapsed() / 30, "{wasted:?} of {:?}", started.elapsed());

    sleep(100 * MILLISECOND).await;
    assert_eq!(server.run_busy_clients(100).await, 101);
}
