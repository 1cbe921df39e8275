//! Goal: the help begins with what most people need, and a wrong subcommand names the right one.

use test_support::cli_server::ServerProcess;

use crate::jobs::check;
use crate::running::assert_has;

#[test]
fn the_help_begins_with_the_most_used_commands() {
    let server = ServerProcess::start();
    let help = check(&server, "--help", 0);
    assert_has(&help, &["\n\nCommon commands:\n  lock ", "Lock administration:"]);
    assert!(help.lines().all(|line| line.len() <= 100), "{help}");
}

#[test]
fn only_the_long_help_has_rare_options() {
    let server = ServerProcess::start();
    for (subcommand, first, rare) in [
        ("lock", "-w, --wait", "--on-disconnect"),
        ("serve", "    --store", "--keepalive-interval"),
        ("history", "    --prefix", "TICKETLOCK_CERT_KEY"),
    ] {
        let short = check(&server, &format!("{subcommand} -h"), 0);
        assert_has(&short, &[&format!("Options:\n  {first} ")]);
        assert!(!short.contains(rare), "{short}");
        assert_has(&check(&server, &format!("{subcommand} --help"), 0), &[rare]);
    }
}

#[test]
fn a_guessed_name_leads_to_the_subcommand() {
    let server = ServerProcess::start();
    for (line, intended) in [
        ("run k -- true", "lock"),
        ("exec k true", "lock"),
        ("unfreeze deploy/", "thaw"),
        ("get", "show"),
        ("get k", "show"),
    ] {
        let tip = format!("a similar subcommand exists: '{intended}'\n");
        assert_has(&check(&server, line, 64), &[&tip]);
    }
}

/// Goal: `status` can mean one key, all keys or the server, so the tip names a subcommand for each.
#[test]
fn status_leads_to_the_subcommands_that_report_state() {
    let server = ServerProcess::start();
    let tip = "some similar subcommands exist: 'show', 'ls', 'health'\n";
    for line in ["status", "status k"] {
        assert_has(&check(&server, line, 64), &[tip]);
    }
}

#[test]
fn the_wrong_subcommand_names_the_right_one() {
    let server = ServerProcess::start();
    check(&server, "hold manual --for 1h --reason r", 0);
    check(&server, "lock detached --detach --ttl 1h", 0);
    for (line, status, right) in [
        ("unlock manual", 64, "release"),
        ("unlock manual --reason r", 64, "release"),
        ("unlock manual --token 1", 76, "release"),
        ("release detached --token 1", 64, "unlock"),
        ("release detached --reason r", 75, "unlock"),
        ("renew manual --for 1h", 64, "extend"),
        ("renew manual --token 1", 76, "extend"),
        ("extend detached --token 1 --ttl 1h", 64, "renew"),
        ("extend detached --for 1h --reason r", 75, "renew"),
        ("hold --all --for 1h --reason r", 64, "freeze"),
        ("hold deploy/ --for 1h --reason r", 64, "freeze"),
        ("freeze manual", 64, "hold"),
        ("freeze -h", 0, "hold"),
        ("thaw manual", 75, "release"),
    ] {
        let output = check(&server, line, status);
        assert_has(&output, &[&format!("ticketlock {right}")]);
        assert!(!output.contains("--token-file"), "{output}");
    }
    // A lock that is simply lost has nothing to do with `hold`.
    assert!(!check(&server, "renew detached --token 1", 76).contains("extend"));
}
