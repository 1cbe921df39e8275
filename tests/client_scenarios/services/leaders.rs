//! Goal: one candidate leads after each fault, and no process runs its work twice at once.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use test_support::cli_server::ServerProcess;
use test_support::programs::serve_command;
use test_support::proxy::Link;
use test_support::wait::{outlast, wait_until};

use super::scene::{Form, Scene, grants, result_of};
use crate::agent::Agent;

pub fn a_leader_queues_again(form: Form) {
    let mut scene = Scene::in_outage(form);
    scene.agent.send("lead it k");
    scene.end("run impatient other", "not_begun");
    scene.set_link(Link::Open);
    let mut token = scene.expect_work("it").token;

    for within in [Duration::ZERO, Duration::from_secs(600)] {
        for ending in ["fail it", "return it"] {
            scene.revoke("k", within);
            scene.agent.expect("it", "told");
            // Until the work has ended, the client neither releases the lock nor asks for a new one.
            outlast(Duration::from_millis(300));
            let state = scene.state("k");
            assert_eq!((state.holders.is_empty(), state.waiters.len()), (within.is_zero(), 0));

            scene.agent.ask(ending, "leaving");
            let next = scene.expect_work("it").token;
            assert!(next > token, "{next} {token}");
            token = next;
        }
    }
}

pub fn a_stopped_leader_hands_over(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("lead it k");
    for name in ["next", "last"] {
        scene.agent.ask(&format!("lead {name} k"), "queued");
    }
    scene.agent.ask("cancel it", "told");
    scene.agent.send("cancel last");
    scene.expect_cancelled("last", "not_begun CANCELLED");
    scene.until_waiters("k", 1);

    scene.agent.send("return it");
    scene.expect_cancelled("it", "finished ok");
    assert_eq!(scene.expect_work("next").previous, "success");

    scene.agent.send("close");
    scene.agent.expect("next", "told");
    scene.end("fail next", "interrupted CLOSED");
    scene.expect_released("k");
}

pub fn a_leader_ends_with_its_work_or_a_lasting_error(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("lead done k");
    scene.end("return done", "finished ok");
    scene.begin("lead failing k");
    scene.end("fail failing", "finished error");
    scene.end(&format!("lead invalid {}", "k".repeat(2_000)), "not_begun INVALID_KEY");
    scene.end("lead limited k wait=1000", "not_begun INVALID");

    let access = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&access, ACCESS).expect("written");
    let mut serve = serve_command(&["--store=memory:", "--log=error"]);
    let server = ServerProcess::spawn(serve.arg("--access").arg(access.path()));
    for (token, reason) in [("secret", "PERMISSION_DENIED"), ("wrong", "UNAUTHENTICATED")] {
        let mut agent = form.start(&server.endpoint, &[("TICKETLOCK_TOKEN", token)]);
        agent.send("lead it k");
        let result = result_of(&mut agent, "it");
        assert!(result.starts_with("not_begun") && result.contains(reason), "{result}");
    }
}

/// Lets the access token `secret` only acquire other keys.
const ACCESS: &str = r#"
[[rule]]
identity = "app"
prefix = "other/"
allow = ["acquire"]

[[token]]
identity = "app"
sha256 = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b"
"#;

struct Candidate {
    agent: Agent,
    /// The token with which its work runs.
    token: Option<u64>,
}

impl Candidate {
    /// Reads the new events. The work fails as soon as it is told to stop.
    fn update(&mut self) {
        while let Some(event) = self.agent.arrived_event() {
            match *Vec::from_iter(event.splitn(3, ' ')) {
                [_, "began", grant] => {
                    assert_eq!(self.token, None, "{:?} works twice", self.agent.language);
                    self.token = grants(grant).remove("k").map(|grant| grant.token);
                }
                [_, "told"] => self.agent.send("fail it"),
                [_, "leaving"] => self.token = None,
                [_, "queued", _] => {}
                _ => panic!("{:?}: {event}", self.agent.language),
            }
        }
    }
}

/// Returns the tokens of all work that runs.
fn working(candidates: &mut [Candidate]) -> Vec<u64> {
    for candidate in &mut *candidates {
        candidate.update();
    }
    candidates.iter().filter_map(|candidate| candidate.token).collect()
}

/// Waits until exactly one candidate works, with a token above `former`, and all others wait. Returns that token.
fn next_leader(server: &ServerProcess, candidates: &mut [Candidate], former: u64) -> u64 {
    wait_until("one candidate leads, and the others wait", || {
        let shown = String::from_utf8(server.run(&["show", "k"]).stdout).expect("text");
        let waiters = shown.lines().filter(|line| line.starts_with("waiting")).count();
        let [token] = *working(candidates) else { return None };
        let is_new_holder = token > former && shown.contains(&format!("token={token}"));
        (is_new_holder && waiters + 1 == candidates.len()).then_some(token)
    })
}

fn remove_leader(candidates: &mut Vec<Candidate>) -> Candidate {
    let index = candidates.iter().position(|candidate| candidate.token.is_some());
    candidates.remove(index.expect("a leader"))
}

#[test]
fn one_of_all_languages_leads_after_each_fault() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("file:{}", folder.path().join("store").display());
    let mut server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let mut candidates = Vec::new();
    for form in Form::ALL {
        let mut agent = form.start(&server.endpoint, &[]);
        agent.send("lead it k ttl=5000");
        candidates.push(Candidate { agent, token: None });
    }
    let mut token = next_leader(&server, &mut candidates, 0);

    for _ in Form::ALL {
        let revoked = server.run(&["revoke", "k", "--within=10m", "--reason=test"]);
        assert!(revoked.status.success(), "{revoked:?}");
        token = next_leader(&server, &mut candidates, token);
    }

    let stalled = remove_leader(&mut candidates);
    stalled.agent.signal(Signal::STOP);
    next_leader(&server, &mut candidates, token);
    stalled.agent.signal(Signal::CONT);
    candidates.push(stalled);
    token = next_leader(&server, &mut candidates, token);

    server.child.kill().expect("the server runs");
    let killed = Instant::now();
    wait_until("the outage has outlasted all timeouts, and nobody works", || {
        working(&mut candidates).is_empty() && killed.elapsed() > Duration::from_secs(40)
    });
    let server = server.kill_and_restart(&store);
    token = next_leader(&server, &mut candidates, token);

    drop(remove_leader(&mut candidates));
    next_leader(&server, &mut candidates, token);
}
