//! Goal: while the active server hangs, a client keeps asking the standby, so that it notices a late take-over in time.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::ports::free_port;
use test_support::programs::serve_command;
use test_support::proxy::{Link, Proxy};
use test_support::wait::wait_until;
use tokio::runtime::Runtime;

use crate::agent::{Agent, Language};

/// An attempt counts as a wait if the client makes no other one for this long. That tells it from attempts that run
/// side by side, whose order is arbitrary.
const WAIT_MIN: Duration = Duration::from_millis(1_500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Active,
    Standby,
}

/// The client knows the hanging server from its stream, from its list, and from the standby.
pub fn a_hanging_server_is_not_awaited_twice(language: Language) {
    thread::scope(|scope| {
        for first in [Role::Active, Role::Standby] {
            scope.spawn(move || {
                let attempts = attempts_during_take_over(language, first);
                assert!(!waits_twice(&attempts), "{language:?}, {first:?} first: {attempts:.1?}");
            });
        }
    });
}

/// Returns the attempts to connect, with their times since the active server fell silent. The open stream is the first.
fn attempts_during_take_over(language: Language, first_in_list: Role) -> Vec<(Duration, Role)> {
    let runtime = Runtime::new().expect("a runtime");
    let database = Database::start(DatabaseKind::Etcd, None);
    let (active, to_active) = start_with_proxy(&runtime, &database);
    let probe = active.run(&["lock", "probe", "--wait", "60s", "--", "true"]);
    assert!(probe.status.success(), "{probe:?}");
    let (_standby, to_standby) = start_with_proxy(&runtime, &database);

    let mut endpoints = [url_of(&to_active), url_of(&to_standby)];
    if first_in_list == Role::Standby {
        endpoints.reverse();
    }
    let mut agent = Agent::start(language, &endpoints.join(","));
    agent.lock("held", "k");
    agent.queue("next", "k");

    // At first, the server only hangs for the client. So the standby still names it when the client asks.
    to_active.link.send_replace(Link::NoRequests);
    let silent_since = Instant::now();
    let asked_before = to_standby.accepted_connections();
    agent.send("unlock held");
    wait_until("the client asks the standby", || {
        to_standby.accepted_connections() > asked_before
    });
    kill_process(Pid::from_child(&active.child), Signal::STOP).expect("the process runs");
    agent.expect_grant("next");

    let mut attempts = vec![(Duration::ZERO, Role::Active)];
    for (proxy, role) in [(to_active, Role::Active), (to_standby, Role::Standby)] {
        for accepted_at in proxy.accepted_at() {
            if let Some(time) = accepted_at.checked_duration_since(silent_since) {
                attempts.push((time, role));
            }
        }
    }
    attempts.sort_unstable();
    attempts
}

/// Returns true if the client has waited for the active server twice without asking the standby in between.
fn waits_twice(attempts: &[(Duration, Role)]) -> bool {
    let mut has_waited = false;
    for (&(began, role), &(next_began, _)) in attempts.iter().zip(attempts.iter().skip(1)) {
        match role {
            Role::Standby => has_waited = false,
            Role::Active if next_began < began + WAIT_MIN => {}
            Role::Active if has_waited => return true,
            Role::Active => has_waited = true,
        }
    }
    false
}

/// Starts a server that advertises the address of its proxy.
fn start_with_proxy(runtime: &Runtime, database: &Database) -> (ServerProcess, Proxy) {
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let proxy = runtime.block_on(Proxy::start(address));
    let mut serve = serve_command(&["--log=error"]);
    serve.arg(format!("--store=etcd://127.0.0.1:{}", database.port));
    serve.arg(format!("--listen={address}"));
    serve.arg(format!("--advertise={}", url_of(&proxy)));
    (ServerProcess::spawn(&mut serve), proxy)
}

fn url_of(proxy: &Proxy) -> String {
    format!("http://{}", proxy.address)
}
