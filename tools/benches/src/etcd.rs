//! Measures Ticketlock with the etcd store, and the lock service of the same etcd cluster, with one node and with three.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::cycles::{Cycles, Load, Locker, work};
use crate::process::{Server, free_port, server_command, wait_until_listening};
use crate::report::Results;
use crate::ticketlock::{operations_per_second, run_bench, start};

/// The number of connections of all workers.
const CONNECTIONS: usize = 8;
/// Longer than any measurement.
const LEASE_SECONDS: i64 = 600;

#[derive(Clone, PartialEq, prost::Message)]
struct LockRequest {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LockResponse {
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UnlockRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UnlockResponse {}

pub async fn measure(
    program: &Path,
    servers: Option<&Path>,
    duration: Duration,
    results: &mut Results,
) -> anyhow::Result<()> {
    for count in [1, 3] {
        let folder = tempfile::tempdir()?;
        let (nodes, endpoints) = start_nodes(servers, folder.path(), count).await?;
        let store = format!("etcd://{}", endpoints.join(","));
        for workers in [64, 512] {
            let load = Load {
                connections: CONNECTIONS,
                ..Load::new(workers, duration)
            };
            let rate = run_cycles(&endpoints, load).await?.per_second();
            results.add(&format!("etcd x{count} lock service pairs/s, {workers} workers"), rate);
            let (server, endpoint) = start(program, &store, &[]).await?;
            let (seconds, workers) = (format!("{}s", duration.as_secs()), workers.to_string());
            let report = run_bench(program, &endpoint, &seconds, &["pairs", "--workers", &workers]).await?;
            let rate = operations_per_second(&report, 0)?;
            results.add(&format!("etcd x{count} ticketlock pairs/s, {workers} workers"), rate);
            server.stop().await?;
        }
        for node in nodes {
            node.stop().await?;
        }
    }
    Ok(())
}

async fn start_nodes(
    servers: Option<&Path>,
    folder: &Path,
    count: usize,
) -> anyhow::Result<(Vec<Server>, Vec<String>)> {
    let ports = (0..count).map(|_| Ok((free_port()?, free_port()?)));
    let ports = ports.collect::<anyhow::Result<Vec<_>>>()?;
    let members = ports
        .iter()
        .map(|(_, peer)| format!("node{peer}=http://127.0.0.1:{peer}"));
    let members = members.collect::<Vec<_>>().join(",");
    let (mut nodes, mut endpoints) = (Vec::new(), Vec::new());
    for (port, peer) in &ports {
        let (client, peer_url, name) = (
            format!("http://127.0.0.1:{port}"),
            format!("http://127.0.0.1:{peer}"),
            format!("node{peer}"),
        );
        let mut command = server_command(servers, "etcd");
        command
            .arg("--data-dir")
            .arg(folder.join(&name))
            .args(["--name", &name]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args([
            "--listen-peer-urls",
            &peer_url,
            "--initial-advertise-peer-urls",
            &peer_url,
        ]);
        command.args(["--initial-cluster", &members]).stdout(Stdio::null());
        nodes.push(Server::start(&mut command)?);
        endpoints.push(format!("127.0.0.1:{port}"));
    }
    for (port, _) in &ports {
        wait_until_listening(*port).await?;
    }
    Ok((nodes, endpoints))
}

/// Measures etcd's lock service. The cycles on a connection share one lease, like the mutexes of a client's session.
pub async fn run_cycles(endpoints: &[String], load: Load) -> anyhow::Result<Cycles> {
    let leases = ticketlock_etcd::Client::new(ticketlock_etcd::Config {
        endpoints: endpoints.to_vec(),
        ..Default::default()
    })?;
    let mut lockers = Vec::new();
    for endpoint in endpoints.iter().cycle().take(load.connections) {
        let channel = Endpoint::from_shared(format!("http://{endpoint}"))?.connect_lazy();
        lockers.push(EtcdLocker {
            grpc: Grpc::new(channel),
            lease: leases.grant_lease(LEASE_SECONDS).await?.id,
        });
    }
    load.run(lockers).await
}

#[derive(Clone)]
struct EtcdLocker {
    grpc: Grpc<Channel>,
    lease: i64,
}

impl Locker for EtcdLocker {
    async fn cycle(&mut self, key: &str, hold: Duration) -> anyhow::Result<()> {
        let request = tonic::Request::new(LockRequest {
            name: key.into(),
            lease: self.lease,
        });
        let codec = ProstCodec::<LockRequest, LockResponse>::default();
        let path = PathAndQuery::from_static("/v3lockpb.Lock/Lock");
        self.grpc.ready().await?;
        let key = self.grpc.unary(request, path, codec).await?.into_inner().key;

        work(hold).await;
        let request = tonic::Request::new(UnlockRequest { key });
        let codec = ProstCodec::<UnlockRequest, UnlockResponse>::default();
        let path = PathAndQuery::from_static("/v3lockpb.Lock/Unlock");
        self.grpc.ready().await?;
        self.grpc.unary(request, path, codec).await?;
        Ok(())
    }
}
