//! Goal: the options of `ticketlock lock` and the other subcommands work as documented, and their messages help the user.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, ChildStderr, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use test_support::built::binary;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::{closed_output, isolated, quoted_binary, ticketlock_command};
use test_support::wait::wait_until;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Starts a command, and returns it with its first line on standard error.
fn start(server: &ServerProcess, args: &[&str]) -> (Child, BufReader<ChildStderr>, String) {
    let mut child = server
        .command(args)
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command starts");
    let mut stderr = BufReader::new(child.stderr.take().expect("piped"));
    let mut line = String::new();
    stderr.read_line(&mut line).expect("a line");
    (child, stderr, line)
}

fn read_rest(mut stderr: BufReader<ChildStderr>) -> String {
    let mut text = String::new();
    std::io::Read::read_to_string(&mut stderr, &mut text).expect("text");
    text
}

#[test]
fn waiting_clients_see_the_holder_and_who_removed_them() {
    let server = ServerProcess::start();
    // The command prints "ready" to standard error, which `start` waits for.
    let hold = [
        "lock",
        "k",
        "--owner",
        "ann",
        "--metadata",
        "trace=4bf9",
        "--",
        "sh",
        "-c",
        "echo ready >&2; exec sleep 1000",
    ];
    let (mut holder, _stderr, _) = start(&server, &hold);
    let held = format!("held by ann, pid {} (sh), for ", holder.id());

    let (mut bob, stderr, line) = start(&server, &["lock", "k", "--owner", "bob", "--", "true"]);
    assert!(line.contains(&held) && line.contains("you are next"), "{line}");
    let late = server.run(&["lock", "k", "--wait", "3s", "--", "true"]);
    assert!(
        text(&late.stderr).contains(&format!("the wait timed out ({held}")),
        "{late:?}"
    );
    assert!(text(&late.stderr).contains("trace=4bf9)"), "{late:?}");

    let shown: serde_json::Value =
        serde_json::from_slice(&server.run(&["show", "k", "-o", "json"]).stdout).expect("JSON");
    let ticket = shown.pointer("/waiters/0/ticket").expect("bob waits").to_string();
    let cancel = [
        "cancel",
        "k",
        "--ticket",
        &ticket,
        "--reason",
        "host is gone",
        "--owner",
        "eve",
    ];
    assert_eq!(exit_code(&server.run(&cancel)), 0);
    assert_eq!(exit_code(&server.run(&cancel)), 75);
    assert_eq!(bob.wait().expect("the command ends").code(), Some(75));
    let output = read_rest(stderr);
    assert!(output.contains("eve: host is gone"), "{output}");

    let (mut next, stderr, _) = start(&server, &["lock", "k", "--", "true"]);
    kill_process(Pid::from_child(&holder), Signal::TERM).expect("the process runs");
    holder.wait().expect("the command ends");
    assert!(next.wait().expect("the command ends").success());
    let output = read_rest(stderr);
    assert!(output.contains("k: acquired after "), "{output}");
}

#[test]
fn a_token_is_enough_to_unlock_and_an_unprinted_lock_is_released() {
    let server = ServerProcess::start();
    let taken = server.run(&["lock", "k", "--detach", "--ttl", "1h", "--owner", "ann"]);
    let token = text(&taken.stdout).trim().to_owned();
    assert_eq!(
        exit_code(&server.run(&["renew", "k", "--token", &token, "--owner", "bob"])),
        0
    );
    assert_eq!(exit_code(&server.run(&["unlock", "k", "--token", &token])), 0);

    let mut outputs = vec![closed_output()];
    if cfg!(target_os = "linux") {
        outputs.push(File::create("/dev/full").expect("a device").into());
    }
    for output in outputs {
        let mut unread = server.command(&["lock", "k", "--detach", "--ttl", "1h"]);
        let status = unread.stdout(output).status().expect("the process runs");
        assert_eq!(status.code(), Some(1));
        assert_eq!(exit_code(&server.run(&["lock", "k", "--no-wait", "--", "true"])), 0);
    }
}

#[test]
fn the_next_command_gets_the_previous_outcome() {
    let server = ServerProcess::start();
    let hold = ["lock", "k", "--", "sh", "-c", "echo ready >&2; read -r line; exit 3"];
    let mut holder = server.command(&hold);
    let mut holder = holder
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command starts");
    let mut ready = String::new();
    let mut stderr = BufReader::new(holder.stderr.take().expect("piped"));
    stderr.read_line(&mut ready).expect("a line");
    let show = "echo \"$TICKETLOCK_PREVIOUS_STATUS $TICKETLOCK_PREVIOUS_NOTE\" >&2";
    let (mut next, stderr, _) = start(&server, &["lock", "k", "-c", show]);
    drop(holder.stdin.take());
    assert_eq!(holder.wait().expect("the command ends").code(), Some(3));
    assert!(next.wait().expect("the command ends").success());
    let output = read_rest(stderr);
    assert!(output.contains("FAILURE exit status 3"), "{output}");
}

#[test]
fn min_hold_keeps_the_lock_after_a_short_job() {
    let server = ServerProcess::start();
    let job = ["lock", "k", "--no-wait", "--min-hold", "1h", "-c", "exit 3"];
    assert_eq!(exit_code(&server.run(&job)), 3);
    let late = server.run(&job);
    assert_eq!(exit_code(&late), 75);
    assert!(text(&late.stderr).contains("blocked for another "), "{late:?}");
    assert_eq!(
        exit_code(&server.run(&["wait", "k", "-w", "0.05"])),
        75,
        "the lock must not be free yet"
    );

    // `show` prints the command that ends the minimum hold.
    let shown = text(&server.run(&["show", "k"]).stdout);
    let token = shown
        .split_once("--token ")
        .and_then(|(_, rest)| rest.split(' ').next());
    let force = [
        "force-unlock",
        "k",
        "--token",
        token.expect("a token"),
        "--reason",
        "typo",
    ];
    assert_eq!(exit_code(&server.run(&force)), 0);
    assert_eq!(exit_code(&server.run(&["lock", "k", "--no-wait", "--", "true"])), 0);
}

#[test]
fn a_command_ends_after_max_hold() {
    let server = ServerProcess::start();
    // Both commands are in the queue before the time of the first one starts.
    let token = text(&server.run(&["lock", "k", "--detach", "--ttl", "1h"]).stdout);
    let (mut holder, stderr, _) = start(&server, &["lock", "k", "--max-hold", "4", "sleep", "1000"]);
    let show = "echo \"previous: $TICKETLOCK_PREVIOUS_STATUS $TICKETLOCK_PREVIOUS_NOTE\" >&2";
    let (mut next, next_stderr, _) = start(&server, &["lock", "k", "-c", show]);
    assert_eq!(exit_code(&server.run(&["unlock", "k", "--token", token.trim()])), 0);
    assert!(next.wait().expect("the command ends").success());
    let output = read_rest(next_stderr);
    assert!(
        output.ends_with("previous: FAILURE its maximum hold time was reached\n"),
        "{output}"
    );
    assert_eq!(holder.wait().expect("the command ends").code(), Some(76));
    let output = read_rest(stderr);
    assert!(output.contains("its maximum hold time was reached"), "{output}");

    // This command continues until somebody else has had the lock. It only starts if the lock is confirmed within `--max-hold`.
    let program = quoted_binary();
    let script = format!("{program} lock k --endpoint {} -- true; exit 3", server.endpoint);
    let ignored = server.run(&["lock", "k", "--max-hold", "4", "--on-lost", "ignore", "-c", &script]);
    assert_eq!(exit_code(&ignored), 3);
    let messages = text(&ignored.stderr);
    assert_eq!(
        messages.matches("its maximum hold time was reached").count(),
        1,
        "{messages}"
    );
}

/// `--lock-delay` also applies if the command was ended by its own time limit.
#[test]
fn max_hold_is_followed_by_the_lock_delay() {
    let server = ServerProcess::start();
    // The margin lasts 5 s, so the server does not take the lock away itself during this test.
    let limits = ["--max-hold=15s", "--lock-delay=50s"];
    let job = [&["lock", "k"], &limits[..], &["sleep", "1000"]].concat();
    let (mut holder, _stderr, message) = start(&server, &job);
    assert!(message.contains("its maximum hold time was reached"), "{message}");
    server.expect_locked_for("k", "1s");
    kill_process(Pid::from_child(&holder), Signal::TERM).expect("the process runs");
    assert_eq!(holder.wait().expect("it ends").code(), Some(76));
    assert_eq!(exit_code(&server.run(&["lock", "k", "--", "true"])), 0);
}

/// Some service managers start their services in this way.
#[test]
fn the_exit_code_is_correct_if_sigchld_is_ignored() {
    let server = ServerProcess::start();
    let mut shell = isolated("bash");
    let program = quoted_binary();
    let script = format!("trap '' CHLD; exec {program} lock k -- sh -c 'exit 3'");
    let output = shell
        .args(["-c", &script])
        .env("TICKETLOCK_ENDPOINT", &server.endpoint)
        .output();
    assert_eq!(exit_code(&output.expect("the process runs")), 3);
}

/// Only Linux finds a process that leaves both its parent and its group at once.
#[cfg(all(target_os = "linux", not(feature = "portable")))]
#[test]
fn a_signal_ends_the_processes_that_tree_waits_for() {
    let server = ServerProcess::start();
    let script = "setsid sh -c 'echo ready >&2; exec sleep 1000' & exit 4";
    let (mut holder, _stderr, _) = start(&server, &["lock", "k", "--tree", "-c", script]);
    kill_process(Pid::from_child(&holder), Signal::TERM).expect("the process runs");
    assert!(holder.wait().expect("the command ends").code().is_some());
    assert_eq!(exit_code(&server.run(&["lock", "k", "--no-wait", "--", "true"])), 0);
}

#[test]
fn only_the_newest_deployment_waits() {
    let server = ServerProcess::start();
    let token = text(&server.run(&["lock", "k", "--detach", "--ttl", "1h"]).stdout);
    let (mut patient, _stderr, _) = start(&server, &["lock", "k", "--", "true"]);
    let (mut older, stderr, _) = start(&server, &["lock", "k", "--newest", "--", "true"]);
    let (mut newer, _stderr, _) = start(&server, &["lock", "k", "--newest", "--owner", "bob", "--", "true"]);
    assert_eq!(older.wait().expect("the command ends").code(), Some(75));
    let output = read_rest(stderr);
    assert!(output.contains("superseded by another request (bob)"), "{output}");
    assert_eq!(exit_code(&server.run(&["unlock", "k", "--token", token.trim()])), 0);
    assert!(patient.wait().expect("the command ends").success() && newer.wait().expect("the command ends").success());
}

#[test]
fn each_holder_of_permits_has_a_slot() {
    let server = ServerProcess::start();
    let permits = ["lock", "k", "--permits", "1", "--capacity", "2"];
    assert_eq!(
        exit_code(&server.run(&[&permits[..], &["--detach", "--ttl", "1h"]].concat())),
        0
    );
    let output = server.run(&[&permits[..], &["-c", "echo slot $TICKETLOCK_SLOT"]].concat());
    assert_eq!(text(&output.stdout), "slot 1\n");
}

#[test]
fn a_lost_lock_ends_its_command_with_the_chosen_signal() {
    let server = ServerProcess::start();
    let script = "trap 'echo asked >&2; exit' USR1; echo ready >&2; while :; do sleep 0.01; done";
    let (mut holder, stderr, _) = start(&server, &["lock", "k", "--signal", "SIGUSR1", "-c", script]);
    let shown: serde_json::Value =
        serde_json::from_slice(&server.run(&["show", "k", "-o", "json"]).stdout).expect("JSON");
    let token = shown
        .pointer("/holders/0/fencing_token")
        .expect("the lock is held")
        .to_string();
    let force = ["force-unlock", "k", "--token", &token, "--reason", "test"];
    assert_eq!(exit_code(&server.run(&force)), 0);
    assert_eq!(holder.wait().expect("the command ends").code(), Some(76));
    let output = read_rest(stderr);
    assert!(output.contains("asked"), "{output}");
}

#[test]
fn watch_continues_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}", dir.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let token = text(&server.run(&["lock", "k", "--detach", "--ttl", "1h"]).stdout);
    let mut watch = server.command(&["watch"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().expect("the command starts");
    let mut lines = BufReader::new(watch.stdout.take().expect("piped")).lines();
    let mut until = |words: &[&str]| {
        let has_words = |line: &String| words.iter().all(|word| line.contains(word));
        lines.by_ref().map_while(Result::ok).find(has_words).expect("a line");
    };
    until(&["holding", "k holders="]);
    assert_eq!(exit_code(&server.run(&["lock", "job", "-c", "exit 3"])), 3);
    until(&["granted", "job owner=", "command=", "pid="]);
    until(&["failed", "job owner=", "note=\"exit status 3\""]);

    let server = server.drain_and_restart(&store);
    until(&["holding", "k holders="]);
    let shown = text(&server.run(&["show", "k"]).stdout);
    assert!(
        shown.contains("has not reconnected since the server restarted"),
        "{shown}"
    );
    let force = [
        "force-unlock",
        "k",
        "--token",
        token.trim(),
        "--reason",
        "reboot",
        "--owner",
        "eve",
    ];
    assert_eq!(exit_code(&server.run(&force)), 0);
    until(&["revoked", "k owner=", "by=eve", "message=reboot"]);
    watch.kill().expect("the process runs");
    watch.wait().expect("the command ends");
}

#[test]
fn a_shell_completes_keys_and_options() {
    let server = ServerProcess::start();
    assert_eq!(
        exit_code(&server.run(&["lock", "deploy/web", "--detach", "--ttl", "1h"])),
        0
    );
    let script = "eval \"$(ticketlock completions bash)\"
        complete() { COMP_WORDS=(ticketlock \"$@\"); COMP_CWORD=$#; _clap_complete_ticketlock ticketlock \"${!#}\"; echo \"${COMPREPLY[@]}\"; }
        complete show dep
        complete lock --new";
    let program = binary();
    let dir = std::path::Path::new(&program).parent().expect("a directory");
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").expect("a path"));
    // The completion offers no keys if it cannot list them within two seconds. Any other output is wrong.
    wait_until("the key is completed", || {
        let output = isolated("bash")
            .args(["-c", script])
            .env("PATH", &path)
            .env("TICKETLOCK_ENDPOINT", &server.endpoint)
            .output()
            .expect("the process runs");
        let completed = text(&output.stdout);
        if completed == "\n--newest\n" {
            return false;
        }
        assert_eq!(completed, "deploy/web\n--newest\n", "{output:?}");
        true
    });
}

#[test]
fn the_manual_has_a_page_for_each_command() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().to_str().expect("text");
    let written = ticketlock_command()
        .args(["man", path])
        .status()
        .expect("the process runs");
    assert!(written.success());
    let page = std::fs::read_to_string(dir.path().join("ticketlock-lock.1")).expect("a page");
    assert!(page.contains("\\-\\-newest") && page.contains("Exit status"), "{page}");
}

#[test]
fn wait_ends_when_the_lock_is_free() {
    let server = ServerProcess::start();
    assert_eq!(exit_code(&server.run(&["wait", "k"])), 0);
    let token = text(&server.run(&["lock", "k", "--detach", "--ttl", "1h"]).stdout);
    assert_eq!(exit_code(&server.run(&["wait", "k", "-w", "0.05"])), 75);
    let mut wait = server.command(&["wait", "k"]).spawn().expect("the command starts");
    assert_eq!(exit_code(&server.run(&["unlock", "k", "--token", token.trim()])), 0);
    assert!(wait.wait().expect("the command ends").success());
}

/// Runs command lines that users of flock know. Each has its exit code and a part of its output.
#[test]
fn options_of_flock_work() {
    let server = ServerProcess::start();
    assert_eq!(exit_code(&server.run(&["lock", "held", "--detach", "--ttl", "1h"])), 0);
    let lines: [(&str, i32, &str); 20] = [
        ("k echo hi", 0, "hi"),
        ("k -- echo hi", 0, "hi"),
        ("k -c 'echo a; echo b'", 0, "a\nb"),
        ("-c 'echo hi' k", 0, "hi"),
        ("--command 'echo hi' k", 0, "hi"),
        ("-s k echo hi", 0, "hi"),
        ("-x k echo hi", 0, "hi"),
        ("-e k echo hi", 0, "hi"),
        ("-n held echo hi", 75, "held by"),
        ("-xn held echo hi", 75, "held by"),
        ("--nb held echo hi", 75, "held by"),
        ("-n -E 5 held echo hi", 5, "held by"),
        // The time includes that for connecting. If it ends before the request is sent, the status can be 69.
        ("-w 1.5 held echo hi", 75, "held by"),
        ("--timeout 1.5 held echo hi", 75, "held by"),
        ("--verbose k echo hi", 0, "hi"),
        ("/var/lock/my.lock ls -d /", 0, "/"),
        ("-- -key echo hi", 0, "hi"),
        ("k 'echo hi'", 127, "to run a shell command, use -c"),
        ("9", 64, "<CMD>"),
        ("-u k", 64, "unexpected argument '-u'"),
    ];
    for (line, expected, text_part) in lines {
        let program = quoted_binary();
        let script = format!("{program} lock {line}");
        let mut shell = isolated("sh");
        shell.args(["-c", &script]).env("TICKETLOCK_ENDPOINT", &server.endpoint);
        let output = shell.output().expect("the process runs");
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(exit_code(&output), expected, "{line}: {printed}");
        assert!(printed.contains(text_part), "{line}: {printed}");
    }
}

/// Goal: `why` follows the holders across keys, and names the keys of a cycle that only an owner closes as a guess.
#[test]
fn why_explains_a_wait_across_keys() {
    let server = ServerProcess::start();
    let nested = |owner: &str, key: &str, awaited: &str| {
        let program = quoted_binary();
        let inner = format!("exec {program} lock {awaited} --owner {owner} -- true");
        let (child, stderr, line) = start(&server, &["lock", key, "--owner", owner, "--", "sh", "-c", &inner]);
        assert!(line.contains(&format!("waiting for {awaited}")), "{line}");
        (child, stderr)
    };
    let hold = [
        "lock",
        "c",
        "--owner",
        "carl",
        "--",
        "sh",
        "-c",
        "echo ready >&2; exec sleep 1000",
    ];
    let (mut carl, _carl_stderr, _) = start(&server, &hold);
    let mut children = vec![nested("bob", "b", "c"), nested("ann", "a", "b")];
    for owner in ["dora", "eve"] {
        let (child, stderr, _) = start(&server, &["lock", "a", "--owner", owner, "--", "true"]);
        children.push((child, stderr));
    }
    let why = text(&server.run(&["why", "a"]).stdout);
    let lines: Vec<&str> = why.lines().collect();
    assert_eq!(lines.len(), 3, "{why}");
    assert!(
        lines[0].starts_with("a: held by ann") && lines[0].ends_with("; waiting: dora, eve"),
        "{why}"
    );
    assert!(lines[1].starts_with("  ann is waiting for b: held by bob"), "{why}");
    assert!(lines[2].starts_with("    bob is waiting for c: held by carl"), "{why}");

    let (mut deadlock, _stderr, _) = start(&server, &["lock", "a", "--owner", "carl", "--", "true"]);
    let why = wait_until("the cycle has lasted", || {
        let why = text(&server.run(&["why", "b"]).stdout);
        why.contains("each other").then_some(why)
    });
    assert!(
        why.contains("the holders of b, c, a may be waiting for each other. This is a guess")
            && !why.contains("Stop one"),
        "{why}"
    );
    assert!(why.contains("check their applications"), "{why}");
    for child in children
        .iter_mut()
        .map(|(child, _)| child)
        .chain([&mut carl, &mut deadlock])
    {
        kill_process(Pid::from_child(child), Signal::TERM).expect("the process runs");
        child.wait().expect("the command ends");
    }
}

/// Goal: errors name the invalid value, and wrong usage has its own exit code.
#[test]
fn errors_name_the_invalid_value() {
    let folder = tempfile::tempdir().expect("a directory");
    let access = folder.path().join("access");
    let new_token = format!("new-token ann --access {} --expires", access.display());
    let lines = [
        ("unlock k --token null", "invalid value 'null' for '--token <TOKEN>'"),
        ("drain --endpoint http://a:1,http://b:1", "specify a single endpoint"),
        ("ls --ca=", "a value is required for '--ca <FILE>'"),
        (
            "lock k --metadata a=1 --metadata b true",
            "--metadata: \"b\": expected NAME=VALUE",
        ),
        (&format!("{new_token} 2020-01-31"), "this date has already passed"),
        (&format!("{new_token} tomorrow"), "must be a date such as"),
    ];
    for (line, problem) in lines {
        let mut command = ticketlock_command();
        let output = command.args(line.split(' ')).output().expect("the process runs");
        assert_eq!(exit_code(&output), 64, "{line}: {output:?}");
        assert_eq!(text(&output.stderr).matches(problem).count(), 1, "{line}: {output:?}");
    }
}

/// Goal: options after the command belong to it, even without `--`.
#[test]
fn the_command_has_its_own_config_option() {
    let server = ServerProcess::start();
    let output = server.run(&["lock", "k", "echo", "--config", "missing.toml"]);
    assert_eq!(text(&output.stdout), "--config missing.toml\n", "{output:?}");
}

/// Goal: client options work before the subcommand too, and the arguments of a locked command stay its own.
#[test]
fn client_options_can_precede_the_subcommand() {
    let server = ServerProcess::start();
    let run = |words: &str| {
        let words = words.replace("URL", &server.endpoint);
        let mut command = ticketlock_command();
        command.env("TICKETLOCK_ENDPOINT", "http://127.0.0.1:1");
        command.args(words.split(' ')).output().expect("it runs")
    };

    for (words, expected) in [
        ("--endpoint URL lock k -- echo --endpoint -- x", "--endpoint -- x\n"),
        ("--owner ls --endpoint=URL lock held --detach", ""),
        ("-o json --endpoint URL ls", r#""owner":"ls""#),
        ("--endpoint URL pool set p --members a --reason test", ""),
        ("--endpoint URL --output=json pool ls", r#""key":"p""#),
    ] {
        let output = run(words);
        let is_expected = output.status.success() && text(&output.stdout).contains(expected);
        assert!(is_expected, "{words}: {output:?}");
    }

    for (words, expected) in [
        (
            "--endpoint URL ls --endpoint=URL",
            "both before and after the subcommand",
        ),
        ("--endpoint URL version", "unexpected argument '--endpoint'"),
        ("--endpoint URL lcok k", "'lock'"),
        ("--ttl 5s lock k -- true", "'lock --ttl' exists"),
    ] {
        let output = run(words);
        let is_expected = output.status.code() == Some(64) && text(&output.stderr).contains(expected);
        assert!(is_expected, "{words}: {output:?}");
    }
}
