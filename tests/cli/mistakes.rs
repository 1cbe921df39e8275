//! Goal: `ticketlock lock` runs what a shell would run, and warns about a probable mistake without refusing it.

#![expect(clippy::expect_used, reason = "tests")]

use std::process::{Command, Output};

use test_support::cli_server::{ServerProcess, exit_code};

use crate::jobs::check;
use crate::running::Running;

fn messages(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Another process writes the file. If this one did, a child of another test could inherit it, and keep it busy.
fn write_script(path: &str, text: &str) {
    let script = r#"printf %s "$1" >"$0" && chmod +x "$0""#;
    let status = Command::new("sh").args(["-c", script, path, text]).status();
    assert!(status.expect("the shell starts").success());
}

#[test]
fn a_script_runs_without_a_line_for_its_interpreter() {
    let server = ServerProcess::start();
    let folder = tempfile::tempdir().expect("a folder");
    let path = format!("{}/my job", folder.path().display());
    write_script(&path, "echo \"$TICKETLOCK_KEY $# $1\"\nexit 7\n");

    for program in [path.as_str(), "my job"] {
        let mut command = server.command(&["lock", "k", "--", program, "a `b` $c"]);
        let output = command.env("PATH", folder.path()).output().expect("it starts");
        assert_eq!(exit_code(&output), 7, "{output:?}");
        assert_eq!(output.stdout, b"k 1 a `b` $c\n");
    }
}

#[test]
fn a_script_with_crlf_is_not_called_missing() {
    let server = ServerProcess::start();
    let folder = tempfile::tempdir().expect("a folder");
    let path = format!("{}/job", folder.path().display());
    write_script(&path, "#!/bin/sh\r\ntrue\r\n");

    let output = server.run(&["lock", "k", "--", &path]);
    assert_eq!(exit_code(&output), 127);
    assert!(messages(&output).contains("CRLF"), "{output:?}");
}

#[test]
fn a_missing_key_gets_a_warning() {
    let server = ServerProcess::start();
    for key in ["sh", "/bin/sh"] {
        let output = server.run(&["lock", "--wait", "1m", "--", key, "printenv", "TICKETLOCK_KEY"]);
        assert_eq!(output.stdout, format!("{key}\n").as_bytes());
        assert!(messages(&output).contains("warning: there is no key"), "{output:?}");
    }

    for line in [
        "lock sh -- true --",
        "lock sh true -- a",
        "lock -- -k true",
        "lock -- jobs/a true",
    ] {
        let words: Vec<_> = line.split(' ').collect();
        let output = server.run(&words);
        assert_eq!(exit_code(&output), 0, "{line}");
        assert_eq!(messages(&output), "", "{line}");
    }
}

#[test]
fn an_id_that_no_shell_has_expanded_gets_a_warning() {
    let server = ServerProcess::start();
    let run = |id: &str| server.run(&["lock", "k", "--once", id, "--", "echo", "ran"]);
    for id in ["$(date)", "report-%F", "`date`", "$TODAY"] {
        for expected in ["ran\n", ""] {
            let output = run(id);
            assert_eq!(exit_code(&output), 0);
            assert_eq!(output.stdout, expected.as_bytes());
            assert!(messages(&output).contains("warning: --once"), "{output:?}");
        }
    }

    for id in ["2030-12-24", "fix%2Flogin", "50%"] {
        assert_eq!(messages(&run(id)), "");
    }
}

#[test]
fn a_period_as_an_id_gets_a_warning() {
    let server = ServerProcess::start();
    assert!(check(&server, "lock k --once week true", 0).contains("use --every week"));
    assert_eq!(check(&server, "lock k --once week-52 true", 0), "");
}

#[test]
fn a_capacity_implies_one_permit_and_a_sequence_the_newest() {
    let server = ServerProcess::start();
    for status in [0, 0, 75] {
        check(&server, "lock k --capacity 2 --no-wait --detach --ttl 10m", status);
    }
    assert!(check(&server, "lock job --capacity 2 --once id true", 0).contains("--capacity has no effect"));

    let older = Running::waiting(&server, "k --sequence 1", "true");
    let _newer = Running::start(&server, "k --sequence 2", "true");
    assert_eq!(older.finish().code, 75);
}

#[test]
fn a_value_with_another_likely_meaning_gets_a_warning() {
    let server = ServerProcess::start();
    for (start, value, is_doubtful) in [
        ("history --since", "1798500000", true),
        ("history --since", "20301224", true),
        ("history --since", "3600", false),
        ("pool set k --members", "a b c", true),
        ("pool set k --members", "Pixel 8, Pixel 9", false),
    ] {
        let output = server.run(&Vec::from_iter(start.split(' ').chain([value])));
        assert_eq!(exit_code(&output), 0, "{output:?}");
        assert_eq!(messages(&output).contains("warning: --"), is_doubtful, "{output:?}");
    }
}
