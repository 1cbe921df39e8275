//! `many ENDPOINT [REDIS_URL]` prints the median time of `run_many` for free keys, including their release. Redis gets
//! one pipeline of `SET NX PX`, and then one of scripts that delete a key if its token matches.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use redis::IntoConnectionInfo as _;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use ticketlock_client::Client;

const KEY_COUNTS: [usize; 4] = [1, 2, 10, 100];
const WARM_UP: Duration = Duration::from_secs(1);
const DURATION: Duration = Duration::from_secs(5);
const UNLOCK_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";

/// The times of the calls, by the name of the service and the number of keys.
type Times = BTreeMap<(&'static str, usize), Vec<Duration>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let client = Client::connect(arguments.next().context("usage: many ENDPOINT [REDIS_URL]")?).await?;
    let mut redis = match arguments.next() {
        Some(url) => Some(Redis::connect(&url).await?),
        None => None,
    };

    measure(&client, redis.as_mut(), WARM_UP).await?;
    for ((service, count), mut times) in measure(&client, redis.as_mut(), DURATION).await? {
        times.sort_unstable();
        let median_ms = times.get(times.len() / 2).context("no call")?.as_secs_f64() * 1e3;
        writeln!(std::io::stdout(), "{service}, {count} keys: {median_ms:.2} ms")?;
    }
    Ok(())
}

async fn measure(client: &Client, mut redis: Option<&mut Redis>, duration: Duration) -> anyhow::Result<Times> {
    let mut times = Times::new();
    let end = Instant::now() + duration;
    while Instant::now() < end {
        for count in KEY_COUNTS {
            let keys = Vec::from_iter((0..count).map(|number| format!("bench/{number}")));
            let began = Instant::now();
            let work = async |_, _| Ok::<_, Infallible>(());
            client.run_many(&keys, |lock| lock, work).await?;
            times.entry(("Ticketlock", count)).or_default().push(began.elapsed());

            if let Some(redis) = &mut redis {
                let began = Instant::now();
                redis.lock_and_unlock(&keys).await?;
                times.entry(("Redis", count)).or_default().push(began.elapsed());
            }
        }
    }
    Ok(times)
}

struct Redis {
    connection: MultiplexedConnection,
    script_hash: String,
    token: u64,
}

impl Redis {
    async fn connect(url: &str) -> anyhow::Result<Self> {
        let tcp = TcpSettings::default().set_nodelay(true);
        let client = redis::Client::open(url.into_connection_info()?.set_tcp_settings(tcp))?;
        let mut connection = client.get_multiplexed_async_connection().await?;
        let mut load = redis::cmd("SCRIPT");
        let script_hash = load.arg("LOAD").arg(UNLOCK_SCRIPT).query_async(&mut connection).await?;
        Ok(Self {
            connection,
            script_hash,
            token: 0,
        })
    }

    async fn lock_and_unlock(&mut self, keys: &[String]) -> anyhow::Result<()> {
        self.token += 1;
        let mut locks = redis::pipe();
        let mut unlocks = redis::pipe();
        for key in keys {
            locks.cmd("SET").arg((key, self.token, "NX", "PX", 30_000));
            unlocks.cmd("EVALSHA").arg((&self.script_hash, 1, key, self.token));
        }

        for pipeline in [locks, unlocks] {
            let successes: Vec<bool> = pipeline.query_async(&mut self.connection).await?;
            ensure!(!successes.contains(&false), "another program uses the keys in Redis");
        }
        Ok(())
    }
}
