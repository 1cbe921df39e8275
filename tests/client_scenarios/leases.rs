//! Goal: a client never counts on more of a lease than the server has promised, and says why a lease has ended.

use std::time::{Duration, Instant};

use test_support::cli_server::ServerProcess;
use test_support::proxy::{Link, Proxy};
use test_support::wait::wait_until;
use tokio::runtime::Runtime;

use super::agent::{Agent, Language};
use super::start_behind_proxy;

/// Clocks differ in speed, so a client counts on only this part of a lease.
const CERTAIN_PART: f64 = 0.98;
const RESPONSE_DELAY: Duration = Duration::from_millis(500);

fn lease_of(agent: &mut Agent, name: &str) -> Duration {
    let left = agent.ask(&format!("lease {name}"), "lease");
    Duration::from_millis(left.parse().expect("a number"))
}

/// Waits until the client has sent nothing for [`RESPONSE_DELAY`], and then lets only the responses pass.
///
/// Returns a time after the last request that has reached the server.
fn release_responses_late(proxy: &Proxy) -> Instant {
    let mut bytes = proxy.request_bytes();
    let mut last_request = Instant::now();
    wait_until("the client is silent", || {
        let is_late = last_request.elapsed() > RESPONSE_DELAY;
        if is_late {
            proxy.link.send_replace(Link::NoRequests);
        }
        if proxy.request_bytes() != bytes {
            bytes = proxy.request_bytes();
            last_request = Instant::now();
        }
        is_late.then_some(last_request)
    })
}

pub fn a_lease_counts_from_its_request(language: Language) {
    let server = ServerProcess::start();
    let runtime = Runtime::new().expect("a runtime");
    let address = server.endpoint.trim_start_matches("http://").parse();
    let proxy = runtime.block_on(Proxy::start(address.expect("an address")));
    let mut agent = Agent::start(language, &format!("http://{}", proxy.address));
    agent.lock("connected", "k");
    agent.unlock("connected");

    // The long key tells the request from other messages.
    let key = "k".repeat(200);
    let bytes_before = proxy.request_bytes();
    proxy.link.send_replace(Link::NoResponses);
    agent.send(&format!("lock late {key} 600000 -"));
    wait_until("the request is sent", || {
        proxy.request_bytes() > bytes_before + key.len()
    });
    let last_request = release_responses_late(&proxy);
    agent.expect_grant("late");

    // Order: a stall between these two lines can hide a defect, but cannot fail a correct client.
    let passed = last_request.elapsed();
    let left = lease_of(&mut agent, "late");
    let certain = Duration::from_secs(600).mul_f64(CERTAIN_PART);
    assert!(passed + left <= certain, "{left:?} after {passed:?}");
    assert!(left > certain / 2, "{left:?} after {passed:?}");
}

pub fn renewals_do_not_exceed_max_hold(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    agent.ask("lock limited k 3600000 - max_hold=600000", "granted");
    let granted = Instant::now();

    // A client renews all its locks together, so a short lease causes an early renewal, and shows it.
    agent.ask("lock short other 6000 -", "granted");
    let mut previous = lease_of(&mut agent, "short");
    wait_until("the lease is renewed", || {
        let left = lease_of(&mut agent, "short");
        let is_renewed = left > previous;
        previous = left;
        is_renewed
    });
    let passed = granted.elapsed();
    let left = lease_of(&mut agent, "limited");
    assert!(passed + left < Duration::from_secs(600), "{left:?} after {passed:?}");
}

/// The client notices the end before the server reports it, and must not blame the server or the network.
pub fn the_end_of_max_hold_is_no_outage(language: Language) {
    let server = ServerProcess::start();
    let runtime = Runtime::new().expect("a runtime");
    let (link, mut agent) = runtime.block_on(start_behind_proxy(language, &server));
    agent.ask("lock it k 30000 - max_hold=3000", "granted");
    link.send_replace(Link::NoResponses);
    assert_eq!(agent.expect("it", "lost"), "MAX_HOLD");
    assert!(!agent.is_held("it"));
}
