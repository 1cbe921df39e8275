//! Measures latency, throughput and hand-off time of each store, and prints a table: `cargo bench -p ticketlock-recipes`.
//!
//! All servers run on this machine and write every change to the disk. Each of the three rounds measures all stores, and the
//! table contains the medians.

#![expect(clippy::expect_used, clippy::print_stdout, reason = "a benchmark")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use test_support::store_fixture::{STORES, StoreFixture};
use ticketlock_recipes::locker::{LockOptions, Locker};

const ROUNDS: usize = 3;
/// The duration of each measurement.
const MEASUREMENT_TIME: Duration = Duration::from_secs(2);
/// The number of clients in the throughput measurement. Each of them has its own key.
const CLIENTS: usize = 32;

fn main() {
    let fixtures = STORES.map(|(name, kind)| StoreFixture::start(name, kind));
    let mut results: Vec<[Vec<f64>; 4]> = vec![Default::default(); fixtures.len()];
    for _ in 0..ROUNDS {
        for (fixture, results) in fixtures.iter().zip(&mut results) {
            let figures = fixture.runtime.block_on(measure(fixture));
            results
                .iter_mut()
                .zip(figures)
                .for_each(|(all, figure)| all.push(figure));
        }
    }
    println!("| store | lock, ms | unlock, ms | pairs per second, {CLIENTS} clients | hand-off, ms |");
    println!("|---|---|---|---|---|");
    for (fixture, results) in fixtures.iter().zip(results) {
        let [lock, unlock, pairs, hand_over] = results.map(median);
        println!(
            "| {} | {lock:.2} | {unlock:.2} | {pairs:.0} | {hand_over:.1} |",
            fixture.name
        );
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn elapsed_ms(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1_000.0
}

async fn measure(fixture: &StoreFixture) -> [f64; 4] {
    let (first, second) = (fixture.locker("first").await, fixture.locker("second").await);
    let (lock, unlock) = latency(first.as_ref()).await;
    [lock, unlock, throughput(&first).await, hand_over(&first, &second).await]
}

/// Measures one client and a free key. Returns the median times of lock and unlock in milliseconds.
async fn latency(locker: &dyn Locker) -> (f64, f64) {
    let (mut locks, mut unlocks) = (Vec::new(), Vec::new());
    let began = Instant::now();
    while began.elapsed() < MEASUREMENT_TIME {
        let locking = Instant::now();
        locker.lock("latency", LockOptions::default()).await.expect("free");
        locks.push(elapsed_ms(locking));
        let unlocking = Instant::now();
        locker.unlock("latency").await.expect("held");
        unlocks.push(elapsed_ms(unlocking));
    }
    (median(locks), median(unlocks))
}

/// Returns the number of lock and unlock pairs per second.
async fn throughput(locker: &Arc<dyn Locker>) -> f64 {
    let began = Instant::now();
    let clients = (0..CLIENTS).map(|number| {
        let locker = Arc::clone(locker);
        tokio::spawn(async move {
            let key = format!("throughput/{number}");
            let mut pairs = 0_u32;
            while began.elapsed() < MEASUREMENT_TIME {
                locker.lock(&key, LockOptions::default()).await.expect("free");
                locker.unlock(&key).await.expect("held");
                pairs += 1;
            }
            pairs
        })
    });
    let mut pairs = 0;
    for client in clients.collect::<Vec<_>>() {
        pairs += client.await.expect("no panic");
    }
    f64::from(pairs) / began.elapsed().as_secs_f64()
}

/// Returns the median time in milliseconds from the start of an unlock until a waiting client has the lock.
async fn hand_over(first: &Arc<dyn Locker>, second: &Arc<dyn Locker>) -> f64 {
    let mut times = Vec::new();
    let began = Instant::now();
    while began.elapsed() < MEASUREMENT_TIME {
        first.lock("hand-off", LockOptions::default()).await.expect("free");
        let waiter = Arc::clone(second);
        let waiting = tokio::spawn(async move {
            waiter.lock("hand-off", LockOptions::default()).await.expect("released");
            Instant::now()
        });
        // Give the other client enough time to start waiting. The pause varies, so that it is not synchronised with retries.
        let pause = 50 + u64::try_from(times.len()).unwrap_or_default() * 17 % 100;
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let released = Instant::now();
        first.unlock("hand-off").await.expect("held");
        let acquired = waiting.await.expect("no panic");
        times.push((acquired - released).as_secs_f64() * 1_000.0);
        second.unlock("hand-off").await.expect("held");
    }
    median(times)
}
