//! Goal: programs can read the server's log. It names the store, and it has one line for each change of a lock, with the key,
//! owner, token, and the time that the client waited or held the lock.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{ChildStderr, Stdio};
use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::{serve_command, ticketlock_command};
use test_support::proxy::{Link, start_proxy};
use test_support::server::{connect, wait_for_lock};
use ticketlock_client::Outcome;

/// A server process that writes all log messages as JSON.
struct LoggingServer {
    process: ServerProcess,
    lines: std::io::Lines<BufReader<ChildStderr>>,
}

impl LoggingServer {
    fn start(store: &str) -> Self {
        Self::start_with(store, &["--log", "debug"])
    }

    fn start_with(store: &str, options: &[&str]) -> Self {
        let mut command = serve_command(&["--store", store]);
        let (process, lines) = ServerProcess::spawn_with_log(command.args(options).arg("--log-format=json"));
        Self { process, lines }
    }

    /// Waits for the next log line whose message starts with this text.
    fn wait_for(&mut self, prefix: &str) -> Value {
        let objects = self.lines.by_ref().map(|line| -> Value {
            let line = line.expect("text");
            assert!(
                !line.contains("h2::"),
                "the frames of HTTP/2 would hide everything else: {line}"
            );
            serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line}: {error}"))
        });
        let mut found = objects.filter(|line| line["message"].as_str().is_some_and(|text| text.starts_with(prefix)));
        found
            .next()
            .unwrap_or_else(|| panic!("the log has no message {prefix:?}"))
    }

    fn run(&self, args: &[&str]) {
        let status = ticketlock_command()
            .args(args)
            .env("TICKETLOCK_ENDPOINT", &self.process.endpoint)
            .status();
        assert!(status.expect("it runs").success(), "{args:?}");
    }
}

/// Goal: the server logs the name of its store.
#[test]
fn log_names_the_store() {
    let dir = tempfile::tempdir().expect("a directory");
    for (store, name) in [
        ("memory:".to_owned(), "memory"),
        (format!("file:{}", dir.path().display()), "file"),
    ] {
        let mut server = LoggingServer::start(&store);
        let serving = server.wait_for("serving");
        assert_eq!((&serving["store"], &serving["level"]), (&name.into(), &"INFO".into()));
        assert!(serving["durability"].is_string(), "{serving}");
        drop(server);
    }
}

/// Goal: a startup failure is logged as JSON with any log filter, and has the same exit status as with text logging.
#[test]
fn startup_failure_is_logged_as_json() {
    let occupied = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = occupied.local_addr().expect("bound").to_string();
    for (option, value, filter, cause) in [
        ("--listen", address.as_str(), "info", "Address already in use"),
        ("--http", address.as_str(), "off", "Address already in use"),
        ("--access", "missing.toml", "info", "missing.toml"),
    ] {
        let mut command = serve_command(&["--store=memory:", "--log", filter, option, value]);
        let text = command.output().expect("it runs");
        let json = command.arg("--log-format=json").output().expect("it runs");
        assert!(!json.status.success());
        assert_eq!(json.status, text.status);
        assert!(json.stdout.is_empty());

        let log = String::from_utf8(json.stderr).expect("text");
        let lines: Vec<Value> = log
            .lines()
            .map(|line| serde_json::from_str(line).expect(line))
            .collect();
        let failure = lines.last().expect("a log line");
        assert_eq!(failure["level"], "ERROR");
        assert!(failure["message"].as_str().expect("text").contains(cause), "{log}");
    }
}

/// Goal: the server keeps working if nothing reads its log. A pipe buffers 64 KiB, which is a few hundred lines.
#[test]
fn unread_log_does_not_block_the_server() {
    let mut server = LoggingServer::start("memory:");
    server.run(&["bench", "pairs", "--workers", "8", "--duration", "2s"]);
    server.run(&["lock", "k", "--no-wait", "--", "true"]);
    kill_process(Pid::from_child(&server.process.child), Signal::TERM).expect("it runs");
    assert!(server.process.child.wait().expect("it ends").success());
}

/// Goal: each grant and each release is logged in exactly one line.
#[test]
fn each_change_of_a_lock_is_one_log_line() {
    let mut server = LoggingServer::start("memory:");
    server.run(&["lock", "k", "--owner", "me", "--", "true"]);
    let granted = server.wait_for("lock acquired");
    let released = server.wait_for("lock released");
    for line in [&granted, &released] {
        assert_eq!(
            (&line["key"], &line["owner"], &line["mode"]),
            (&"k".into(), &"me".into(), &"exclusive".into())
        );
        assert!(line["token"].as_u64().is_some_and(|token| token > 0), "{line}");
        assert_eq!(line["token"], granted["token"]);
    }
    assert!(
        granted["waited_ms"].is_u64() && released["held_ms"].is_u64(),
        "{granted}\n{released}"
    );
    kill_process(Pid::from_child(&server.process.child), Signal::TERM).expect("it runs");
    let remaining = server.lines.by_ref().map(|line| line.expect("text"));
    assert_eq!(
        remaining
            .filter(|line| line.contains("lock acquired") || line.contains("lock released"))
            .count(),
        0
    );
}

/// Goal: at its default level, the log names a waiter that has blocked a key without acknowledging its grant.
#[tokio::test]
async fn a_withdrawn_grant_is_logged() {
    let mut server = LoggingServer::start_with("memory:", &[]);
    let address = server.process.endpoint.trim_start_matches("http://");
    let address = address.parse().expect("an address");
    let (proxy, link) = start_proxy(address).await;
    let holder = connect(address, "holder").await;
    let waiter = connect(proxy, "waiter").await;
    let guard = holder.lock("k").await.expect("free");
    // With such a long lease, a grant always needs an acknowledgement.
    tokio::spawn(waiter.lock("k").ttl(Duration::from_secs(120)).into_future());
    wait_for_lock(&holder, "k", |lock| !lock.waiters.is_empty()).await;

    link.send_replace(Link::NoResponses);
    guard.unlock(Outcome::success()).await.expect("held");
    link.send_replace(Link::Reset);
    wait_for_lock(&holder, "k", |lock| lock.holders.is_empty()).await;
    kill_process(Pid::from_child(&server.process.child), Signal::TERM).expect("it runs");

    let line = server.wait_for("grant withdrawn");
    assert_eq!(line["key"], "k");
    assert_eq!(line["owner"], "waiter");
    assert!(line["client"].is_string(), "{line}");
}

/// Goal: a refusal is logged once, with its client and its call, whichever interface it has used.
#[test]
fn refusals_are_logged_through_every_interface() {
    let dir = tempfile::tempdir().expect("a directory");
    let access = dir.path().join("access.toml");
    let hash = ticketlock::internals::access::hash("secret");
    std::fs::write(&access, format!("[[token]]\nidentity = \"team\"\nsha256 = {hash:?}\n")).expect("written");
    let mut server = LoggingServer::start_with("memory:", &["--access", access.to_str().expect("text")]);
    let address = server.process.endpoint.trim_start_matches("http://").to_owned();
    let hold = r#"{"key": "k", "duration": "60s", "reason": "r"}"#;
    for (start, token, body, reason) in [
        ("POST /v1/hold", "secret", hold, "PERMISSION_DENIED"),
        (
            "POST /lock",
            "secret",
            r#"{"key": "k", "owner": "a"}"#,
            "PERMISSION_DENIED",
        ),
        ("GET /v1/overview", "secret", "", "PERMISSION_DENIED"),
        ("POST /v1/unlock", "secret", "{", "MALFORMED_REQUEST"),
        ("POST /v1/hold", "wrong", hold, "UNAUTHENTICATED"),
    ] {
        let (mut stream, length) = (TcpStream::connect(&address).expect("connects"), body.len());
        let headers = format!(
            "Host: localhost\r\nConnection: close\r\nAuthorization: Bearer {token}\r\nContent-Length: {length}"
        );
        write!(stream, "{start} HTTP/1.1\r\n{headers}\r\n\r\n{body}").expect("sent");
        stream.read_to_end(&mut Vec::new()).expect("a response");
        let line = server.wait_for("request refused");
        assert_eq!(line["reason"], reason, "{line}");
        assert_eq!(line["call"].as_str(), start.split(' ').nth(1));
        assert_eq!(line["identity"].as_str(), (token == "secret").then_some("team"));
        assert_eq!(line["client"], stream.local_addr().expect("an address").to_string());
    }
    let user = format!("user {}", rustix::process::geteuid().as_raw());
    for (command, call, client) in [
        ("lock k --no-wait true", "Session", "127.0.0.1:"),
        ("watch \u{1}", "WatchLocks", &user),
        (
            "hold k --for=99d --reason=r",
            "/ticketlock.v1.OperatorService/Hold",
            &user,
        ),
    ] {
        let mut command = server.process.command(&command.split(' ').collect::<Vec<_>>());
        let output = command.env("TICKETLOCK_TOKEN", "secret").output().expect("it runs");
        assert!(!output.status.success());
        let line = server.wait_for("request refused");
        assert_eq!(line["call"], call, "{line}");
        assert!(
            line["client"].as_str().is_some_and(|it| it.starts_with(client)),
            "{line}"
        );
    }
}

/// Goal: without an audit log, the actions of operators are in the log even if its level hides all other information.
#[test]
fn actions_are_logged_at_every_level() {
    let mut server = LoggingServer::start_with("memory:", &["--log=error"]);
    server.run(&["hold", "k", "--for=1h", "--reason=freeze"]);
    server.run(&["drain"]);
    let record = server.wait_for("{");
    assert!(
        record["message"].as_str().is_some_and(|it| it.contains("freeze")),
        "{record}"
    );
}

/// Goal: a server that waits for its database says so, and ends at a signal or after its time. A wrong URL is not tried again.
#[test]
fn a_server_can_wait_for_its_database() {
    let database = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!(
        "postgres://a@{}/a?sslmode=disable",
        database.local_addr().expect("bound")
    );
    std::thread::spawn(move || database.incoming().for_each(drop));
    let serve = |url: &str, wait| serve_command(&["--http=off", "--store", url, "--wait-for-store", wait]);
    assert_eq!(exit_code(&serve(&url, "100ms").output().expect("it runs")), 1);
    let invalid = serve(&format!("{url}&prefix=UPPER"), "1h").output();
    assert_eq!(exit_code(&invalid.expect("it runs")), 78);
    let mut server = serve(&url, "1h").stderr(Stdio::piped()).spawn().expect("it starts");
    let mut log = BufReader::new(server.stderr.take().expect("piped")).lines();
    let is_waiting = log.any(|line| line.expect("text").contains("waiting for the database"));
    kill_process(Pid::from_child(&server), Signal::TERM).expect("it runs");
    assert!(server.wait().expect("it ends").success() && is_waiting);
}

#[test]
fn the_log_names_the_web_page() {
    let mut server = LoggingServer::start("memory:");
    let page = format!("{}/", server.process.endpoint);
    assert_eq!(server.wait_for("web UI available")["url"], page);

    let mut server = LoggingServer::start_with("memory:", &["--advertise=https://locks.test:8476"]);
    assert_eq!(server.wait_for("web UI available")["url"], "https://locks.test:8476/");
}

/// Goal: a slow hold and the waits behind it are logged when they end, without the command. Fast locks, jobs, manual
/// holds and permanent keys are not.
#[tokio::test]
async fn slow_holds_and_waits_are_logged() {
    const THRESHOLD: Duration = Duration::from_millis(300);
    let options = ["--log-slower-than=300ms", "--permanent-prefixes=leader/"];
    let mut server = LoggingServer::start_with("memory:", &options);
    let address = server.process.endpoint.trim_start_matches("http://");
    let address = address.parse().expect("an address");
    let (slow, victim) = (connect(address, "slow").await, connect(address, "victim").await);

    server.run(&["hold", "manual", "--for=1h", "--reason=test"]);
    let leader = slow.lock("leader/a").await.expect("free");
    let job = slow.lock("job").record_run().await.expect("free");
    let request = slow.lock("k").metadata("traceparent", "00-ab-cd-01");
    let guard = request.metadata("command", "psql secret").await.expect("free");
    let token = guard.fencing_token();
    let patient = tokio::spawn(victim.lock("k").into_future());
    wait_for_lock(&slow, "k", |lock| lock.waiters.len() == 1).await;

    let exempt = [victim.lock("leader/a"), victim.lock("job").record_run()];
    let waits = exempt.into_iter().chain([victim.lock("k")]);
    let results = join_all(waits.map(|request| request.wait(2 * THRESHOLD).into_future())).await;
    assert!(results.iter().all(Result::is_err));
    server.run(&["release", "manual", "--reason=test"]);
    drop((leader, job, victim.lock("fast").await.expect("free")));
    guard.unlock(Outcome::success()).await.expect("released");
    let _next = patient.await.expect("no panic").expect("granted");

    let timed_out = server.wait_for("slow ");
    let released = server.wait_for("slow ");
    let granted = server.wait_for("slow ");
    for (line, message, owner, duration) in [
        (&timed_out, "slow wait", "victim", "waited_ms"),
        (&released, "slow hold", "slow", "held_ms"),
        (&granted, "slow wait", "victim", "waited_ms"),
    ] {
        assert_eq!([&line["message"], &line["key"], &line["owner"]], [message, "k", owner]);
        assert!(line[duration].as_u64().is_some_and(|ms| ms >= 600), "{line}");
    }
    assert_eq!([&timed_out["result"], &granted["result"]], ["wait_timeout", "granted"]);
    assert_eq!([&timed_out["holder_token"], &released["token"]], [token; 2]);
    let metadata = released["metadata"].as_str().expect("text");
    assert!(metadata.contains("traceparent=00-ab-cd-01") && !metadata.contains("secret"));
}
