//! Many hosts pull, release and clean up the same content, while they and the lock server are killed.
//!
//! `TICKETLOCK_CHURN` sets the number of kills.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use test_support::ports::free_port;
use test_support::server::start_file_server;
use test_support::wait::wait_until_async;
use ticketlock_content::{ClientConfig, Digest, Node};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::environment::{TEST_TIMEOUT, entries, layer};
use crate::oci_image::Random;

const HOSTS: u64 = 20;
const LAYERS: u64 = 6;
/// The number of successful pulls between two kills.
const PULLS: usize = 20;
/// If this variable is set, the process is a host or the lock server. Its value contains the arguments, separated by spaces.
const ROLE: &str = "TICKETLOCK_TEST_CHURN_ROLE";

/// The id and the content of a layer.
fn content_of(number: u64) -> (String, Vec<u8>) {
    layer(&format!("layer {number}"))
}

/// Checks that complete content is visible.
fn check_content(node: &Node, id: &str) {
    let bytes = std::fs::read(node.path(id)).unwrap_or_else(|error| panic!("{id} is missing: {error}"));
    assert_eq!(Digest::of(&bytes).to_string(), id, "incomplete content");
}

async fn run_server(address: &str, directory: &str) {
    let address = address.parse().expect("an address");
    let _server = start_file_server(Path::new(directory), Some(address)).await;
    report("ready");
    std::future::pending::<()>().await;
}

/// Uses random layers until the process is killed. Errors are expected while the server is down.
async fn run_host(url: &str, id: &str, directory: &str) {
    let mut config = ClientConfig::new(url, id);
    // The final cleanup may have to wait for the whole lease of a killed host.
    config.ttl = Some(Duration::from_secs(10));
    let node = Node::builder(config, directory).open().expect("opened");
    let mut random = Random::new(id);
    loop {
        let (resource, content) = content_of(random.below(LAYERS));
        match random.below(10) {
            0 => drop(node.clean_up().await),
            1..=4 => drop(node.delete(&resource).await),
            _ => {
                let Ok(mut writer) = node.pull(&resource).open().await else {
                    continue;
                };
                if writer.is_locked() && (writer.write(&content).is_err() || writer.commit().await.is_err()) {
                    continue;
                }
                if writer.close().await.is_ok() {
                    // This host has a reference now, so nobody else may delete the content.
                    check_content(&node, &resource);
                    report("pulled");
                }
            }
        }
    }
}

/// Runs this process as a host or as the lock server, if it was started for that. Returns false otherwise.
async fn run_role() -> bool {
    let Ok(role) = std::env::var(ROLE) else { return false };
    // Ends the line that the test harness has started.
    report("");
    match *role.split(' ').collect::<Vec<_>>() {
        ["server", address, directory] => run_server(address, directory).await,
        ["host", url, id, directory] => run_host(url, id, directory).await,
        _ => panic!("unknown role: {role}"),
    }
    true
}

fn report(line: &str) {
    let written = std::io::stdout().write_all(format!("{line}\n").as_bytes());
    written.expect("the test reads the output");
}

/// The processes of the test, with their output. Each process has a number, because the system uses process ids again.
struct Processes {
    lines: mpsc::UnboundedSender<(usize, Option<String>)>,
    output: mpsc::UnboundedReceiver<(usize, Option<String>)>,
    /// The number of processes that were started.
    started: usize,
    /// The processes that were not killed, by their roles.
    running: BTreeMap<String, (usize, Child)>,
}

impl Processes {
    fn start(&mut self, role: &str) {
        let mut child = Command::new(std::env::current_exe().expect("the path of this program"))
            .args(["--exact", "churn::killed_hosts_leave_no_damage", "--nocapture"])
            .env(ROLE, role)
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("started");
        self.started += 1;
        let (lines, number) = (self.lines.clone(), self.started);
        let mut output = BufReader::new(child.stdout.take().expect("piped")).lines();
        tokio::spawn(async move {
            while let Ok(Some(line)) = output.next_line().await {
                let _ = lines.send((number, Some(line)));
            }
            let _ = lines.send((number, None));
        });
        self.running.insert(role.to_owned(), (number, child));
    }

    async fn kill(&mut self, role: &str) {
        let (_, mut child) = self.running.remove(role).expect("it runs");
        child.kill().await.expect("killed");
    }

    /// Waits until the processes have printed this line `count` times.
    async fn wait_for(&mut self, line: &str, mut count: usize) {
        while count > 0 {
            let received = timeout(TEST_TIMEOUT, self.output.recv()).await;
            let (ended, printed) = received.expect("output in time").expect("an open channel");
            count -= usize::from(printed.as_deref() == Some(line));
            let failed = self.running.iter_mut().find(|(_, (number, _))| *number == ended);
            if let (None, Some((role, (_, child)))) = (printed, failed) {
                panic!("{role} has ended: {:?}", child.wait().await);
            }
        }
    }
}

/// Goal: nothing incomplete is visible, nothing referenced is missing, and nothing unreferenced remains after a cleanup.
#[tokio::test(flavor = "multi_thread")]
async fn killed_hosts_leave_no_damage() {
    if run_role().await {
        return;
    }
    let kills = std::env::var("TICKETLOCK_CHURN").map_or(4, |kills| kills.parse().expect("a number"));
    let folder = tempfile::tempdir().expect("a temporary directory");
    let (shared, store) = (folder.path().join("shared"), folder.path().join("store"));
    std::fs::create_dir(&shared).expect("created");
    let address = format!("127.0.0.1:{}", free_port());
    let server = format!("server {address} {}", store.display());
    let host = |number: u64| format!("host http://{address} host-{number} {}", shared.display());
    let (lines, output) = mpsc::unbounded_channel();
    let running = BTreeMap::new();
    let mut processes = Processes {
        lines,
        output,
        started: 0,
        running,
    };
    processes.start(&server);
    processes.wait_for("ready", 1).await;
    (0..HOSTS).for_each(|number| processes.start(&host(number)));
    let mut random = Random::new("kills");
    for number in 0..kills {
        processes.wait_for("pulled", PULLS).await;
        let killed = if number % 4 == 0 {
            server.clone()
        } else {
            host(random.below(HOSTS))
        };
        processes.kill(&killed).await;
        processes.start(&killed);
    }
    processes.wait_for("pulled", PULLS).await;
    for number in 0..HOSTS {
        processes.kill(&host(number)).await;
    }

    let config = ClientConfig::new(format!("http://{address}"), "observer");
    let observer = Node::builder(config, &shared).open().expect("opened");
    for resource in observer.resources().await.expect("read").keys() {
        check_content(&observer, resource);
    }
    for number in 0..HOSTS {
        observer.remove_node(&format!("host-{number}")).await.expect("removed");
    }
    // The locks of killed hosts remain for a while.
    let is_clean = async || {
        observer.clean_up().await.expect("cleaned up");
        entries(&shared.join("blobs")).is_empty() && entries(&shared.join("partial")).is_empty()
    };
    wait_until_async("a cleanup has removed all files", is_clean).await;
}
