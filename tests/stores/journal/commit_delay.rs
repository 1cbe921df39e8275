//! The commit delay lets prompt releases share the next fsync, and costs other clients little or nothing.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use ticketlock::internals::store::journal::JournalStore;
use ticketlock_core::record::Change;
use ticketlock_core::types::{TicketEnd, TicketId};
use tokio::time::{Instant, sleep};

use super::{TestJournal, acquire, commit};
use crate::file::ticket;

const MILLISECOND: Duration = Duration::from_millis(1);
const FSYNC: Duration = Duration::from_millis(10);

struct Server {
    journal: TestJournal,
    store: JournalStore,
    epoch: u64,
    last_ticket: Cell<u64>,
}

impl Server {
    async fn start() -> Self {
        let journal = TestJournal::new(false);
        journal.state().sync_time = FSYNC;
        let store = journal.start_server(1).await;
        let (epoch, _) = acquire(&store).await;
        Self {
            journal,
            store,
            epoch,
            last_ticket: Cell::new(0),
        }
    }

    /// Returns the latency of a commit.
    async fn commit(&self, change: Change) -> Duration {
        let started = Instant::now();
        let result = commit(&self.store, self.epoch, vec![change]).await;
        result.expect("the commit succeeds");
        started.elapsed()
    }

    /// Locks a new key, and releases it `hold` later. Returns the time that both commits took.
    async fn cycle(&self, hold: Duration) -> Duration {
        // Even tickets are holders.
        self.last_ticket.update(|last| last + 2);
        let number = self.last_ticket.get();
        let locking = self.commit(Change::PutTicket(Box::new(ticket(number)))).await;

        sleep(hold).await;
        let release = Change::DeleteTicket {
            ticket: TicketId(number),
            end: TicketEnd::default(),
            cause: None,
        };
        locking + self.commit(release).await
    }

    /// Starts 5,000 cycles at random times, 3 ms apart on average, and returns their mean commit time in fsyncs.
    async fn run_arrivals(&self, hold: impl Fn(&mut fastrand::Rng) -> Duration) -> f64 {
        let mut random = fastrand::Rng::with_seed(1);
        let mut offset = Duration::ZERO;
        let cycles = (0..5_000).map(|_| {
            offset += MILLISECOND * random.u32(0..=6);
            let (offset, hold) = (offset, hold(&mut random));
            async move {
                sleep(offset).await;
                self.cycle(hold).await
            }
        });
        let times = join_all(cycles).await;
        times.iter().sum::<Duration>().div_duration_f64(FSYNC) / times.len() as f64
    }
}

/// Goal: clients in a closed loop that start out of step end up sharing each entry.
#[tokio::test(start_paused = true)]
async fn busy_clients_share_one_entry_per_round() {
    let server = Server::start().await;
    let before = server.journal.state().attempts.len();
    let client = async |number| {
        sleep(MILLISECOND * number).await;
        for _ in 0..100 {
            server.cycle(MILLISECOND).await;
            sleep(MILLISECOND).await;
        }
    };
    join_all((0..16).map(client)).await;

    let entries = server.journal.state().attempts.len() - before;
    assert!(entries <= 202, "{entries}");
}

/// Goal: clients in a closed loop stay in step if their lock requests arrive later than the releases.
#[tokio::test(start_paused = true)]
async fn a_closed_loop_is_not_split() {
    let server = Server::start().await;
    let before = server.journal.state().attempts.len();
    let client = async |number: u32| {
        for _ in 0..100 {
            server.cycle(Duration::ZERO).await;
            sleep(MILLISECOND * (number % 3)).await;
        }
    };
    join_all((0..32).map(client)).await;

    let entries = server.journal.state().attempts.len() - before;
    assert!(entries <= 202, "{entries}");
}

#[tokio::test(start_paused = true)]
async fn a_lone_client_is_not_delayed() {
    let server = Server::start().await;
    for _ in 0..10 {
        assert_eq!(server.cycle(MILLISECOND).await, 2 * FSYNC);
    }
}

/// Goal: a release that does not come delays the next request by the timeout, and no longer.
#[tokio::test(start_paused = true)]
async fn the_delay_ends_after_its_timeout() {
    let server = Server::start().await;
    let grant = |number| Change::PutTicket(Box::new(ticket(number)));
    assert_eq!(server.commit(grant(2)).await, FSYNC);
    assert_eq!(server.commit(grant(4)).await, FSYNC + 2 * MILLISECOND);
}

/// Goal: under random arrivals, a prompt release needs one fsync instead of two. A lock needs one and a half.
#[tokio::test(start_paused = true)]
async fn prompt_releases_join_the_next_entry() {
    let server = Server::start().await;
    let fsyncs = server.run_arrivals(|_| MILLISECOND).await;
    assert!(fsyncs < 2.7, "{fsyncs}");
}

/// Goal: with long critical sections, both commits take one and a half fsyncs, as without a delay. It resumes when it pays off again.
#[tokio::test(start_paused = true)]
async fn random_releases_suspend_the_delay_temporarily() {
    let server = Server::start().await;
    let fsyncs = server.run_arrivals(|random| MILLISECOND * random.u32(50..150)).await;
    assert!(fsyncs < 3.15, "{fsyncs}");

    let fsyncs = server.run_arrivals(|_| MILLISECOND).await;
    assert!(fsyncs < 2.75, "{fsyncs}");
}
