//! Goal: a usage error states only the limits and requirements that apply to the user.

#![expect(clippy::expect_used, reason = "tests")]

use test_support::cli_server::{ServerProcess, exit_code};

use crate::jobs::{check, start};
use crate::running::assert_has;

/// Runs a command with `TICKETLOCK_ENDPOINT` and one more environment variable, and returns its usage error.
fn usage_error(server: &ServerProcess, line: &str, variable: &str, value: &str) -> String {
    let mut command = server.command(&Vec::from_iter(line.split(' ')));
    let output = command.env(variable, value).output().expect("the command starts");
    assert_eq!(exit_code(&output), 64, "{line}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn an_invalid_capacity_states_the_default_limit() {
    let server = ServerProcess::start();
    for capacity in ["0", "-1", "many", "4294967296"] {
        let error = check(&server, &format!("lock k --capacity={capacity} true"), 64);
        let limit = ticketlock::internals::config::limits::Limits::default().permits_max;
        assert_has(
            &error,
            &["--capacity", &format!("by default, the server allows 1 to {limit}\n")],
        );
        assert!(!error.contains("4294967295"), "{error}");
    }
}

#[test]
fn a_capacity_above_the_default_limit_reaches_the_server() {
    let server = start(&["--permits-max=2000000"]);
    for capacity in [1, 2_000_000] {
        check(&server, &format!("lock k{capacity} --capacity {capacity} true"), 0);
    }
}

#[test]
fn options_from_the_environment_are_not_shown_as_required() {
    let server = ServerProcess::start();
    for (line, usage) in [
        ("show", "Usage: ticketlock show [OPTIONS] <KEY>\n"),
        ("lock k", "Usage: ticketlock lock [OPTIONS] <KEY>"),
        (
            "lock k --verbose --quiet true",
            "Usage: ticketlock lock [OPTIONS] <KEY>",
        ),
        ("renew k", "Usage: ticketlock renew [OPTIONS] --token <TOKEN> <KEY>\n"),
        ("pool show", "Usage: ticketlock pool show "),
    ] {
        let error = usage_error(&server, line, "TICKETLOCK_OWNER", "ann");
        assert_has(&error, &[usage]);
        assert!(!error.contains("--endpoint") && !error.contains("--owner"), "{error}");
    }
}

#[test]
fn a_required_option_is_not_requested_if_the_environment_sets_it() {
    let server = ServerProcess::start();
    assert_has(&check(&server, "move", 64), &["--store"]);

    let error = usage_error(&server, "move", "TICKETLOCK_STORE", "memory:");
    assert_has(&error, &["<PREFIX>"]);
    assert!(!error.contains("--store"), "{error}");
}

#[test]
fn an_option_from_the_environment_still_requires_its_companion() {
    let server = ServerProcess::start();
    let error = usage_error(&server, "show k", "TICKETLOCK_CERT", "client.pem");
    assert_has(&error, &["--cert-key"]);
}
