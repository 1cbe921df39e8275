//! Generates lock/unlock cycles in a closed or an open loop, and times them.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::{JoinSet, spawn_blocking};

/// A client of one lock service. Clones share their connection.
pub trait Locker: Clone + Send + 'static {
    /// Acquires a free key, holds it for `hold`, and releases it.
    fn cycle(&mut self, key: &str, hold: Duration) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Decides when cycles start.
#[derive(Clone, Copy)]
pub enum Pace {
    /// A closed loop: this many workers each repeat the cycle on their own key, like `ticketlock bench pairs`.
    Workers(usize),
    /// An open loop: this many cycles per second start at random (Poisson) times, each on a new key. Latency counts
    /// from the intended start, so a stall counts against every cycle that it delays.
    Arrivals(u32),
}

/// The shape and duration of a measurement.
#[derive(Clone, Copy)]
pub struct Load {
    pub pace: Pace,
    /// The number of connections that the cycles share.
    pub connections: usize,
    /// The length of each critical section.
    pub hold: Duration,
    /// The measured interval. It follows a warm-up of a tenth of its length.
    pub duration: Duration,
}

impl Load {
    /// Returns a closed loop over four connections, like `ticketlock bench` and the echo benchmark.
    pub fn new(workers: usize, duration: Duration) -> Self {
        Self {
            pace: Pace::Workers(workers),
            connections: 4,
            hold: Duration::ZERO,
            duration,
        }
    }

    /// Measures `lockers`, which take turns.
    pub async fn run(self, mut lockers: Vec<impl Locker>) -> anyhow::Result<Cycles> {
        // The first cycle also waits for the connection, or for a client's process to start.
        for locker in &mut lockers {
            locker.cycle("bench/first", Duration::ZERO).await?;
        }

        let begin = Instant::now() + self.duration / 10;
        let mut latencies = match self.pace {
            Pace::Workers(workers) => self.run_workers(&lockers, workers, begin).await?,
            Pace::Arrivals(rate) => self.run_arrivals(lockers, rate, begin).await?,
        };
        latencies.sort_unstable();
        Ok(Cycles {
            latencies,
            duration: self.duration,
        })
    }

    /// Returns the latencies of the cycles that started and finished within the measured interval.
    fn run_workers<L: Locker>(
        self,
        lockers: &[L],
        workers: usize,
        begin: Instant,
    ) -> impl Future<Output = anyhow::Result<Vec<Duration>>> + use<L> {
        let end = begin + self.duration;
        let mut tasks = JoinSet::new();
        for (number, mut locker) in (0..workers).zip(lockers.iter().cycle().cloned()) {
            tasks.spawn(async move {
                let key = format!("bench/own/{number}");
                let mut latencies = Vec::new();
                let mut started = Instant::now();
                while started < end {
                    locker.cycle(&key, self.hold).await?;
                    let now = Instant::now();
                    if started >= begin && now <= end {
                        latencies.push(now - started);
                    }
                    started = now;
                }
                anyhow::Ok(latencies)
            });
        }
        async {
            let latencies: anyhow::Result<Vec<_>> = tasks.join_all().await.into_iter().collect();
            Ok(latencies?.concat())
        }
    }

    /// Returns the latencies of the cycles that were due within the measured interval, however late they finished.
    async fn run_arrivals(self, lockers: Vec<impl Locker>, rate: u32, begin: Instant) -> anyhow::Result<Vec<Duration>> {
        let runtime = Handle::current();
        // A thread starts the cycles, because tokio's timers have a resolution of one millisecond.
        let start_cycles = move || {
            let prefix = fastrand::u32(..);
            let (sender, results) = mpsc::channel();
            let mut due = Instant::now();
            for (number, mut locker) in lockers.iter().cycle().cloned().enumerate() {
                let gap_seconds = -(1.0 - fastrand::f64()).ln() / f64::from(rate);
                due += Duration::from_secs_f64(gap_seconds);
                if due >= begin + self.duration {
                    break;
                }

                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let sender = sender.clone();
                runtime.spawn(async move {
                    let result = locker.cycle(&format!("bench/{prefix:x}/{number}"), self.hold).await;
                    if due >= begin || result.is_err() {
                        let _ = sender.send(result.map(|()| due.elapsed()));
                    }
                });
            }

            drop(sender);
            // Order: the channel has no waiting receiver until now, so finishing a cycle wakes no thread.
            results.into_iter().collect()
        };
        spawn_blocking(start_cycles).await?
    }
}

/// Stands in for the critical section of a cycle.
pub async fn work(hold: Duration) {
    if !hold.is_zero() {
        tokio::time::sleep(hold).await;
    }
}

/// The result of a measurement.
pub struct Cycles {
    /// In ascending order.
    latencies: Vec<Duration>,
    duration: Duration,
}

impl Cycles {
    pub fn per_second(&self) -> f64 {
        self.latencies.len() as f64 / self.duration.as_secs_f64()
    }

    /// Returns throughput and latency in the format of `ticketlock bench -o json`.
    pub fn report(&self) -> anyhow::Result<Value> {
        let percentile = |percent: usize| {
            let latency = self.latencies.get(self.latencies.len() * percent / 100);
            latency.context("no cycle completed in the measured interval")
        };
        let phase = json!({
            "per_second": self.per_second(),
            "p50_ns": percentile(50)?.as_nanos(),
            "p99_ns": percentile(99)?.as_nanos(),
        });
        Ok(json!({ "phases": [phase] }))
    }
}
