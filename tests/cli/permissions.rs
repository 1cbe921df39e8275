//! Tests what the commands may read on a server with an access file, with and without the socket for operators.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Output, Stdio};

use tempfile::TempDir;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::serve_command;

const TOKEN: &str = "secret";

/// A server on which the identity of [`TOKEN`] may use `jobs/` and `night shift/`.
struct GuardedServer {
    process: ServerProcess,
    folder: TempDir,
}

impl GuardedServer {
    fn start(socket: &str) -> Self {
        let folder = TempDir::new().expect("a folder");
        let hash = ticketlock::internals::access::hash(TOKEN);
        let mut access = format!("[[token]]\nidentity = 'team'\nsha256 = '{hash}'\n");
        for prefix in ["night shift/", "jobs/"] {
            access += &format!("[[rule]]\nidentity = 'team'\nprefix = '{prefix}'\nallow = ['acquire', 'inspect']\n");
        }
        fs::write(folder.path().join("access.toml"), access).expect("written");

        let mut serve = serve_command(&["--store=file:store", "--http=off"]);
        serve.args(["--access=access.toml", "--admin-socket", socket]);
        serve.stderr(fs::File::create(folder.path().join("log")).expect("created"));
        let process = ServerProcess::spawn(serve.current_dir(&folder));
        Self { process, folder }
    }

    /// Runs a command, and returns all that it has printed.
    #[track_caller]
    fn check(&self, token: Option<&str>, line: &str, status: i32) -> String {
        let mut command = self.process.command(&Vec::from_iter(line.split(' ')));
        if let Some(token) = token {
            command.env("TICKETLOCK_TOKEN", token);
        }
        let output = command.output().expect("it runs");
        assert_eq!(exit_code(&output), status, "{line}: {output:?}");
        let Output { stdout, stderr, .. } = output;
        String::from_utf8([stdout, stderr].concat()).expect("text")
    }
}

/// Goal: whoever uses an invitation before the server has read it learns that waiting helps.
#[test]
fn an_unknown_token_may_be_new() {
    let server = GuardedServer::start("admin.sock");
    let refusal = server.check(Some("another"), "show jobs/a", 69);
    assert!(refusal.contains("a new one can take 5 s to become valid"), "{refusal}");
}

/// Goal: the server's user reads all keys, without an access token or with one for other keys, but takes no lock.
#[test]
fn the_socket_allows_all_queries() {
    let server = GuardedServer::start("admin.sock");
    for action in [
        "hold web --for=1h --reason=repair",
        "hold db --for=1h --reason=repair",
        "release db --reason=done",
        "freeze deploy/ --for=1h --reason=holiday",
        "pool set staging --members=blue",
    ] {
        server.check(None, action, 0);
    }

    for token in [None, Some(TOKEN)] {
        for (query, expected) in [
            ("ls", "web"),
            ("show web", "repair"),
            ("why web", "held"),
            ("history", "db"),
            ("freezes", "holiday"),
            ("pool ls", "staging"),
            ("pool show staging", "blue"),
            ("wait db -o json", "true"),
        ] {
            let output = server.check(token, query, 0);
            assert!(output.contains(expected), "{query}: {output}");
        }
    }
    server.check(None, "revoke web --within=1m --reason=urgent", 0);
    let log = fs::read_to_string(server.folder.path().join("log")).expect("a log");
    assert!(!log.contains("request refused"), "{log}");

    let refusal = server.check(None, "lock db -- true", 77);
    assert!(refusal.contains("`ticketlock join`"), "{refusal}");
}

/// Goal: without the socket, a list of too many keys names the allowed prefixes, and a command for one of them.
#[test]
fn a_refused_list_names_the_allowed_prefixes() {
    let server = GuardedServer::start("missing/admin.sock");
    for (query, advice) in [
        ("ls", "ticketlock ls jobs/"),
        ("ls night", "ticketlock ls 'night shift/'"),
        ("history --runs", "Retry with --prefix jobs/"),
        ("freezes", "ticketlock freezes jobs/"),
        ("pool ls", "ticketlock pool ls jobs/"),
    ] {
        let output = server.check(Some(TOKEN), query, 77);
        assert!(output.contains(r#""jobs/" or "night shift/""#), "{output}");
        assert!(output.contains(advice), "{output}");
        assert!(!server.check(None, query, 77).contains("jobs/"));
    }
}

/// Goal: a holder whose access token is removed learns that, so that nobody looks for a slow server.
#[test]
fn a_holder_without_access_is_told_the_cause_of_its_loss() {
    let server = GuardedServer::start("admin.sock");
    let script = "echo started; exec sleep 600";
    let mut command = server
        .process
        .command(&["lock", "jobs/leader", "--ttl=10s", "--", "sh", "-c", script]);
    command.env("TICKETLOCK_TOKEN", TOKEN);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut holder = command.spawn().expect("it starts");
    let mut lines = BufReader::new(holder.stdout.take().expect("a pipe")).lines();
    lines.next().expect("a line").expect("text");

    let access = server.folder.path().join("access.toml");
    let replaced = fs::read_to_string(&access).expect("read").replace(
        &ticketlock::internals::access::hash(TOKEN),
        &ticketlock::internals::access::hash("another"),
    );
    fs::write(access, replaced).expect("written");

    let output = holder.wait_with_output().expect("it ends");
    assert_eq!(exit_code(&output), 76, "{output:?}");
    let messages = String::from_utf8_lossy(&output.stderr);
    assert!(
        messages.contains("the access token is unknown or has expired"),
        "{messages}"
    );
}
