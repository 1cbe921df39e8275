//! Goal: the metrics by prefix say who waits and why, and the server refuses a list that it cannot report.

use rustix::process::Signal;
use test_support::cli_server::ServerProcess;
use test_support::programs::serve_command;
use test_support::wait::wait_until;

use crate::jobs::{check, metric, start};
use crate::running::Running;

fn of_prefix(server: &ServerProcess, name: &str, prefix: &str) -> f64 {
    metric(server, &format!("ticketlock_prefix_{name}{{prefix={prefix:?}}}"))
}

#[test]
fn a_key_counts_for_its_longest_prefix() {
    let server = start(&[r#"--monitored-prefixes=a/,a/b/,a/,idle/,"ä\\b\""#]);
    for key in ["a/1", "a/b", "a/b/1", "a", r#""ä\\b\"1"#] {
        check(&server, &format!("lock {key} true"), 0);
    }

    for (prefix, count) in [
        ("a/", 2.0),
        ("a/b/", 1.0),
        ("idle/", 0.0),
        (r#""ä\\b\""#, 1.0),
        ("other", 1.0),
    ] {
        assert_eq!(of_prefix(&server, "grants_total", prefix), count, "{prefix}");
        assert_eq!(of_prefix(&server, "hold_seconds_count", prefix), count, "{prefix}");
    }
}

#[test]
fn a_holder_is_only_blamed_if_others_wait_for_it() {
    let server = start(&[
        "--monitored-prefixes=alone,stuck,manual,frozen,leader",
        "--permanent-prefixes=leader",
    ]);
    for key in ["alone", "stuck", "frozen", "leader"] {
        check(&server, &format!("lock {key} --detach --ttl 10m"), 0);
    }
    check(&server, "hold manual --for 1h --reason test", 0);
    check(&server, "freeze frozen --for 1h --reason test", 0);
    let _waiters = ["stuck", "manual", "frozen", "leader"].map(|key| Running::waiting(&server, key, "true"));

    for (name, expected) in [
        ("holders", "alone stuck manual frozen leader"),
        ("waiters", "stuck manual frozen leader"),
        ("frozen_waiters", "frozen"),
        ("oldest_hold_seconds", "alone stuck frozen"),
        ("blocking_hold_seconds", "stuck manual"),
        ("oldest_wait_seconds", "stuck manual"),
    ] {
        let mut prefixes = vec!["alone", "stuck", "manual", "frozen", "leader", "other"];
        prefixes.retain(|prefix| of_prefix(&server, name, prefix) > 0.0);
        assert_eq!(prefixes.join(" "), expected, "{name}");
    }
}

#[test]
fn refusals_of_frozen_keys_and_of_leaders_have_their_own_reasons() {
    let server = start(&["--monitored-prefixes=a/", "--permanent-prefixes=a/leader"]);
    let refusals = |reason: &str| {
        let series = format!(r#"ticketlock_prefix_refusals_total{{prefix="a/",reason="{reason}"}}"#);
        metric(&server, &series)
    };
    for key in ["a/held", "a/leader"] {
        check(&server, &format!("lock {key} --detach --ttl 10m"), 0);
    }
    check(&server, "lock a/frozen --once done true", 0);
    check(&server, "freeze a/frozen --for 1h --reason test", 0);

    check(&server, "lock a/frozen --once done true", 0);
    for key in ["a/held", "a/leader", "a/frozen"] {
        check(&server, &format!("lock {key} --no-wait true"), 75);
        check(&server, &format!("lock {key} --wait 2s true"), 75);
        let waiter = Running::waiting(&server, key, "true");
        waiter.signal(Signal::TERM);
        waiter.finish();
    }

    for (reason, count) in [
        ("frozen", 3.0),
        ("permanent", 3.0),
        ("would_wait", 1.0),
        ("wait_timeout", 1.0),
        ("cancelled", 1.0),
        ("disconnected", 0.0),
    ] {
        wait_until(reason, || refusals(reason) >= count);
        assert_eq!(refusals(reason), count, "{reason}");
    }
}

#[test]
fn wrong_lists_are_refused() {
    let teams = |count: u32| Vec::from_iter((0..count).map(|team| format!("team{team}/"))).join(",");
    for (list, problem) in [
        (teams(100), ""),
        (teams(101), "the limit is 100"),
        ("a/,other".to_owned(), "all remaining keys"),
        ("a/*".to_owned(), "remove the `*`"),
    ] {
        let mut serve = serve_command(&["--store=memory:", "--check-config", "--monitored-prefixes", &list]);
        let output = serve.output().expect("it runs");
        assert_eq!(output.status.success(), problem.is_empty(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(problem), "{output:?}");
    }
}
