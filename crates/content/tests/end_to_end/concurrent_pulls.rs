//! 16 processes pull the same 20 layers concurrently into one directory. Each layer is downloaded once, even if
//! processes are killed during a download.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Stdio;

use test_support::built::example_path;
use test_support::programs::isolated;
use ticketlock_content::{Digest, Node};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc;

use crate::environment::{TEST_TIMEOUT, TestEnvironment, nodes};
use crate::oci_image::{Random, write_image};

const PROCESSES: usize = 16;
const LAYERS: usize = 20;

/// A process that pulls the layers. It is killed at the end of the test.
struct PullProcess {
    child: Child,
    /// The process continues when it reads a line.
    stdin: ChildStdin,
}

impl PullProcess {
    async fn resume(&mut self) {
        self.stdin.write_all(b"\n").await.expect("the process reads its input");
    }

    async fn kill(mut self) {
        self.child.kill().await.expect("killed");
    }
}

/// A line of output with the number of the process and of its run, or `None` after the process has ended.
type OutputLine = (usize, usize, Option<String>);

/// All processes of a test, and their output.
struct ProcessGroup<'a> {
    env: &'a TestEnvironment,
    layout: &'a Path,
    running: BTreeMap<usize, PullProcess>,
    /// The number of times that each process was started.
    runs: [usize; PROCESSES],
    output_sender: mpsc::UnboundedSender<OutputLine>,
    output: mpsc::UnboundedReceiver<OutputLine>,
    tally: Tally,
}

/// The actions of all processes.
#[derive(Debug, Default)]
struct Tally {
    /// The number of completed downloads by layer.
    pulled: BTreeMap<String, usize>,
    /// The number of downloads by layer that reached the middle.
    half: BTreeMap<String, usize>,
    /// The number of skipped downloads by reason.
    skipped: BTreeMap<String, usize>,
}

impl<'a> ProcessGroup<'a> {
    fn new(env: &'a TestEnvironment, layout: &'a Path) -> Self {
        let (output_sender, output) = mpsc::unbounded_channel();
        Self {
            env,
            layout,
            running: BTreeMap::new(),
            runs: [0; PROCESSES],
            output_sender,
            output,
            tally: Tally::default(),
        }
    }

    /// Starts a process, or restarts it with the same node id.
    fn start(&mut self, number: usize) {
        let arguments = [
            self.env.url.clone(),
            format!("node-{number}"),
            self.env.directory.path().display().to_string(),
            self.layout.display().to_string(),
            "--step".to_owned(),
        ];
        let mut child = Command::from(isolated(example_path("pull_layers")))
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("started");
        let stdin = child.stdin.take().expect("piped");
        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let run = self.runs.get_mut(number).expect("a valid process number");
        *run += 1;
        let (output_sender, run) = (self.output_sender.clone(), *run);
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                let _ = output_sender.send((number, run, Some(line)));
            }
            let _ = output_sender.send((number, run, None));
        });
        self.running.insert(number, PullProcess { child, stdin });
    }

    /// Returns the next line of a process, or `None` if it has ended. Ignores the output of killed processes.
    async fn next(&mut self) -> (usize, Option<String>) {
        loop {
            let received = tokio::time::timeout(TEST_TIMEOUT, self.output.recv()).await;
            let (number, run, line) = received.expect("output before the timeout").expect("an open channel");
            if self.runs.get(number) == Some(&run) {
                return (number, line);
            }
        }
    }

    async fn resume(&mut self, number: usize) {
        self.running.get_mut(&number).expect("a running process").resume().await;
    }

    /// Starts all processes and lets them begin at the same time.
    async fn start_all(&mut self) {
        for number in 0..PROCESSES {
            self.start(number);
        }
        let mut ready = BTreeSet::new();
        while ready.len() < PROCESSES {
            let (number, line) = self.next().await;
            if line.expect("the process has not ended") == "ready" {
                ready.insert(number);
            }
        }
        for number in ready {
            self.resume(number).await;
        }
    }

    /// Processes the output until all processes have ended successfully. If `killing` is true, the first process that
    /// reaches the middle of each layer is killed there and started again.
    async fn run_to_completion(&mut self, killing: bool) {
        let mut is_first = true;
        while !self.running.is_empty() {
            let (number, line) = self.next().await;
            let Some(line) = line else {
                let mut process = self.running.remove(&number).expect("a running process");
                let status = process.child.wait().await.expect("an exit status");
                assert!(status.success(), "process {number}: {status}");
                continue;
            };
            let (state, rest) = line.split_once(' ').unwrap_or((&line, ""));
            match state {
                // This process was started again.
                "ready" => self.resume(number).await,
                "half" => {
                    if std::mem::take(&mut is_first) {
                        // Wait until all other processes are in the queue, so that they check the counts again after
                        // their grants.
                        let node = Node::builder(self.env.config("observer"), self.env.directory.path()).open();
                        let key = node.expect("opened").lock_key(rest).expect("a key");
                        self.env.wait_for_waiters(&key, PROCESSES as u64 - 1).await;
                    }
                    let times = self.tally.half.entry(rest.to_owned()).or_default();
                    *times += 1;
                    if killing && *times == 1 {
                        self.running.remove(&number).expect("a running process").kill().await;
                        self.start(number);
                    } else {
                        self.resume(number).await;
                    }
                }
                "pulled" => *self.tally.pulled.entry(rest.to_owned()).or_default() += 1,
                "skipped" => {
                    let (_, why) = rest.split_once(' ').expect("a reason");
                    let why = why.split(['(', ':']).next().unwrap_or_default();
                    *self.tally.skipped.entry(why.to_owned()).or_default() += 1;
                }
                _ => {}
            }
        }
    }
}

/// Checks that all layers are complete and have a reference from every process, and that no other files or locks exist.
async fn check_result(env: &TestEnvironment, layers: &[Digest]) {
    let node = env.node("observer");
    let all: BTreeSet<String> = (0..PROCESSES).map(|number| format!("node-{number}")).collect();
    for layer in layers {
        let bytes = fs::read(node.path(&layer.to_string())).expect("visible");
        assert_eq!(Digest::of(&bytes), *layer, "whole");
        let nodes: BTreeSet<String> = nodes(&node, &layer.to_string()).await.into_iter().collect();
        assert_eq!(nodes, all, "references to {layer}");
    }
    let blobs = crate::environment::entries(&env.directory.path().join("blobs"));
    assert_eq!(blobs.len(), layers.len());
    env.check_no_partial();
    let left = env.client().await.list("layer").await.expect("answered");
    assert!(
        left.iter()
            .all(|lock| lock.holders.is_empty() && lock.waiters.is_empty()),
        "{left:?}"
    );
}

/// Runs all processes, checks the result, and returns their actions.
async fn run_processes(killing: bool) -> Tally {
    let mut random = Random::new("layers");
    let env = TestEnvironment::new().await;
    let source = tempfile::tempdir().expect("a temporary directory");
    let layers = write_image(source.path(), LAYERS, &mut random);
    let mut processes = ProcessGroup::new(&env, source.path());
    processes.start_all().await;
    processes.run_to_completion(killing).await;
    let tally = processes.tally;
    check_result(&env, &layers).await;
    let once: BTreeMap<String, usize> = layers.iter().map(|layer| (layer.to_string(), 1)).collect();
    assert_eq!(
        tally.pulled, once,
        "left: completed downloads, right: one of each layer"
    );
    tally
}

/// Goal: with 16 processes and 20 layers, there are 20 completed downloads, and the other 300 pulls are skipped.
#[tokio::test(flavor = "multi_thread")]
async fn each_layer_is_downloaded_once() {
    let tally = run_processes(false).await;
    assert!(tally.half.values().all(|times| *times == 1), "{tally:?}");
    assert_eq!(
        tally.skipped.values().sum::<usize>(),
        (PROCESSES - 1) * LAYERS,
        "{:?}",
        tally.skipped
    );
    // All processes except one waited for the first layer.
    let decided_again = tally.skipped.get("ReferencedMeanwhile").copied().unwrap_or_default();
    assert!(decided_again >= PROCESSES - 1, "{:?}", tally.skipped);
}

/// Goal: each layer is also completed once if a process is killed in the middle of each layer and started again. The
/// next process in the queue continues immediately, and the incomplete content is removed.
#[tokio::test(flavor = "multi_thread")]
async fn killed_processes_do_not_cause_more_downloads() {
    let tally = run_processes(true).await;
    assert_eq!(tally.half.len(), LAYERS);
    assert!(
        tally.half.values().all(|times| *times == 2),
        "expected one killed and one completed download: {:?}",
        tally.half
    );
}
