//! Goal: `ticketlock backup`, `restore` and `inspect` work. If they fail, they print the reason and change nothing.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Output, Stdio};

use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::ticketlock_command;
use test_support::wait::wait_until;

fn run(args: &[&str]) -> Output {
    ticketlock_command().args(args).output().expect("the process runs")
}

/// Asserts that a command has succeeded, and returns its standard output.
fn stdout_of(output: Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout).expect("utf-8").trim().to_owned()
}

/// Asserts that a command has failed, and returns its standard error.
fn stderr_of_failure(output: Output) -> String {
    assert!(!output.status.success());
    String::from_utf8(output.stderr).expect("utf-8")
}

fn acquire(server: &ServerProcess, key: &str) -> u64 {
    let token = stdout_of(server.run(&["lock", key, "--detach", "--ttl", "5m"]));
    token.parse().expect("a token")
}

fn end_pause(server: &ServerProcess) {
    stdout_of(server.run(&["end-pause", "--yes", "--reason=restored"]));
}

fn inspect(dir: &Path) -> serde_json::Value {
    let shown = stdout_of(run(&["inspect", &dir.display().to_string(), "-o", "json"]));
    serde_json::from_str(&shown).expect("JSON")
}

fn count(store: &serde_json::Value, list: &str) -> usize {
    store.get(list).and_then(|list| list.as_array()).expect("a list").len()
}

#[test]
fn a_backup_can_be_restored() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let text = |name: &str| path(name).display().to_string();
    let server = ServerProcess::start_with(&format!("file:{}", text("store")), "127.0.0.1:0");
    let before: Vec<u64> = (0..100).map(|nth| acquire(&server, &format!("key {nth}"))).collect();
    // Operators need no token, so an invalid one does not matter.
    let mut backup = server.command(&["backup", &text("copy")]);
    stdout_of(
        backup
            .env("TICKETLOCK_TOKEN", "not a token\n")
            .output()
            .expect("the command runs"),
    );
    let of_backup = stderr_of_failure(run(&["inspect", &text("copy")]));
    assert!(of_backup.contains("ticketlock restore"), "{of_backup}");
    let twice = stderr_of_failure(server.run(&["backup", &text("copy")]));
    assert!(twice.contains("already exists; nothing was changed"), "{twice}");
    let below_file = stderr_of_failure(server.run(&["backup", &text("copy/second")]));
    assert!(
        below_file.contains(&format!("cannot write {}", text("copy/second"))),
        "{below_file}"
    );
    let in_use = stderr_of_failure(run(&["inspect", &text("store")]));
    assert!(in_use.contains("in use by process"), "{in_use}");
    // The backup does not contain this lock. Nevertheless, the restored store must not issue its token again.
    let after = acquire(&server, "later");
    drop(server);

    let restored = stdout_of(run(&["restore", &text("copy"), &text("restored"), "-o", "json"]));
    assert!(restored.contains("\"shards\":32"), "{restored}");
    for private in ["store/journal.db", "copy", "restored/journal.db"] {
        let mode = fs::metadata(path(private)).expect("a file").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{private}: only the owner of the file may read it");
    }
    let again = stderr_of_failure(run(&["restore", &text("copy"), &text("restored")]));
    assert!(again.contains("already contains a store"), "{again}");
    let (old, new) = (inspect(&path("store")), inspect(&path("restored")));
    assert_eq!((count(&old, "holders"), count(&new, "holders")), (101, 100));
    assert_ne!(
        old.get("store_id"),
        new.get("store_id"),
        "a restored store must get a new id"
    );

    let server = ServerProcess::start_with(&format!("file:{}", text("restored")), "127.0.0.1:0");
    let unlocked = stdout_of(server.run(&["unlock", "key 7", "--token", &before.get(7).expect("taken").to_string()]));
    assert!(unlocked.contains("unlocked without reporting"), "{unlocked}");
    end_pause(&server);
    let next = acquire(&server, "later");
    assert!(next > after, "token {next} must be greater than {after}");
    drop(server);

    let mut bytes = fs::read(path("copy")).expect("read");
    let middle = bytes.len() / 2;
    bytes.truncate(middle);
    fs::write(path("half"), bytes).expect("written");
    let damaged = stderr_of_failure(run(&["restore", &text("half"), &text("nowhere")]));
    assert!(damaged.contains("is not a valid backup"), "{damaged}");
    let nothing = stderr_of_failure(run(&["inspect", &text("nowhere")]));
    assert!(nothing.contains("does not contain a store"), "{nothing}");
    let memory = ServerProcess::start();
    let none = stderr_of_failure(memory.run(&["backup", &text("none")]));
    assert!(none.contains("the memory store does not support backups"), "{none}");
}

/// The backup lacks a lock whose holder is still running.
#[test]
fn a_restored_store_pauses_grants() {
    let dir = tempfile::tempdir().expect("a directory");
    let [store, restored, backup] =
        ["store", "restored", "backup"].map(|name| format!("{}/{name}", dir.path().display()));
    let try_lock = |server: &ServerProcess| exit_code(&server.run(&["lock", "k", "--no-wait", "--", "true"]));
    let server = ServerProcess::start_with(&format!("file:{store}"), "127.0.0.1:0");
    stdout_of(server.run(&["backup", &backup]));
    stdout_of(server.run(&["lock", "k", "--detach", "--no-wait"]));
    let said = stdout_of(run(&["restore", &backup, &restored]));
    assert!(said.contains("paused for 30s"), "{said}");

    let restored = format!("file:{restored}");
    let server = ServerProcess::start_with(&restored, "127.0.0.1:0");
    assert_eq!(try_lock(&server), 75);
    let server = server.kill_and_restart(&restored);
    assert_eq!(try_lock(&server), 75);

    end_pause(&server);
    assert_eq!(try_lock(&server), 0);
    assert_eq!(try_lock(&server.kill_and_restart(&restored)), 0);
}

#[test]
fn a_mistyped_restore_creates_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let text = |name: &str| dir.path().join(name).display().to_string();
    let server = ServerProcess::start_with(&format!("file:{}", text("store")), "127.0.0.1:0");
    acquire(&server, "k");
    stdout_of(server.run(&["backup", &text("copy")]));
    let restore = |file: &str, store: &str| {
        let mut command = ticketlock_command();
        command.current_dir(&dir).args(["restore", file, store]);
        command.output().expect("the process runs")
    };

    for url in [
        "postgres//ann@127.0.0.1/locks",
        "postgresql:/127.0.0.1/locks",
        "postgres;//127.0.0.1",
        "etcd:127.0.0.1",
    ] {
        assert_eq!(restore("copy", url).status.code(), Some(64), "{url}");
    }
    let swapped = stderr_of_failure(restore("store", "copy"));
    assert!(swapped.contains("ticketlock restore FILE STORE"), "{swapped}");
    assert_eq!(fs::read_dir(&dir).expect("a directory").count(), 2);

    // A directory may have the name of a database.
    stdout_of(restore("copy", "postgres/locks"));
    let shown = stdout_of(run(&["inspect", &text("postgres/locks")]));
    assert!(shown.contains("1 holder, 0 waiters"), "{shown}");
}

/// The original is restarted quickly after the backup, and the same backup is restored twice.
#[test]
fn tokens_never_fall_after_a_restore() {
    let dir = tempfile::tempdir().expect("a directory");
    let text = |name: &str| dir.path().join(name).display().to_string();
    let (mut store, mut highest) = (format!("file:{}", text("original")), 0);
    let mut server = ServerProcess::start_with(&store, "127.0.0.1:0");
    stdout_of(server.run(&["backup", &text("copy")]));
    for (name, floor) in [("first", 0), ("second", 0), ("raised", 7_000_000_000_000_000_u64)] {
        for _ in 0..4 {
            let token = acquire(&server, "k");
            assert!(token > highest, "{store}: {token} after {highest}");
            stdout_of(server.run(&["unlock", "k", "--token", &token.to_string()]));
            (highest, server) = (token, server.kill_and_restart(&store));
        }
        let said = stdout_of(run(&[
            "restore",
            &text("copy"),
            &text(name),
            "--tokens-above",
            &floor.to_string(),
        ]));
        let start = said
            .trim_end()
            .rsplit_once("fencing tokens start above ")
            .expect("a line")
            .1;
        let start: u64 = start.parse().expect("a number");
        assert!(start >= highest.max(floor), "{name}: {start} after {highest}");
        (highest, store) = (start, format!("file:{}", text(name)));
        server = ServerProcess::start_with(&store, "127.0.0.1:0");
        end_pause(&server);
    }
    assert!(acquire(&server, "k") > highest);
}

#[test]
fn concurrent_backups_are_complete() {
    let dir = tempfile::tempdir().expect("a directory");
    let text = |name: &str| dir.path().join(name).display().to_string();
    let server = ServerProcess::start_with(&format!("file:{}", text("store")), "127.0.0.1:0");
    for nth in 0..20 {
        acquire(&server, &format!("key {nth}"));
    }
    let names: Vec<String> = (0..6).map(|nth| format!("copy{nth}")).collect();
    let started = names.iter().map(|name| {
        let mut command = server.command(&["backup", &text(name)]);
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the command starts")
    });
    let running: Vec<_> = started.collect();
    for (child, name) in running.into_iter().zip(&names) {
        stdout_of(child.wait_with_output().expect("the process ends"));
        let restored = format!("{name}-restored");
        stdout_of(run(&["restore", &text(name), &text(&restored)]));
        assert_eq!(count(&inspect(&dir.path().join(&restored)), "holders"), 20);
    }
}

#[test]
fn a_backup_goes_through_pipes() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = ServerProcess::start_with(&format!("file:{}/store", dir.path().display()), "127.0.0.1:0");
    stdout_of(server.run(&["lock", "k", "--detach", "--ttl=1h"]));
    let command = |args: &[&str]| {
        let mut command = server.command(args);
        command.current_dir(dir.path());
        command
    };
    let restore = |backup: &[u8]| {
        let (reader, mut writer) = std::io::pipe().expect("a pipe");
        writer.write_all(backup).expect("written");
        drop(writer);
        let output = command(&["restore", "-", "file:restored"]).stdin(reader).output();
        exit_code(&output.expect("it runs"))
    };

    let backup = command(&["backup", "-"]).output().expect("it runs");
    assert_eq!((exit_code(&backup), &*backup.stderr), (0, &[][..]));
    assert!(!dir.path().join("-").exists());
    for length in [0, backup.stdout.len() - 1] {
        assert_eq!(restore(backup.stdout.split_at(length).0), 1, "{length} bytes");
    }
    assert_eq!(restore(&backup.stdout), 0);
    fs::write(dir.path().join("backup"), &backup.stdout).expect("written");
    let into_pipe = command(&["restore", "backup", "-"]).output().expect("it runs");
    assert_eq!(exit_code(&into_pipe), 64);
    assert!(!dir.path().join("-").exists());
    let content = stdout_of(command(&["inspect", "file:restored"]).output().expect("it runs"));
    assert!(content.contains("holds \"k\""), "{content}");

    // The reader has exited, so nobody has the backup. A process that another test is starting can briefly inherit it.
    wait_until("a backup into a closed pipe fails", || {
        let (_, writer) = std::io::pipe().expect("a pipe");
        exit_code(&command(&["backup", "-"]).stdout(writer).output().expect("it runs")) == 1
    });
    assert_eq!(exit_code(&server.run(&["backup", "-", "-o", "json"])), 64);
}
