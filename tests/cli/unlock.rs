//! Goal: `ticketlock unlock` only records the success of finished work, and everybody can tell whose unlock it was.

#![expect(clippy::expect_used, reason = "tests")]

use std::time::Duration;

use futures_util::FutureExt as _;
use test_support::cli_server::ServerProcess;
use test_support::proxy::{Link, Proxy};
use test_support::wait::wait_until;
use ticketlock_client::{Client, Guard, LostReason, OnDisconnect, Outcome, UnlockResult, Unlocked};

use crate::jobs::{check, start};

/// Returns a client that reaches the server through a proxy.
async fn connect(server: &ServerProcess, plain_streams: bool) -> (Client, Proxy) {
    let address = server
        .endpoint
        .trim_start_matches("http://")
        .parse()
        .expect("an address");
    let proxy = Proxy::start(address).await;
    let builder = Client::builder().endpoint(format!("http://{}", proxy.address));
    let client = builder.plain_streams(plain_streams).connect().await.expect("connected");
    (client, proxy)
}

async fn take_job(client: &Client, key: &str) -> Guard {
    let job = client.lock(key).once("monday").on_disconnect(OnDisconnect::Lease);
    job.ttl(Duration::from_secs(600)).await.expect("granted")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_only_succeeds_if_the_caller_says_so() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}", dir.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let (client, proxy) = connect(&server, false).await;
    let unfinished = take_job(&client, "unfinished").await;
    let finished = take_job(&client, "finished").await;
    let detached = take_job(&client, "detached").await.detach().await.expect("detached");
    proxy.link.send_replace(Link::Reset);
    let server = server.kill_and_restart(&store);

    for (key, token, option, status, next_output) in [
        ("unfinished", unfinished.fencing_token(), "", 64, "ran\n"),
        ("finished", finished.fencing_token(), " --succeeded", 0, ""),
        ("detached", detached, "", 64, "ran\n"),
    ] {
        check(
            &server,
            &format!("unlock {key} --token {token} --succeeded --failed"),
            64,
        );
        check(&server, &format!("unlock {key} --token {token}{option}"), status);
        assert_eq!(
            check(&server, &format!("lock {key} --once monday echo ran"), 0),
            next_output,
            "{key}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_does_not_take_another_unlock_for_its_own() {
    let server = ServerProcess::start();
    for (key, plain_streams) in [("session", false), ("plain", true)] {
        let (client, proxy) = connect(&server, plain_streams).await;
        let guard = take_job(&client, key).await;
        let token = guard.fencing_token();
        let request_id = guard.request_id();
        proxy.link.send_replace(Link::NoResponses);
        check(&server, &format!("unlock {key} --token {token} --succeeded"), 0);

        let sent_before = proxy.request_bytes();
        let mut unlock = Box::pin(guard.unlock(Outcome::default()));
        assert!(unlock.as_mut().now_or_never().is_none());
        wait_until("the first attempt is sent", || {
            proxy.request_bytes() > sent_before + request_id.len()
        });
        proxy.cut();
        proxy.link.send_replace(Link::Open);
        let result = unlock.await.expect("answered");
        assert_eq!(result, Unlocked::AlreadyLost(LostReason::Unlocked), "{key}");

        let repeated = client.repeat_unlock(key, token, request_id, Outcome::success()).await;
        let ended_by = Some(LostReason::Unlocked);
        assert_eq!(repeated.expect("answered"), UnlockResult::AlreadyReleased { ended_by });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unlock_by_token_recognises_its_own_release() {
    let server = ServerProcess::start();
    let (client, proxy) = connect(&server, false).await;
    let token = take_job(&client, "job").await.detach().await.expect("detached");

    proxy.link.send_replace(Link::NoResponses);
    let unlock = tokio::spawn(async move { client.unlock_token("job", token, Outcome::success()).await });
    // This waits for the release.
    check(&server, "lock job true", 0);
    proxy.cut();
    proxy.link.send_replace(Link::Open);

    let result = unlock.await.expect("no panic").expect("answered");
    assert_eq!(result, UnlockResult::Released { claims_left: 0 });
    check(&server, &format!("unlock job --token {token}"), 76);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_unlock_says_that_the_holder_has_disconnected() {
    let server = ServerProcess::start();
    let (client, proxy) = connect(&server, false).await;
    let lock = client.lock("job").on_disconnect(OnDisconnect::Release);
    let guard = lock.await.expect("granted");
    proxy.link.send_replace(Link::Reset);
    // This waits for the end of the lock.
    check(&server, "lock job true", 0);

    let output = check(&server, &format!("unlock job --token {}", guard.fencing_token()), 76);
    assert!(output.contains("its holder disconnected"), "{output}");
}

#[test]
fn only_a_job_needs_an_outcome() {
    let server = ServerProcess::start();
    for (key, option, status, message, result) in [
        ("once", "--once=monday", 64, "pass --succeeded or --failed", "failed"),
        ("sequence", "--sequence=7", 64, "pass --succeeded or --failed", "failed"),
        ("plain", "--quiet", 0, "without reporting an outcome", "released"),
    ] {
        let token = check(&server, &format!("lock {key} {option} --detach --ttl 10m"), 0);
        let output = check(&server, &format!("unlock {key} --token {}", token.trim()), status);
        assert!(output.contains(message), "{output}");

        let history = check(&server, &format!("history {key}"), 0);
        assert!(history.contains(&format!("\n{result} ")), "{history}");
        assert_eq!(
            check(&server, &format!("lock {key} {option} --no-wait echo ran"), 0),
            "ran\n"
        );
    }
}

#[test]
fn a_monitored_job_stays_overdue_until_an_unlock_reports_a_success() {
    let server = start(&["--overdue-after=backup=1s"]);
    wait_until("the job is overdue", || {
        check(&server, "show backup", 0).contains("overdue")
    });
    let run = |option: &str| {
        let token = check(&server, "lock backup --detach --ttl 10m", 0);
        check(&server, &format!("unlock backup --token {}{option}", token.trim()), 0);
        check(&server, "show backup", 0)
    };

    let shown = run("");
    assert!(
        shown.contains("overdue") && !shown.contains("latest success"),
        "{shown}"
    );
    assert!(run(" --succeeded").contains("latest success"));
}
