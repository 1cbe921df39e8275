//! Goal: what one client writes stays text for the others: in printed commands, on terminals, and in the environment of jobs.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use test_support::built::binary;
use test_support::calls::{hold, unlock};
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::{isolated, ticketlock_command};
use test_support::server::{config, start_server};
use ticketlock_client::{Client, Outcome};
use ticketlock_proto::v1;

/// These would clear the screen, and reverse the rest of the line.
const CONTROLS: [char; 3] = ['\u{1b}', '\u{9b}', '\u{202e}'];

fn stdout(server: &ServerProcess, args: &[&str]) -> String {
    let output = server.run(args);
    assert_eq!(exit_code(&output), 0, "{args:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Goal: a shell that runs the command from `show` frees exactly that key, and runs nothing else.
#[test]
fn printed_commands_keep_the_key() {
    let (server, dir) = (ServerProcess::start(), tempfile::tempdir().expect("a directory"));
    std::os::unix::fs::symlink(binary(), dir.path().join("ticketlock")).expect("linked");
    for key in [
        "a b",
        "$(>ran) `>ran`",
        "it's;>ran;'",
        "back\\';>ran;#\\",
        "--help",
        "-y *",
        "~",
        "right\u{202e}left\u{200b}ключ",
    ] {
        stdout(&server, &["lock", "--min-hold=1h", "--", key, "true"]);
        let shown = stdout(&server, &["show", "--", key]);
        let command = shown.split_once("To unblock the key now: ").expect("a command").1;
        assert!(!shown.contains(CONTROLS), "{shown:?}");
        let mut shell = isolated("/bin/sh");
        shell.args(["-c", command]).current_dir(dir.path()).stdin(Stdio::null());
        let shell = shell
            .env("PATH", dir.path())
            .env("TICKETLOCK_ENDPOINT", &server.endpoint);
        let done = shell.output().expect("it runs");
        assert!(done.status.success(), "{command}: {done:?}");
        stdout(&server, &["lock", "--no-wait", "--", key, "true"]);
    }
    assert!(!dir.path().join("ran").exists());
}

/// Goal: the job starts whatever the previous holder has written into its note.
#[tokio::test(flavor = "multi_thread")]
async fn no_note_keeps_a_job_from_starting() {
    let server = start_server(config(|config| {
        (config.limits.note_bytes_max, config.limits.request_bytes_max) = (200_000, 300_000);
    }))
    .await;
    let mut locks = server.locks().await;
    for (note, expected) in [
        ("a\0b\u{1b}c".to_owned(), "a\u{fffd}b\u{fffd}c".to_owned()),
        ("two\n\tlines".to_owned(), "two\n\tlines".to_owned()),
        ("x".repeat(200_000), "x".repeat(4_096)),
    ] {
        let (_stream, token) = hold(&mut locks, "k", "earlier").await;
        let mut job = tokio::process::Command::from(ticketlock_command());
        job.args(["lock", "k", "--quiet", "--endpoint", &server.endpoint, "--"]);
        job.args(["sh", "-c", r#"printf %s "$TICKETLOCK_PREVIOUS_NOTE""#]);
        let job = job
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("it starts");
        server.until_waiters("k", 1).await;
        let status = v1::OutcomeStatus::Failure.into();
        let release = v1::UnlockRequest {
            outcome: Some(v1::Outcome { status, note }),
            ..unlock("k", "earlier", token)
        };
        locks.unlock(release).await.expect("answered");
        let done = job.wait_with_output().await.expect("it ends");
        assert_eq!((exit_code(&done), done.stdout), (0, expected.into_bytes()));
    }
}

/// Goal: no command passes a control character of a key, owner, note, reason or metadata on to the terminal, nor lets them begin a line.
#[tokio::test(flavor = "multi_thread")]
async fn terminals_only_get_text() {
    let server = ServerProcess::start();
    let (key, name, text) = ("k\u{202e}", "eve\u{202e}", "\u{1b}[2J\u{9b}2J\u{202e}\nforged");
    let builder = Client::builder().endpoint(&server.endpoint).owner(name);
    let client = builder.connect().await.expect("connected");
    let lock = || client.lock(key).metadata("command", text).metadata(text, "x");
    let earlier = lock().await.expect("free");
    earlier.unlock(Outcome::failure(text)).await.expect("answered");
    let guard = lock().metadata("a owner", "ann").await.expect("free");
    let asked = client.revoke(key, guard.fencing_token(), name, name, Duration::from_secs(600));
    asked.await.expect("answered");
    let mut outputs = Vec::new();
    for command in [
        "ls",
        "show",
        "why",
        "history",
        "lock --no-wait --detach",
        "wait --wait=1ms",
    ] {
        for format in ["table", "json"] {
            let args: Vec<&str> = command.split(' ').chain([key, "-o", format]).collect();
            outputs.push(server.run(&args));
        }
    }
    // The reason why it was removed from the queue reaches the waiter.
    let mut waiter = server.command(&["lock", key, "--quiet", "true"]);
    let waiter = waiter.stderr(Stdio::piped()).spawn().expect("it starts");
    let queue = test_support::server::wait_for_lock(&client, key, |it| !it.waiters.is_empty()).await;
    let removed = client.cancel_ticket(key, queue.waiters[0].ticket, name, name).await;
    removed.expect("answered");
    outputs.push(waiter.wait_with_output().expect("it ends"));
    for output in outputs {
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        assert!(!text.is_empty() && !text.contains(CONTROLS), "{text:?}");
        assert!(!text.contains("\nforged") && !text.contains(" a owner=ann"), "{text:?}");
    }
    let mut watch = server
        .command(&["watch"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it starts");
    let line = BufReader::new(watch.stdout.take().expect("piped")).lines().next();
    watch.kill().expect("it runs");
    watch.wait().expect("it ends");
    assert!(!line.expect("a line").expect("text").contains(CONTROLS));
}

/// Goal: `show` and `why` say who has asked for the lock, and how much time the holder has.
#[test]
fn show_and_why_have_the_deadline_of_a_revoke() {
    let server = ServerProcess::start();
    let token = stdout(&server, &["lock", "k", "--detach", "--ttl=1h", "--owner=bob"]);
    let revokes = || {
        let shown = serde_json::from_str::<serde_json::Value>(&stdout(&server, &["show", "k", "-o", "json"]));
        shown.expect("JSON")["revokes"].take()
    };
    assert_eq!(revokes(), serde_json::json!([]));
    stdout(
        &server,
        &["revoke", "k", "--within=30m", "--reason=update", "--owner=ann"],
    );
    for subcommand in ["show", "why"] {
        let shown = stdout(&server, &[subcommand, "k"]);
        assert!(
            shown.contains("bob was asked by ann to release the lock, which will be revoked in "),
            "{shown}"
        );
    }
    let revoke = revokes()[0].take();
    assert_eq!(revoke["fencing_token"].to_string(), token.trim());
    assert_eq!(revoke["by"], "ann");
    assert!((1..=1_800_000).contains(&revoke["left_ms"].as_u64().expect("a number")));
}
