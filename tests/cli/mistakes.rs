//! Goal: `ticketlock lock` runs what a shell would run. The CLI rejects a probable mistake that would make a command
//! ineffective, and every legal key and job ID remains usable.

#![expect(clippy::expect_used, reason = "tests")]

use std::process::{Command, Output};

use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::serve_command;

use crate::jobs::check;
use crate::running::{Running, assert_has};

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
fn an_empty_string_and_a_misplaced_job_option_are_rejected() {
    let server = ServerProcess::start();
    for (words, expected) in [
        (&["-c", " "][..], "the command is empty"),
        (&["echo", "--every", "day"], "--every follows the command"),
        (&["echo", "--once=7"], "--once follows the command"),
    ] {
        let output = server.run(&[&["lock", "k"], words].concat());
        assert_eq!(exit_code(&output), 64, "{output:?}");
        assert!(messages(&output).contains(expected), "{output:?}");
    }

    for words in [&["--", "echo", "--every", "day"][..], &["echo", "work", "--once"]] {
        let output = server.run(&[&["lock", "k"], words].concat());
        assert_eq!(exit_code(&output), 0, "{output:?}");
    }
}

#[test]
fn a_service_account_runs_its_string_in_sh() {
    let server = ServerProcess::start();
    for (shell, expected) in [
        ("/usr/sbin/nologin", "sh\n"),
        ("/bin/false", "sh\n"),
        ("/usr/bin/true", "sh\n"),
        ("", "sh\n"),
        ("/bin/bash", "/bin/bash\n"),
    ] {
        let mut command = server.command(&["lock", "k", "-c", "echo $0"]);
        let output = command.env("SHELL", shell).output().expect("it starts");
        assert_eq!(
            (exit_code(&output), &*output.stdout),
            (0, expected.as_bytes()),
            "{shell}"
        );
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
fn a_missing_key_is_rejected() {
    let server = ServerProcess::start();
    for key in ["sh", "/bin/sh", "exec"] {
        let message = check(&server, &format!("lock --wait 1m -- {key} echo $ran"), 64);
        assert_has(&message, &["there is no key before --", "--literal"]);
        assert!(!message.contains("$ran"), "{message}");

        let line = format!("lock --literal -- {key} printenv TICKETLOCK_KEY");
        assert_eq!(check(&server, &line, 0), format!("{key}\n"));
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
fn an_id_that_would_never_change_is_rejected() {
    let server = ServerProcess::start();
    let templates = [
        "$(date +%F)",
        "`date`",
        "${DAY}",
        "$TODAY",
        "$today",
        "report-$DATE.csv",
        "{{ ds }}",
    ];
    let formats = ["report-%F", "%Y%m%d", "date +%s", "%FT%H", "{today}"];
    let periods = ["day", "Week", "day@23:00", "daily"];
    for id in [&templates[..], &formats, &periods].concat() {
        let output = server.run(&["lock", "k", "--once", id, "--", "echo", "ran"]);
        assert_eq!((exit_code(&output), &*output.stdout), (64, &[][..]), "{id}");
        assert_has(&messages(&output), &["--once", "--every", "--literal"]);

        for expected in ["ran\n", ""] {
            let output = server.run(&["lock", "k", "--once", id, "--literal", "--", "echo", "ran"]);
            assert_eq!((exit_code(&output), &*output.stdout), (0, expected.as_bytes()), "{id}");
        }
        let forgotten = server.run(&["forget", "k", "--once", id, "--reason=r"]);
        assert_eq!(exit_code(&forgotten), 0, "{forgotten:?}");
    }
}

#[test]
fn a_file_name_is_not_mistaken_for_a_template() {
    let server = ServerProcess::start();
    for id in [
        "$100-invoice.pdf",
        "photo-%F0%9F.jpg",
        "%d0%9f.txt",
        "~$draft.docx",
        "Outer$Inner.class",
        "US$5",
        "it`s",
        "100%done",
        "50%",
        "fix%2Flogin",
        "week-52",
        "today",
    ] {
        assert_eq!(check(&server, &format!("lock k --once {id} echo ran"), 0), "ran\n");
    }
}

#[test]
fn a_pattern_or_list_is_rejected_unless_it_is_meant_literally() {
    let server = ServerProcess::start();
    let block = "--for=1h --reason=r";
    for (line, problem) in [
        (format!("freeze eu/,us/ {block}"), "lists"),
        (format!("freeze web,db {block}"), "lists"),
        (format!("freeze eu/*/prod {block}"), "wildcards"),
        (format!("freeze ${{ENV}}/ {block}"), "unexpanded"),
        (format!("freeze --key eu/ {block}"), "omit --key"),
        (format!("hold stage/ {block}"), "ticketlock freeze"),
        (format!("hold stage/* {block}"), "ticketlock freeze"),
        (format!("hold a,b {block}"), "lists"),
        ("wait other/*".to_owned(), "exactly this name"),
        ("ls team/*".to_owned(), "wildcards"),
        ("freezes team/*".to_owned(), "wildcards"),
        ("pool ls team/*".to_owned(), "wildcards"),
        ("history --prefix team/*".to_owned(), "wildcards"),
    ] {
        assert_has(&check(&server, &line, 64), &[problem, "--literal"]);
        check(&server, &format!("{line} --literal"), 0);
    }
    for line in [
        "watch team/*",
        "move team/* other --store memory:",
        "partitions --store memory: --recreate team/*=other",
        "serve --check-config --permanent-prefixes */leader",
    ] {
        let status = if line.starts_with("serve") { 78 } else { 64 };
        assert_has(&check(&server, line, status), &["prefix", "*"]);
    }

    check(&server, "lock stage/ --no-wait true", 75);
    check(&server, "lock eu/,us/web --no-wait true", 75);
    assert_has(&check(&server, "ls stage/* --literal", 0), &["stage/*"]);
    check(&server, &format!("freeze cn=ann,dc=example/ {block}"), 0);

    // Undoing needs no option.
    for line in ["thaw eu/,us/", "thaw --key eu/", "release stage/ --reason=r"] {
        check(&server, line, 0);
    }
}

#[test]
fn a_listing_accepts_every_key_without_a_wildcard() {
    let server = ServerProcess::start();
    for key in ["tiles/12,34", "Smith, J", "${name}/a", "padded "] {
        let run = |words: &[&str]| {
            let output = server.run(&[words, &[key]].concat());
            assert_eq!(exit_code(&output), 0, "{words:?}: {output:?}");
            String::from_utf8(output.stdout).expect("text")
        };
        run(&["lock", "--detach"]);
        assert_has(&run(&["ls"]), &[key]);
        run(&["history", "--prefix"]);
        run(&["freezes"]);
        run(&["pool", "ls"]);
        assert_eq!(exit_code(&server.run(&["wait", key])), 64);
    }
}

#[test]
fn the_server_rejects_an_empty_configuration_file() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = format!("{}/settings.toml", folder.path().display());
    let check_config = |path: &str| {
        let mut command = serve_command(&["--store=memory:", "--check-config", "--config", path]);
        command.output().expect("it runs")
    };

    for (text, status) in [("", 78), (" \n", 78), ("# The defaults.\n", 0)] {
        std::fs::write(&path, text).expect("written");
        let output = check_config(&path);
        assert_eq!(exit_code(&output), status, "{output:?}");
        assert_eq!(messages(&output).contains("file is empty"), status != 0, "{output:?}");
    }
    assert_eq!(exit_code(&check_config("/dev/null")), 0);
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
