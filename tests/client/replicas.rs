//! Goal: three replicas of the example `service` work with an ordinary invitation of a server from `init`, and forward
//! each request through restarts of that server.
//!
//! After `cargo build --workspace --examples`, this prints how long a planned change of the leader takes:
//! `cargo test --workspace --test client replicas -- --nocapture`

#![expect(clippy::print_stdout, reason = "a measurement")]

use std::process::Stdio;
use std::time::Instant;

use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_support::built::example_path;
use test_support::cli_server::ServerProcess;
use test_support::examples::complete_in_time;
use test_support::ports::free_port;
use test_support::programs::{isolated, serve_command, ticketlock_command};
use test_support::server::wait_for_lock;
use test_support::wait::wait_until_async;
use ticketlock_client::{Client, ClientTls};
use ticketlock_input::invitation::Invitation;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;

const LEADER_KEY: &str = "jobs/leader/mailer";

/// The files of `init`, and the access token of an invitation.
struct Site {
    folder: TempDir,
    address: String,
    token: String,
}

impl Site {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let address = format!("127.0.0.1:{}", free_port());
        let run = |args: &[&str]| {
            let output = ticketlock_command().args(args).arg("--dir").arg(folder.path()).output();
            let output = output.expect("the command runs");
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).expect("UTF-8")
        };
        run(&["init", &address]);
        let line = run(&["invite", "jobs", "--prefix", "jobs/"]);
        let token = Invitation::parse(&line).expect("an invitation").token;
        Self { folder, address, token }
    }

    async fn serve(&self) -> ServerProcess {
        let mut command = serve_command(&["--listen", &self.address, "--log", "error"]);
        command.arg("--config").arg(self.folder.path().join("ticketlock.toml"));
        let server = spawn_blocking(move || ServerProcess::spawn(&mut command));
        server.await.expect("the server starts")
    }

    fn client(&self) -> Client {
        let tls = ClientTls::new().ca_file(self.folder.path().join("ca.pem"));
        let builder = Client::builder().endpoint(format!("https://{}", self.address)).tls(tls);
        let builder = builder.token(&self.token).expect("a valid token");
        builder.connect_lazy().expect("valid settings")
    }

    fn start_replica(&self) -> Replica {
        let port = free_port();
        let process = Command::from(isolated(example_path("service")))
            .env("TICKETLOCK_ENDPOINT", format!("https://{}", self.address))
            .env("TICKETLOCK_CA", self.folder.path().join("ca.pem"))
            .env("TICKETLOCK_TOKEN", &self.token)
            .env("PORT", port.to_string())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("the example starts");
        Replica { port, process }
    }
}

struct Replica {
    port: u16,
    process: Child,
}

impl Replica {
    async fn post(&self, path: &str) -> anyhow::Result<String> {
        request(&format!("127.0.0.1:{}", self.port), &format!("POST {path}")).await
    }

    async fn first_mail(&self) -> String {
        wait_until_async("the replica knows the leader", async || self.post("/mail").await.ok()).await
    }

    /// Sends requests without a pause, so that the time of this call is a measurement.
    async fn until_other_leader(&self, former_answer: &str) {
        while !self.post("/mail").await.is_ok_and(|answer| answer != former_answer) {}
    }

    fn terminate(&self) {
        let pid = self.process.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        kill_process(pid.expect("it runs"), Signal::TERM).expect("sent");
    }
}

#[tokio::test]
async fn no_forwarded_request_fails_during_restarts() {
    let site = Site::new();
    let client = site.client();
    let leader = site.start_replica();
    let mut server = site.serve().await;
    let answer = leader.first_mail().await;
    let replicas = [leader, site.start_replica(), site.start_replica()];
    for (replica, path) in replicas.iter().zip(["/orders/7", "/transfers/1/2", "/quotes"]) {
        assert_eq!(replica.first_mail().await, answer);
        replica.post(path).await.expect(path);
    }

    let mail_through_each = async || {
        for replica in &replicas {
            assert_eq!(replica.post("/mail").await.expect("forwarded"), answer);
        }
    };
    let restarts = async {
        for signal in [Signal::TERM, Signal::KILL] {
            kill_process(Pid::from_child(&server.child), signal).expect("sent");
            wait_until_async("the server has ended", async || {
                server.child.try_wait().expect("a status")
            })
            .await;
            mail_through_each().await;
            server = site.serve().await;
            until_replicas_are_back(&client, &server).await;
        }
    };
    let load = async {
        loop {
            mail_through_each().await;
        }
    };
    tokio::select! {
        biased;
        () = restarts => {}
        () = load => {}
    }

    let [leader, followers @ ..] = &replicas;
    let started = Instant::now();
    leader.terminate();
    let changes = followers.iter().map(|replica| replica.until_other_leader(&answer));
    complete_in_time("the next leader", join_all(changes)).await;
    println!(
        "both followers reach the next leader {:.1?} after SIGTERM",
        started.elapsed()
    );

    for replica in followers {
        replica.terminate();
    }
    for mut replica in replicas {
        let status = complete_in_time("the exit", replica.process.wait()).await;
        assert!(status.expect("a status").success());
    }
}

/// Waits until all three replicas have resumed their requests and their watches.
async fn until_replicas_are_back(client: &Client, server: &ServerProcess) {
    let address = server
        .announcement
        .split(' ')
        .find_map(|word| word.strip_prefix("http="));
    let has_watches = async || {
        let metrics = request(address.expect("an address"), "GET /metrics").await;
        metrics
            .expect("metrics")
            .contains("ticketlock_live_streams{rpc=\"WatchLocks\"} 3")
    };
    wait_until_async("each replica has a watch", has_watches).await;

    wait_for_lock(client, LEADER_KEY, |lock| {
        let holders = lock.holders.iter().filter(|holder| holder.connected);
        let waiters = lock.waiters.iter().filter(|waiter| waiter.connected);
        holders.count() + waiters.count() == 3
    })
    .await;
}

/// Returns the body of a successful response.
async fn request(address: &str, method_and_path: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("{method_and_path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;

    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok(body.to_owned()),
        _ => anyhow::bail!("{response}"),
    }
}

#[tokio::test]
async fn a_key_outside_of_the_invitation_ends_the_follower() {
    let site = Site::new();
    let _server = site.serve().await;
    let mut follower = site.client().follow("payroll");
    let refused = complete_in_time("the refusal", follower.changed()).await;
    assert_eq!(refused.expect_err("no permission").reason(), "PERMISSION_DENIED");
}
