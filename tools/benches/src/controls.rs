//! Measures a freeze over 100,000 keys and a pool of 10,000 members, and how much their changes delay other clients.

use std::path::Path;
use std::time::Duration;

use ticketlock_client::{Client, FreezeScope, Guard, PoolSize};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::report::Results;
use crate::scaling::{LOCKS_PER_CLIENT, connect};
use crate::ticketlock::{get_number, run_bench, start};

const FROZEN_KEYS: usize = 100_000;
const MEMBERS: usize = 10_000;
const HOUR: Duration = Duration::from_secs(3600);

type Waiters = JoinSet<Result<Guard, ticketlock_client::Error>>;

/// The server, and the benchmark that stands for its other clients.
struct Others<'a> {
    program: &'a Path,
    endpoint: &'a str,
}

pub async fn measure(program: &Path, results: &mut Results) -> anyhow::Result<()> {
    let (server, endpoint) = start(program, "memory:", &[]).await?;
    let (others, operator) = (
        Others {
            program,
            endpoint: &endpoint,
        },
        connect(&endpoint, 0).await?,
    );
    let scope = FreezeScope::Prefix("frozen/".to_owned());
    operator.freeze(&scope, HOUR, "the first", "bench").await?;
    let mut waiters = Waiters::new();
    for first in (0..FROZEN_KEYS).step_by(LOCKS_PER_CLIENT) {
        let keys = (first..first + LOCKS_PER_CLIENT).map(|number| format!("frozen/{number}"));
        enqueue(&connect(&endpoint, 1).await?, keys, false, &mut waiters).await;
    }
    others.during("no change", results, async { Ok(()) }).await?;
    let freeze = async { Ok(operator.freeze(&scope, HOUR, "the second", "bench").await?) };
    others.during("freeze of 100,000 keys", results, freeze).await?;
    let thaw = async {
        operator.thaw(&scope, "done", "bench").await?;
        all_granted(waiters).await
    };
    let _held = others.during("thaw, and 100,000 grants", results, thaw).await?;

    let set_pool = async |key, size| {
        let names = PoolSize::Members((0..size).map(|number| format!("device-{number}")).collect());
        anyhow::Ok(operator.set_pool(key, names, "", "bench").await?)
    };
    others
        .during("new pool of 10,000", results, set_pool("new", MEMBERS))
        .await?;
    set_pool("growing", 1).await?;
    let (_first, mut waiters) = (operator.lock("growing").member().await?, Waiters::new());
    let keys = (1..MEMBERS).map(|_| "growing".to_owned());
    enqueue(&connect(&endpoint, 2).await?, keys, true, &mut waiters).await;
    let grow = async {
        set_pool("growing", MEMBERS).await?;
        all_granted(waiters).await
    };
    let _held = others.during("pool grows, and 9,999 grants", results, grow).await?;
    server.stop().await
}

impl Others<'_> {
    /// Adds the time of a change, and the latency of eight workers in the two seconds around it.
    async fn during<T>(
        &self,
        name: &str,
        results: &mut Results,
        change: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let timed = async {
            sleep(Duration::from_millis(300)).await;
            let start = Instant::now();
            Ok((change.await?, start.elapsed()))
        };
        let load = run_bench(self.program, self.endpoint, "2s", &["pairs", "--workers", "8"]);
        let (report, (value, time)) = tokio::try_join!(load, timed)?;
        results.add(&format!("{name}: ms"), time.as_secs_f64() * 1e3);
        for (title, field) in [("p99", "p99_ns"), ("longest", "max_ns")] {
            let latency = get_number(&report, &format!("/phases/0/{field}"))?;
            results.add(&format!("{name}: {title} us of others"), latency / 1e3);
        }
        Ok(value)
    }
}

/// Requests each key, and returns when all requests wait.
async fn enqueue(client: &Client, keys: impl Iterator<Item = String>, is_pool: bool, waiters: &mut Waiters) {
    let (sender, mut queued) = mpsc::channel::<()>(1);
    for key in keys {
        let (client, sender) = (client.clone(), std::sync::Mutex::new(Some(sender.clone())));
        waiters.spawn(async move {
            let request = client
                .lock(key)
                .on_queued(move |_| drop(sender.lock().map(|mut it| it.take())));
            if is_pool { request.member().await } else { request.await }
        });
    }
    drop(sender);
    queued.recv().await;
}

async fn all_granted(waiters: Waiters) -> anyhow::Result<Vec<Guard>> {
    Ok(waiters.join_all().await.into_iter().collect::<Result<_, _>>()?)
}
