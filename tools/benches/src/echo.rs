//! Measures a plain gRPC service, as a baseline for the cost of gRPC on this machine. Its messages are about as large as
//! those of Ticketlock.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_stream::{Once, StreamExt as _};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};

use crate::process::Server;
use crate::report::Results;

#[expect(
    unused_qualifications,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]
mod v1 {
    tonic::include_proto!("echo.v1");
}

use v1::echo_service_client::EchoServiceClient;
use v1::echo_service_server::{EchoService, EchoServiceServer};
use v1::{EchoRequest, EchoResponse};

/// The pause between two calls when the latency of an idle server is measured.
const IDLE_PAUSE: Duration = Duration::from_millis(30);

struct Echo;

fn response(request: &EchoRequest) -> EchoResponse {
    let id = request.id;
    EchoResponse {
        id,
        ticket: id | 1 << 50,
        token: id | 1 << 50,
        lowest: id | 1 << 50,
    }
}

#[tonic::async_trait]
impl EchoService for Echo {
    type OnceStream = Once<Result<EchoResponse, Status>>;
    type BothStream = std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<EchoResponse, Status>> + Send>>;

    async fn unary(&self, request: Request<EchoRequest>) -> Result<Response<EchoResponse>, Status> {
        Ok(Response::new(response(request.get_ref())))
    }

    async fn once(&self, request: Request<EchoRequest>) -> Result<Response<Self::OnceStream>, Status> {
        Ok(Response::new(tokio_stream::once(Ok(response(request.get_ref())))))
    }

    async fn both(&self, request: Request<Streaming<EchoRequest>>) -> Result<Response<Self::BothStream>, Status> {
        let responses = request
            .into_inner()
            .map(|message| message.map(|message| response(&message)));
        Ok(Response::new(Box::pin(responses)))
    }
}

/// Runs the service until the process is killed. Prints its address first.
pub async fn serve() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    writeln!(std::io::stdout(), "{}", listener.local_addr()?)?;
    let incoming = TcpListenerStream::new(listener).map(|stream| {
        let stream = stream?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(stream)
    });
    let server = tonic::transport::Server::builder().add_service(EchoServiceServer::new(Echo));
    Ok(server.serve_with_incoming(incoming).await?)
}

pub async fn measure(duration: Duration, results: &mut Results) -> anyhow::Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    let (server, address) = Server::start_and_read(command.arg("echo")).await?;
    let mut channels = Vec::new();
    for _ in 0..4 {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
        channels.push(endpoint.connect().await?);
    }
    let before = server.cpu_time()?;
    let (rate, count) = measure_calls(&channels, 64, duration, false).await?;
    let used = server.cpu_time()? - before;
    results.add("echo unary/s", rate);
    results.add("echo cpu us/unary", used.as_secs_f64() * 1e6 / count);
    results.add(
        "echo one-message streams/s",
        measure_calls(&channels, 64, duration, true).await?.0,
    );
    for in_flight in [1, 64, 1024] {
        let name = format!("echo bidi/s, {in_flight} in flight");
        results.add(
            &name,
            measure_bidirectional(channels.get(..1).unwrap_or_default(), in_flight, duration).await?,
        );
    }
    results.add(
        "echo bidi/s, 64 in flight, 4 connections",
        measure_bidirectional(&channels, 64, duration).await?,
    );
    results.add("echo idle RTT us", measure_idle_latency(&channels, duration).await?);
    server.stop().await
}

fn request(id: u64) -> EchoRequest {
    EchoRequest {
        id,
        key: format!("bench/own/{}", id % 64),
        owner: "uid0@host/bench-1".to_owned(),
        request_id: vec![7; 16],
    }
}

/// Measures calls by this number of concurrent callers. Returns the calls per second, and their total number.
///
/// With `streams`, each call returns a stream of one message.
async fn measure_calls(
    channels: &[Channel],
    callers: usize,
    duration: Duration,
    streams: bool,
) -> anyhow::Result<(f64, f64)> {
    let count = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for (caller, channel) in (0..callers).zip(channels.iter().cycle()) {
        let (mut client, count) = (EchoServiceClient::new(channel.clone()), Arc::clone(&count));
        tasks.spawn(async move {
            while started.elapsed() < duration {
                if streams {
                    let mut responses = client.once(request(caller as u64)).await?.into_inner();
                    while responses.message().await?.is_some() {}
                } else {
                    client.unary(request(caller as u64)).await?;
                }
                count.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<_, Status>(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    let calls = count.load(Ordering::Relaxed) as f64;
    Ok((calls / started.elapsed().as_secs_f64(), calls))
}

/// Returns the messages per second over one bidirectional stream per connection. `in_flight` is the total number of messages
/// that wait for their responses.
async fn measure_bidirectional(channels: &[Channel], in_flight: usize, duration: Duration) -> anyhow::Result<f64> {
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for channel in channels {
        let mut client = EchoServiceClient::new(channel.clone());
        let window = (in_flight / channels.len()).max(1);
        tasks.spawn(async move {
            let (sender, receiver) = mpsc::channel(window);
            for id in 0..window {
                sender.try_send(request(id as u64))?;
            }
            let mut responses = client.both(ReceiverStream::new(receiver)).await?.into_inner();
            let mut count = 0_u64;
            while let Some(answer) = responses.message().await? {
                count += 1;
                if started.elapsed() >= duration {
                    break;
                }
                sender.send(request(answer.id)).await?;
            }
            Ok::<_, anyhow::Error>(count)
        });
    }
    let mut count = 0;
    while let Some(done) = tasks.join_next().await {
        count += done??;
    }
    Ok(count as f64 / started.elapsed().as_secs_f64())
}

/// Returns the median latency in microseconds, with one call every 30 ms.
async fn measure_idle_latency(channels: &[Channel], duration: Duration) -> anyhow::Result<f64> {
    let channel = channels.first().cloned();
    let mut client = EchoServiceClient::new(channel.ok_or_else(|| anyhow::anyhow!("there is no connection"))?);
    let mut latencies = Vec::new();
    let started = Instant::now();
    while started.elapsed() < duration {
        tokio::time::sleep(IDLE_PAUSE).await;
        let sent = Instant::now();
        client.unary(request(1)).await?;
        latencies.push(sent.elapsed());
    }
    latencies.sort_unstable();
    let median = latencies.get(latencies.len() / 2).copied().unwrap_or_default();
    Ok(median.as_secs_f64() * 1e6)
}
