//! Goal: `ticketlock lock` returns the documented exit codes, forwards signals, and ends its command if the lock is lost;
//! `renew`, `unlock`, `ls`, `show` and `health` work.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::{BufRead as _, BufReader, Lines, Read as _};
use std::process::{Child, ChildStdout, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::ports::free_port;
use test_support::programs::ticketlock_command;

/// Starts `ticketlock lock` with a shell script, and waits until the script reaches `READY`. Returns its further output and its
/// fencing token.
fn start_holder(server: &ServerProcess, args: &[&str], script: &str) -> (Child, BufReader<ChildStdout>, u64) {
    let script = script.replace("READY", "echo ready $TICKETLOCK_FENCING_TOKEN");
    let args = [&["lock"], args, &["--", "sh", "-c", &script]].concat();
    let mut child = server
        .command(&args)
        .stdout(Stdio::piped())
        .spawn()
        .expect("the command starts");
    let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
    let mut line = String::new();
    stdout.read_line(&mut line).expect("a line");
    let token = line.trim_start_matches("ready ").trim().parse().expect("a token");
    (child, stdout, token)
}

/// Reads the events of a running `ticketlock watch`.
struct EventReader {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl EventReader {
    /// Starts to watch the keys with this prefix, and waits for the end of the snapshot of all 32 shards.
    fn start(server: &ServerProcess, prefix: &str) -> Self {
        let mut command = server.command(&["watch", prefix, "-o", "json"]);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the command starts");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let mut events = Self { child, lines };
        for _ in 0..32 {
            events.wait_for("snapshot_end", "");
        }
        events
    }

    /// Waits for an event of this kind whose line contains `text`.
    fn wait_for(&mut self, kind: &str, text: &str) {
        let kind = format!("\"event\":\"{kind}\"");
        loop {
            let line = self.lines.next().expect("the watch continues").expect("utf-8");
            if line.contains(&kind) && line.contains(text) {
                return;
            }
        }
    }
}

impl Drop for EventReader {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Reads the output until all processes of the command have exited, because each of them keeps the pipe open.
fn read_until_exited(stdout: &mut BufReader<ChildStdout>) -> String {
    let mut rest = String::new();
    stdout.read_to_string(&mut rest).expect("readable");
    rest
}

fn pid_of(child: &Child) -> Pid {
    Pid::from_child(child)
}

#[test]
fn exit_status_is_that_of_the_command() {
    let server = ServerProcess::start();
    let status = |script: &str| exit_code(&server.run(&["lock", "k", "--", "sh", "-c", script]));
    assert_eq!(status("exit 0"), 0);
    assert_eq!(status("exit 7"), 7);
    assert_eq!(status("kill -TERM $$"), 143);
    assert_eq!(status("kill -KILL $$"), 137);
    assert_eq!(exit_code(&server.run(&["lock", "k", "--", "/does/not/exist"])), 127);
    assert_eq!(exit_code(&server.run(&["lock", "k", "--", "/"])), 126);
}

#[test]
fn the_command_gets_the_lock_in_its_environment_and_standard_input() {
    let server = ServerProcess::start();
    let script = "read word; echo $TICKETLOCK_KEY $TICKETLOCK_OWNER $word";
    let mut command = server.command(&["lock", "a/b", "--owner", "me", "--", "sh", "-c", script]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the command starts");
    std::io::Write::write_all(&mut child.stdin.take().expect("piped"), b"hello\n").expect("written");
    let output = child.wait_with_output().expect("the command ends");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "a/b me hello\n");
}

#[test]
fn a_lock_that_is_not_acquired_exits_with_75() {
    let server = ServerProcess::start();
    let (mut holder, _stdout, _) = start_holder(&server, &["k"], "READY; exec sleep 1000");
    assert_eq!(exit_code(&server.run(&["lock", "k", "--no-wait", "--", "true"])), 75);
    assert_eq!(exit_code(&server.run(&["lock", "k", "--wait", "2s", "--", "true"])), 75);
    assert_eq!(
        exit_code(&server.run(&["lock", "k", "--no-wait", "-E", "9", "--", "true"])),
        9
    );
    assert_eq!(exit_code(&server.run(&["lock", "k", "--no-wait", "--detach"])), 75);
    kill_process(pid_of(&holder), Signal::TERM).expect("the process runs");
    assert_eq!(holder.wait().expect("the command ends").code(), Some(143));
}

#[test]
fn shared_locks_and_permits_can_be_held_at_the_same_time() {
    let server = ServerProcess::start();
    let (mut reader, _reader_out, _) = start_holder(&server, &["r", "--shared"], "READY; exec sleep 1000");
    assert_eq!(
        exit_code(&server.run(&["lock", "r", "--shared", "--no-wait", "--", "true"])),
        0
    );
    assert_eq!(exit_code(&server.run(&["lock", "r", "--no-wait", "--", "true"])), 75);
    let three = ["p", "--permits", "3", "--capacity", "4"];
    let (mut taker, _taker_out, _) = start_holder(&server, &three, "READY; exec sleep 1000");
    let permits = |count| {
        let args = [
            "lock",
            "p",
            "--permits",
            count,
            "--capacity",
            "4",
            "--no-wait",
            "--",
            "true",
        ];
        exit_code(&server.run(&args))
    };
    assert_eq!(permits("1"), 0);
    assert_eq!(permits("2"), 75);
    for child in [&mut reader, &mut taker] {
        kill_process(pid_of(child), Signal::TERM).expect("the process runs");
        child.wait().expect("the command ends");
    }
}

#[test]
fn an_unreachable_server_exits_with_69() {
    let address = format!("127.0.0.1:{}", free_port());
    let endpoint = format!("http://{address}");
    for args in [
        &["lock", "k", "--", "true"][..],
        &["ls"],
        &["health"],
        &["unlock", "k", "--token", "1"],
    ] {
        let output = ticketlock_command()
            .args(args)
            .env("TICKETLOCK_ENDPOINT", &endpoint)
            .output()
            .expect("the process runs");
        assert_eq!(exit_code(&output), 69, "{args:?}");
    }
}

#[test]
fn a_signal_is_forwarded_to_the_command() {
    let server = ServerProcess::start();
    // Do not use SIGINT, because it is ignored if the tests run in the background of a script.
    let script = "trap 'echo signalled; exit 3' USR1; READY; while :; do sleep 0.01; done";
    let (mut child, mut stdout, _) = start_holder(&server, &["k"], script);
    kill_process(pid_of(&child), Signal::USR1).expect("the process runs");
    assert_eq!(child.wait().expect("the command ends").code(), Some(3));
    assert_eq!(read_until_exited(&mut stdout), "signalled\n");
}

#[test]
fn a_signal_while_waiting_leaves_the_queue() {
    let server = ServerProcess::start();
    let mut events = EventReader::start(&server, "k");
    let (mut holder, _stdout, _) = start_holder(&server, &["k"], "READY; exec sleep 1000");
    let mut waiter = server
        .command(&["lock", "k", "--owner", "waiter", "--", "true"])
        .spawn()
        .expect("the command starts");
    events.wait_for("queued", "waiter");
    kill_process(pid_of(&waiter), Signal::TERM).expect("the process runs");
    assert_eq!(waiter.wait().expect("the command ends").code(), Some(143));
    events.wait_for("left", "waiter");
    kill_process(pid_of(&holder), Signal::TERM).expect("the process runs");
    holder.wait().expect("the command ends");
}

#[test]
fn force_unlock_ends_the_command() {
    let server = ServerProcess::start();
    let (child, mut stdout, token) = start_holder(
        &server,
        &["k"],
        "trap 'echo asked; exit 0' TERM; READY; while :; do sleep 0.01; done",
    );
    let wrong = server.run(&["force-unlock", "k", "--token", "1", "--reason", "test"]);
    assert_eq!(exit_code(&wrong), 75);
    let forced = server.run(&["force-unlock", "k", "--token", &token.to_string(), "--reason", "test"]);
    assert_eq!(exit_code(&forced), 0);
    let output = child.wait_with_output().expect("the command ends");
    assert_eq!(exit_code(&output), 76);
    assert_eq!(read_until_exited(&mut stdout), "asked\n");
}

#[test]
fn a_command_that_ignores_sigterm_after_a_loss_is_killed() {
    let server = ServerProcess::start();
    let script = "trap '' TERM; READY; while :; do sleep 0.01; done";
    let (mut child, mut stdout, token) = start_holder(&server, &["k", "--grace", "100ms"], script);
    let forced = server.run(&["force-unlock", "k", "--token", &token.to_string(), "--reason", "test"]);
    assert_eq!(exit_code(&forced), 0);
    assert_eq!(child.wait().expect("the command ends").code(), Some(76));
    read_until_exited(&mut stdout);
}

#[test]
fn on_lost_ignore_lets_the_command_continue() {
    let server = ServerProcess::start();
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("go");
    let script = format!("READY; until [ -e '{}' ]; do sleep 0.01; done; exit 5", file.display());
    let (mut child, _stdout, token) = start_holder(&server, &["k", "--on-lost", "ignore"], &script);
    assert_eq!(
        exit_code(&server.run(&["force-unlock", "k", "--token", &token.to_string(), "--reason", "test"])),
        0
    );
    assert_eq!(exit_code(&server.run(&["lock", "k", "--no-wait", "--", "true"])), 0);
    std::fs::write(file, "").expect("written");
    assert_eq!(child.wait().expect("the command ends").code(), Some(5));
}

#[test]
fn a_dead_server_ends_the_command_before_its_lease() {
    let mut server = ServerProcess::start();
    // The command must start within its first lease.
    let (mut child, mut stdout, _) = start_holder(&server, &["k", "--ttl", "6s"], "READY; exec sleep 1000");
    server.child.kill().expect("the process runs");
    assert_eq!(child.wait().expect("the command ends").code(), Some(76));
    read_until_exited(&mut stdout);
}

#[test]
fn a_detached_lock_is_renewed_and_unlocked_by_its_token() {
    let server = ServerProcess::start();
    let acquired = server.run(&["lock", "k", "--detach", "--ttl", "1h", "-o", "json"]);
    assert_eq!(exit_code(&acquired), 0);
    let object: serde_json::Value = serde_json::from_slice(&acquired.stdout).expect("json");
    let token = object.get("fencing_token").expect("a token").to_string();
    assert_eq!(exit_code(&server.run(&["lock", "k", "--no-wait", "--", "true"])), 75);
    assert_eq!(
        exit_code(&server.run(&["renew", "k", "--token", &token, "--ttl", "2h"])),
        0
    );
    assert_eq!(exit_code(&server.run(&["renew", "k", "--token", "1"])), 76);
    assert_eq!(exit_code(&server.run(&["unlock", "k", "--token", &token])), 0);
    assert_eq!(exit_code(&server.run(&["unlock", "k", "--token", &token])), 76);
    assert_eq!(exit_code(&server.run(&["lock", "k", "--no-wait", "--", "true"])), 0);
}

#[test]
fn ls_and_show_name_holders_and_waiters_in_order() {
    let server = ServerProcess::start();
    let mut events = EventReader::start(&server, "a/");
    let (mut holder, _stdout, token) = start_holder(&server, &["a/1", "--owner", "first"], "READY; exec sleep 1000");
    let mut waiters = Vec::new();
    for owner in ["second", "third"] {
        waiters.push(
            server
                .command(&["lock", "a/1", "--owner", owner, "--", "true"])
                .spawn()
                .expect("the command starts"),
        );
        events.wait_for("queued", owner);
    }
    let shown = server.run(&["show", "a/1", "-o", "json"]);
    let info: serde_json::Value = serde_json::from_slice(&shown.stdout).expect("json");
    assert_eq!(info.pointer("/holders/0/owner").expect("a holder"), "first");
    assert_eq!(info.pointer("/holders/0/fencing_token").expect("a token"), token);
    assert_eq!(info.pointer("/waiters/0/owner").expect("a waiter"), "second");
    assert_eq!(info.pointer("/waiters/1/owner").expect("a waiter"), "third");
    let listed = String::from_utf8(server.run(&["ls", "a/"]).stdout).expect("utf-8");
    assert!(listed.contains("a/1") && listed.contains("first"), "{listed}");
    assert!(!String::from_utf8_lossy(&server.run(&["ls", "b/"]).stdout).contains("a/1"));
    kill_process(pid_of(&holder), Signal::TERM).expect("the process runs");
    holder.wait().expect("the command ends");
    for mut waiter in waiters {
        assert!(waiter.wait().expect("the command ends").success());
    }
}

#[test]
fn wrong_usage_has_its_own_exit_codes() {
    let run = |args: &[&str]| ticketlock_command().args(args).output().expect("the process runs");
    let check = |args: &[&str], message: &str| {
        let output = run(args);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let expected = if args.starts_with(&["serve"]) { 78 } else { 64 };
        assert_eq!(exit_code(&output), expected, "{args:?}: {stderr}");
        assert!(stderr.contains(message), "{args:?}: {stderr}");
    };
    check(
        &["serve", "--store", "redis://localhost"],
        "redis is not supported as a store",
    );
    check(&["serve", "--store", "file:"], "file:DIR");
    check(&["serve", "--shards", "33"], "power of two from 1 to 1024");
    check(&["serve", "--keepalive-timeout", "0s"], "greater than 0");
    check(&["lock", "k"], "CMD");
    check(&["lock", "k", "--ttl", "soon", "--", "true"], "30s");
    check(
        &["lock", "k", "--on-disconnect", "stay", "--", "true"],
        "grace=DURATION",
    );
}

/// Goal: each failure has the exit code from the table in docs/reference/running-a-command.md. The codes of commands and signals are tested above.
#[test]
fn each_failure_has_its_exit_code() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}", dir.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let check = |args: &[&str], expected: i32, message: &str| {
        let output = server.run(args);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(exit_code(&output), expected, "{args:?}: {stderr}");
        assert!(stderr.contains(message), "{args:?}: {stderr}");
    };
    let long = "k".repeat(513);
    check(&["lock", &long, "--", "true"], 64, "expected 1 to 512 bytes");
    check(&["lock", "k", "--ttl", "25h", "--", "true"], 64, "ttl");
    check(
        &["lock", "k", "--endpoint", "ftp://127.0.0.1:1", "--", "true"],
        64,
        "http://HOST:PORT",
    );
    check(
        &["lock", "k", "--endpoint", "http://127.0.0.1:1", "--no-wait", "true"],
        69,
        "refused",
    );
    check(&["health", "--endpoint", "http://127.0.0.1:1"], 69, "refused");
    check(&["lock", "k", "--", "/nowhere/to/be/found"], 127, "/nowhere");
    check(&["lock", "k", "--", "/etc/passwd"], 126, "/etc/passwd");
    check(&["lock", "k", "--detach", "--ttl", "1h"], 0, "");
    check(&["lock", "k", "--no-wait", "--", "true"], 75, "k");
    check(&["lock", "k", "--no-wait", "-E", "3", "--", "true"], 3, "k");
    check(&["renew", "k", "--token", "1"], 76, "");
    check(
        &[
            "serve",
            "--store",
            &store,
            "--listen",
            "127.0.0.1:0",
            "--http",
            "127.0.0.1:0",
        ],
        78,
        "in use by process",
    );
    check(&["backup", "/nowhere/to/be/found"], 1, "/nowhere");
}

/// Goal: if the server stops responding before or during the wait, the command ends within its limit.
#[test]
fn a_stopped_server_does_not_hang_the_command() {
    let server = ServerProcess::start();
    let pid = pid_of(&server.child);
    let run = |args: &[&str], message: &str| {
        let started = std::time::Instant::now();
        let output = server.run(args);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(exit_code(&output), 69, "{args:?}: {stderr}");
        assert!(stderr.contains(message), "{args:?}: {stderr}");
        // The longest limit is 5 s. Without a limit, the command would only notice the stopped server after 15 s.
        assert!(started.elapsed().as_secs() < 12, "{args:?}: {:?}", started.elapsed());
    };
    let (mut holder, _stdout, ..) = start_holder(&server, &["k"], "READY; exec sleep 1000");
    let mut events = EventReader::start(&server, "k");
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| {
            run(
                &["lock", "k", "--wait", "3s", "--owner", "me", "--", "true"],
                "did not respond",
            )
        });
        events.wait_for("queued", "me");
        kill_process(pid, Signal::STOP).expect("the process runs");
        waiting.join().expect("no panic");
    });
    std::thread::scope(|scope| {
        scope.spawn(|| run(&["lock", "k", "--wait", "1s", "--", "true"], &server.endpoint));
        run(&["lock", "k", "--no-wait", "--", "true"], "did not respond in time");
    });
    kill_process(pid, Signal::CONT).expect("the process runs");
    kill_process(pid_of(&holder), Signal::TERM).expect("the process runs");
    holder.wait().expect("the command ends");
}

#[test]
fn completions_and_help_work_without_a_server() {
    let run = |args: &[&str]| ticketlock_command().args(args).output().expect("the process runs");
    for shell in ["bash", "zsh", "fish"] {
        let script = String::from_utf8(run(&["completions", shell]).stdout).expect("utf-8");
        assert!(script.contains("TICKETLOCK_COMPLETE"), "{shell}");
    }
    let help = String::from_utf8(run(&["lock", "--help"]).stdout).expect("utf-8");
    assert!(help.contains("Exit status") && help.contains("75"), "{help}");
    assert!(!String::from_utf8_lossy(&run(&["--help"]).stdout).contains("__supervisor"));
}

#[test]
fn health_exits_with_0_if_the_server_is_ready() {
    let server = ServerProcess::start();
    let output = server.run(&["health"]);
    assert_eq!(exit_code(&output), 0);
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("SERVING"));
}

/// Goal: an address without a server gets its own line, without its password, and does not change the exit status.
#[test]
fn health_names_an_address_that_does_not_respond() {
    let server = ServerProcess::start();
    let port = free_port();
    let endpoints = format!("http://ann:Zq7secret@127.0.0.1:{port},{}", server.endpoint);
    let output = server.run(&["health", "--endpoint", &endpoints]);
    assert_eq!(exit_code(&output), 0);
    let text = String::from_utf8_lossy(&output.stdout);
    let lines: Vec<&str> = text.lines().collect();
    let [active, other] = lines.as_slice() else {
        panic!("{text}")
    };
    assert!(active.starts_with(&format!("SERVING {} ", server.endpoint)), "{text}");
    assert!(other.starts_with("UNREACHABLE http://ann:"), "{text}");
    assert!(!text.contains("Zq7secret"), "{text}");

    let output = server.run(&["health", "--endpoint", &endpoints, "-o", "json"]);
    let health: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let field = |path: &str| health.pointer(path).and_then(|value| value.as_str());
    assert_eq!(field("/server"), Some(server.endpoint.as_str()));
    assert_eq!(field("/endpoints/0/role"), Some("UNREACHABLE"));
    assert_eq!(field("/endpoints/1/role"), Some("ACTIVE"));
}
