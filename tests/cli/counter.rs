//! Goal: if eight shells increment a number in a file under a lock, 25 times each, no increment is lost, and the fencing tokens
//! increase in the order of the increments.

#![expect(clippy::expect_used, reason = "tests")]

use std::process::Stdio;

use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::{isolated, quoted_binary};

#[test]
fn concurrent_increments_under_a_lock_are_not_lost() {
    let server = ServerProcess::start();
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("f"), "0\n").expect("written");
    let program = quoted_binary();
    let script = format!(
        r#"for i in $(seq 25); do
             {program} lock counter -- sh -c \
               'n=$(cat f); echo $((n+1)) > f; echo $TICKETLOCK_FENCING_TOKEN >> tokens' || exit 1
           done"#
    );
    let shell = || {
        let mut command = isolated("sh");
        command
            .args(["-c", &script])
            .current_dir(directory.path())
            .stdin(Stdio::null());
        command
            .env("TICKETLOCK_ENDPOINT", &server.endpoint)
            .spawn()
            .expect("a shell")
    };
    let shells: Vec<_> = (0..8).map(|_| shell()).collect();
    for mut shell in shells {
        assert!(shell.wait().expect("the command ends").success());
    }
    let listed = server.run(&["ls", "-o", "json"]);
    assert_eq!(
        (exit_code(&listed), listed.stdout.len()),
        (0, 0),
        "no holders or waiters must be left"
    );
    let count = std::fs::read_to_string(directory.path().join("f")).expect("read");
    assert_eq!(count.trim(), "200");
    let tokens = std::fs::read_to_string(directory.path().join("tokens")).expect("read");
    let tokens: Vec<u64> = tokens.lines().map(|it| it.parse().expect("a number")).collect();
    assert_eq!(tokens.len(), 200);
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}
