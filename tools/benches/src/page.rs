//! Measures how long the views of the web page take, and how much ten open pages delay other clients.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::report::Results;
use crate::ticketlock::{get_number, run_bench};

const PAGES: u32 = 10;
/// The web page waits for this time between two requests.
const REFRESH: Duration = Duration::from_secs(2);
/// In the list of locks, it waits 100 times as long as the request has taken, up to this time.
const REFRESH_MAX: Duration = Duration::from_secs(10);
/// The name of each view, and its request.
const VIEWS: [(&str, &str); 10] = [
    ("overview", "overview"),
    ("folders", "browse?prefix=held/"),
    ("overview of all keys with a prefix", "overview?prefix=held/"),
    ("sorted by time", "browse?order=KEY_ORDER_HELD"),
    ("a key", "report?key=held/500000/7/7"),
    ("search", "browse?search=/7777/"),
    ("why a key waits", "why?key=held/500000/7/7"),
    ("a folder of 1 %", "browse?prefix=held/500000/"),
    ("jobs", "jobs"),
    ("pools", "pools"),
];

/// The server must have the locks of [`measure_keys`](crate::scaling::measure_keys).
pub async fn measure(program: &Path, endpoint: &str, seconds: &str, results: &mut Results) -> anyhow::Result<()> {
    let address = endpoint.strip_prefix("http://").context("a URL without encryption")?;
    let mut times = Vec::new();
    for workers in ["1", "64"] {
        for count in [0, PAGES] {
            let (mut pages, (sender, mut receiver)) = (JoinSet::new(), mpsc::unbounded_channel());
            for (page, (name, path)) in (0..count).zip(VIEWS.into_iter().cycle()) {
                let (address, sender) = (address.to_owned(), sender.clone());
                pages.spawn(async move {
                    sleep(REFRESH * page / PAGES).await;
                    loop {
                        let time = load(&address, path).await;
                        let slow = time.as_ref().ok().filter(|_| path.starts_with("browse"));
                        let pause = slow.map_or(REFRESH, |it| (*it * 100).clamp(REFRESH, REFRESH_MAX));
                        if sender.send((name, time)).is_err() {
                            break;
                        }
                        sleep(pause).await;
                    }
                });
            }
            let report = run_bench(program, endpoint, seconds, &["pairs", "--workers", workers]).await?;
            let p99 = get_number(&report, "/phases/0/p99_ns")? / 1e3;
            results.add(&format!("p99 us of {workers} with {count} pages"), p99);
            while let Ok((name, time)) = receiver.try_recv() {
                times.push((name, time?));
            }
        }
    }
    let slowest = |wanted: &str| {
        let of_view = times.iter().filter(|(name, _)| wanted.is_empty() || *name == wanted);
        of_view.map(|(_, time)| time.as_secs_f64() * 1e3).fold(0.0, f64::max)
    };
    for (name, _) in VIEWS {
        results.add(&format!("slowest view ms, {name}"), slowest(name));
    }
    results.add("slowest view ms", slowest(""));
    Ok(())
}

/// Returns the time until the whole response has arrived.
async fn load(address: &str, path: &str) -> anyhow::Result<Duration> {
    let (start, mut response) = (Instant::now(), String::new());
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /v1/{path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    let is_complete = response.contains("\"held/") || response.contains("\"total\":0");
    anyhow::ensure!(is_complete, "/v1/{path}: {response}");
    Ok(start.elapsed())
}
