//! Goal: commands of `ticketlock lock` that hold a lock or wait for it survive a restart of the server, after it was killed,
//! stopped by SIGTERM, or drained. They keep their fencing tokens and positions, and no command is ended.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::ServerProcess;
use test_support::proxy::Proxy;
use test_support::wait::wait_until;

/// Starts `ticketlock lock` with a command that writes its fencing token to `token_file`, and runs until `end_file` exists.
fn start_lock(server: &ServerProcess, token_file: &Path, end_file: &Path) -> Child {
    let script = r#"echo "$TICKETLOCK_FENCING_TOKEN" > "$0"; until [ -e "$1" ]; do sleep 0.05; done"#;
    let (token_file, end_file) = (token_file.display().to_string(), end_file.display().to_string());
    let mut command = server.command(&["lock", "key", "--", "sh", "-c", script, &token_file, &end_file]);
    command.stderr(Stdio::inherit()).spawn().expect("the command starts")
}

/// Returns the fencing tokens of the connected holders, and the tickets of the connected waiters, in the order of the queue.
fn holders_and_waiters(server: &ServerProcess) -> (Vec<u64>, Vec<u64>) {
    let shown = server.run(&["show", "key", "-o", "json"]);
    let state: serde_json::Value = serde_json::from_slice(&shown.stdout).expect("JSON");
    let numbers = |list: &str, name: &str| {
        let all = state.get(list).and_then(|list| list.as_array()).expect("a list");
        let connected = all.iter().filter(|it| it.get("connected").is_some_and(|it| it == true));
        connected
            .map(|it| it.get(name).and_then(serde_json::Value::as_u64).expect("a number"))
            .collect()
    };
    (numbers("holders", "fencing_token"), numbers("waiters", "ticket"))
}

/// Waits until one holder and two waiters are connected.
fn wait_for_three_clients(server: &ServerProcess) -> (Vec<u64>, Vec<u64>) {
    wait_until("three clients are connected", || {
        let (holders, waiters) = holders_and_waiters(server);
        (holders.len() == 1 && waiters.len() == 2).then_some((holders, waiters))
    })
}

/// Goal: the history of a key survives `kill -9`.
#[test]
fn the_history_survives_a_killed_server() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}", dir.path().join("store").display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    for (owner, command) in [("first", "true"), ("second", "false")] {
        server.run(&["lock", "key", "--owner", owner, "--", command]);
    }
    server.run(&["lock", "other", "--", "true"]);
    let history = |server: &ServerProcess| {
        let output = server.run(&["history", "key"]);
        String::from_utf8(output.stdout).expect("text")
    };
    let before = history(&server);
    let owners: Vec<_> = before
        .lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().nth(2))
        .collect();
    assert_eq!(owners, ["second", "first"], "{before}");
    assert_eq!(history(&server.kill_and_restart(&store)), before);
}

#[test]
fn commands_continue_after_a_server_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}", dir.path().join("store").display());
    let mut server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let path = |name: &str| dir.path().join(name);
    let mut running = Vec::new();
    for nth in 0..3_usize {
        running.push(start_lock(
            &server,
            &path(&format!("token{nth}")),
            &path(&format!("end{nth}")),
        ));
        // Wait until it is in the queue, so that the commands are queued in the order in which they are started.
        wait_until("the request has arrived", || {
            let (holders, waiters) = holders_and_waiters(&server);
            holders.len() + waiters.len() == nth + 1
        });
    }
    let before = wait_for_three_clients(&server);
    for restart in [
        ServerProcess::kill_and_restart,
        ServerProcess::stop_and_restart,
        ServerProcess::drain_and_restart,
        ServerProcess::kill_and_restart,
    ] {
        server = restart(server, &store);
        assert_eq!(
            wait_for_three_clients(&server),
            before,
            "tokens and positions must not change"
        );
    }
    let mut tokens = Vec::new();
    for (nth, mut child) in running.into_iter().enumerate() {
        fs::write(path(&format!("end{nth}")), "").expect("written");
        let status = child.wait().expect("the process ends");
        assert!(status.success(), "command {nth}: {status}");
        let token = fs::read_to_string(path(&format!("token{nth}"))).expect("the command has written its token");
        tokens.push(token.trim().parse::<u64>().expect("a token"));
    }
    assert_eq!(
        tokens.first(),
        before.0.first(),
        "the holder's token must be that of its command"
    );
    assert!(
        tokens.is_sorted_by(|one, next| one < next),
        "tokens must increase in the order of the queue: {tokens:?}"
    );
}

/// Goal: if a server did not respond for so long that its clients have connected again, it does not release their locks while their
/// commands run.
#[test]
fn a_lock_survives_a_server_that_hangs() {
    let dir = tempfile::tempdir().expect("a directory");
    let (token_file, end_file) = (dir.path().join("token"), dir.path().join("end"));
    let mut server = ServerProcess::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let address = server.endpoint.trim_start_matches("http://").parse();
    let proxy = runtime.block_on(Proxy::start(address.expect("an address")));
    server.endpoint = format!("http://{}", proxy.address);

    let mut holder = start_lock(&server, &token_file, &end_file);
    wait_until("the command runs", || token_file.exists());
    let before = proxy.accepted_connections();
    let pid = Pid::from_child(&server.child);
    kill_process(pid, Signal::STOP).expect("the process runs");
    wait_until("the holder has connected again", || {
        proxy.accepted_connections() > before
    });
    kill_process(pid, Signal::CONT).expect("the process exists");
    let second = server.run(&["lock", "key", "--wait", "0s", "--", "true"]);
    assert!(!second.status.success(), "two commands hold the lock: {second:?}");
    fs::write(&end_file, "").expect("written");
    assert!(holder.wait().expect("it ends").success());
}
