//! Goal: all settings of the server can come from a file, the environment and the command line, and can change while it runs.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::collections::BTreeMap;
use std::io::{BufReader, Lines};
use std::process::{ChildStderr, Output};

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::ticketlock_command;
use ticketlock::internals::config::limits::{LimitValue, Limits};
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;

/// Runs `ticketlock serve`, without variables of the test.
fn serve(arguments: &[&str], variables: &BTreeMap<String, String>) -> Output {
    let mut command = ticketlock_command();
    command.arg("serve").args(arguments).envs(variables);
    command.output().expect("the process runs")
}

fn print_config(arguments: &[&str], variables: &BTreeMap<String, String>) -> toml::Table {
    let output = serve(&[arguments, &["--print-config"]].concat(), variables);
    assert_eq!(exit_code(&output), 0, "{output:?}");
    String::from_utf8_lossy(&output.stdout).parse().expect("TOML")
}

/// Returns twice the default of each limit. All relations between limits stay valid.
fn doubled_limits() -> BTreeMap<String, String> {
    let defaults = Limits::default();
    let doubled = Limits::DESCRIPTIONS.iter().map(|(name, _)| {
        let value = match defaults.get(name).expect("a limit") {
            LimitValue::Count(count) => LimitValue::Count(count * 2),
            LimitValue::Time(span) => LimitValue::Time(span * 2),
        };
        (name.replace('_', "-"), value.to_string())
    });
    doubled.collect()
}

/// Goal: each limit can be set by file, variable and option, and options come before variables, and these before the file.
#[test]
fn every_limit_can_come_from_each_source() {
    let (limits, none) = (doubled_limits(), BTreeMap::new());
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("ticketlock.toml");
    let file_name = file.to_str().expect("text");
    let lines = limits.iter().map(|(name, value)| format!("{name} = {value:?}\n"));
    std::fs::write(&file, lines.collect::<String>()).expect("written");
    let variables = limits.iter().map(|(name, value)| {
        let name = name.replace('-', "_").to_uppercase();
        (format!("TICKETLOCK_{name}"), value.clone())
    });
    let variables: BTreeMap<_, _> = variables.collect();
    let options: Vec<_> = limits.iter().map(|(name, value)| format!("--{name}={value}")).collect();
    let options: Vec<&str> = options.iter().map(String::as_str).collect();

    let results = [
        print_config(&["--config", file_name], &none),
        print_config(&[], &variables),
        print_config(&options, &none),
    ];
    for result in results {
        for (name, value) in &limits {
            let printed = &result[name];
            let printed = printed.as_str().map_or_else(|| printed.to_string(), str::to_owned);
            assert_eq!(&printed, value, "{name}");
        }
    }

    std::fs::write(&file, "page-max = 201\npage-default = 101\npermits-max = 301").expect("written");
    let variables = ["PAGE_MAX", "PAGE_DEFAULT"].map(|name| (format!("TICKETLOCK_{name}"), "202".to_owned()));
    let mixed = print_config(&["--config", file_name, "--page-max=203"], &variables.into());
    let values = ["page-max", "page-default", "permits-max"].map(|name| mixed[name].as_integer());
    assert_eq!(values, [Some(203), Some(202), Some(301)]);
}

/// Goal: the server reports all problems of its configuration at once, with their lines, and starts with none.
#[test]
fn all_problems_are_reported_at_once() {
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("ticketlock.toml");
    std::fs::write(
        &file,
        "page-max = 0\ncolour = \"red\"\nttl-min = \"2h\"\nttl-max = \"1h\"\n",
    )
    .expect("written");
    let variables = BTreeMap::from([("TICKETLOCK_HTTP".to_owned(), "here".to_owned())]);
    let file = file.to_str().expect("text");
    let output = serve(
        &[
            "--config",
            file,
            "--shards=3",
            "--tls-cert=missing.pem",
            "--audit-log=/missing/audit",
        ],
        &variables,
    );
    assert_eq!(exit_code(&output), 78);
    let message = String::from_utf8_lossy(&output.stderr);
    for part in [
        "line 1: page-max: \"0\": must be at least 1",
        "line 2: colour",
        "TICKETLOCK_HTTP: \"here\"",
        "--shards: \"3\": must be a power of two",
        "--tls-cert and --tls-key must be used together",
        ") must not be greater than ttl-default (",
        "--audit-log /missing/audit: No such file",
    ] {
        assert!(message.contains(part), "{part} is missing in: {message}");
    }
}

/// Goal: other hosts can only connect with both TLS and authentication, or with `--insecure`.
#[test]
fn a_remote_address_needs_tls_and_authentication() {
    let site = crate::setup::Site::new("localhost");
    let tls = "--tls-cert=server.pem --tls-key=server.key";
    for (options, missing) in [
        (String::new(), Some("TLS and authentication are")),
        (tls.to_owned(), Some("authentication is")),
        ("--access=access.toml".to_owned(), Some("TLS is")),
        (format!("{tls} --access=access.toml"), None),
        (format!("{tls} --tls-client-ca=ca.pem"), None),
        (format!("{tls} --insecure"), None),
    ] {
        let mut command = ticketlock_command();
        command.args([
            "serve",
            "--check-config",
            "--store=memory:",
            "--listen=127.0.0.1:1,0.0.0.0:2",
        ]);
        command.args(options.split_whitespace()).current_dir(site.path(""));
        let message = crate::setup::output_of(&mut command, if missing.is_some() { 78 } else { 0 });
        if let Some(missing) = missing {
            let problem = format!("but {missing} not configured");
            crate::running::assert_has(&message, &[&problem, "--access", "TICKETLOCK_INSECURE=true"]);
        }
    }
}

/// Goal: `--check-config` does not create the files that the server would write.
#[test]
fn a_check_writes_no_files() {
    let folder = tempfile::tempdir().expect("a directory");
    let paths = ["audit", "store"].map(|name| folder.path().join(name));
    let [audit_log, store] = paths.each_ref().map(|path| path.display());
    let options = [format!("--audit-log={audit_log}"), format!("--store=file:{store}")];
    let output = serve(&["--check-config", &options[0], &options[1]], &BTreeMap::new());
    assert_eq!(exit_code(&output), 0, "{output:?}");
    assert!(paths.iter().all(|path| !path.exists()));
}

/// A server with a configuration file.
struct ConfiguredServer {
    process: ServerProcess,
    log: Lines<BufReader<ChildStderr>>,
}

impl ConfiguredServer {
    fn start(file: &str) -> Self {
        let (process, log) = ServerProcess::spawn_with_log(ticketlock_command().args(["serve", "--config", file]));
        assert!(!process.announcement.contains("http="), "no address for HTTP");
        Self { process, log }
    }

    /// Sends SIGHUP, and returns the first line of the log that contains `text`.
    fn reload(&mut self, text: &str) -> String {
        kill_process(Pid::from_child(&self.process.child), Signal::HUP).expect("the process runs");
        let mut lines = self.log.by_ref().map(|line| line.expect("text"));
        lines.find(|line| line.contains(text)).expect("the server runs")
    }
}

/// Goal: SIGHUP applies the new limits without losing a lock. If one setting is invalid, nothing changes.
#[tokio::test]
async fn the_configuration_can_change_while_the_server_runs() {
    const FIXED: &str = "listen = \"127.0.0.1:0\"\nhttp = \"off\"\nstore = \"memory:\"\n";
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("ticketlock.toml");
    let write = |changes: &str| std::fs::write(&file, format!("{FIXED}{changes}")).expect("written");
    write("");
    let mut server = ConfiguredServer::start(file.to_str().expect("text"));
    let endpoint = tonic::transport::Endpoint::from_shared(server.process.endpoint.clone()).expect("an address");
    let mut locks = LockServiceClient::new(endpoint.connect().await.expect("connects"));
    let request = |key: &str| v1::LockRequest {
        key: key.to_owned(),
        owner: "o".to_owned(),
        ..Default::default()
    };
    let mut held = locks.lock(request("k")).await.expect("a response").into_inner();
    held.message().await.expect("no error").expect("granted");

    write("key-bytes-max = 2\nshards = 64");
    let applied = server.reload("configuration reloaded");
    assert!(
        applied.contains("key-bytes-max") && !applied.contains("shards"),
        "{applied}"
    );
    let warning = server.log.next().expect("the server runs").expect("text");
    assert!(warning.contains("restart") && warning.contains("shards"), "{warning}");
    locks
        .lock(request("long"))
        .await
        .expect_err("longer than the new limit");

    write("key-bytes-max = 9\npage-max = 0");
    let error = server.reload("nothing was changed");
    assert!(error.contains("page-max"), "{error}");
    locks
        .lock(request("long"))
        .await
        .expect_err("the limit has not changed");

    let state = locks.get_lock(v1::GetLockRequest {
        key: "k".to_owned(),
        ..Default::default()
    });
    assert!(state.await.expect("a response").into_inner().held, "the lock was lost");
}
