//! Goal: `ExplainWait` and `GetOverview` only call a cycle certain if it is a deadlock.

use std::time::{Duration, Instant};

use test_support::calls::request;
use test_support::wait::wait_until_async;
use ticketlock_proto::v1;

use crate::control::{freeze, pool};
use crate::site::{Site, members, within};

async fn explain(site: &Site, key: &str) -> v1::ExplainWaitResponse {
    let request = v1::ExplainWaitRequest { key: key.into() };
    let response = site.locks().await.explain_wait(request).await;
    response.expect("answered").into_inner()
}

async fn wait_for_cycle(site: &Site, key: &str) -> v1::ExplainWaitResponse {
    let with_cycle = async || {
        let explanation = explain(site, key).await;
        (!explanation.cycle.is_empty()).then_some(explanation)
    };
    wait_until_async("the explanation has a cycle", with_cycle).await
}

/// Lets two owners hold `PREFIX/a` and `PREFIX/b`, and wait for the key of the other. `build` gets the held key if there is one, the
/// requested key, and the owner. Returns the streams.
async fn cross(
    site: &Site,
    prefix: &str,
    build: fn(&[&str], &str, &str) -> v1::LockRequest,
) -> Vec<tonic::Streaming<v1::LockResponse>> {
    let [a, b, one, two] = ["a", "b", "one", "two"].map(|name| format!("{prefix}/{name}"));
    let mut streams = Vec::new();
    for (key, owner) in [(&a, &one), (&b, &two)] {
        let (stream, _) = site.acquire(build(&[], key, owner)).await;
        streams.push(stream);
    }
    for (held, key, owner) in [(&a, &b, &one), (&b, &a, &two)] {
        let (stream, _) = site.enqueue(build(&[held], key, owner)).await;
        streams.push(stream);
    }
    streams
}

#[tokio::test]
async fn only_enclosing_locks_make_a_cycle_certain() {
    let site = Site::start("");
    let _cron = cross(&site, "cron", |_, key, owner| within(&[], key, owner)).await;
    let started = Instant::now();
    let _library = cross(&site, "library", |_, key, owner| request(key, owner)).await;
    let nested = cross(&site, "nested", within).await;

    // Only a guess has to last.
    assert!(!explain(&site, "nested/a").await.cycle.is_empty());
    wait_for_cycle(&site, "library/a").await;
    assert!(started.elapsed() >= Duration::from_secs(5));

    let separate = explain(&site, "cron/a").await;
    assert!(separate.cycle.is_empty() && separate.steps.len() == 1, "{separate:?}");
    for (prefix, is_guess) in [("library", true), ("nested", false)] {
        let explanation = explain(&site, &format!("{prefix}/a")).await;
        assert_eq!(explanation.cycle, [format!("{prefix}/a"), format!("{prefix}/b")]);
        assert_eq!(explanation.is_cycle_guessed, is_guess);
        assert_eq!(explanation.steps.last().expect("a step").is_guessed, is_guess);
    }

    // The overview only shows waits that have lasted for some seconds.
    let mut operator = site.operator().await;
    let both_cycles = async || {
        let overview = operator.get_overview(v1::GetOverviewRequest::default()).await;
        let cycles = overview.expect("answered").into_inner().deadlocks;
        (cycles.len() >= 2).then_some(cycles)
    };
    for cycle in wait_until_async("the overview shows both cycles", both_cycles).await {
        let prefix = if cycle.is_guessed { "library/" } else { "nested/" };
        assert!(cycle.keys.iter().all(|key| key.starts_with(prefix)), "{cycle:?}");
    }

    // The gauge leaves out the guess, which remains.
    let age = async || site.metric("ticketlock_oldest_deadlock_seconds").await;
    assert!(age().await >= 5.0);
    drop(nested);
    wait_until_async("the gauge is 0", async || age().await == 0.0).await;
}

#[tokio::test]
async fn a_deadlock_behind_a_guess_is_certain() {
    let site = Site::start("");
    let _nested = cross(&site, "nested", within).await;
    let _holder = site.acquire(request("first", "app")).await;
    let _waiter = site.enqueue(request("nested/a", "app")).await;
    let explanation = explain(&site, "first").await;
    assert_eq!(explanation.cycle, ["nested/a", "nested/b"]);
    assert!(!explanation.is_cycle_guessed);
}

/// Goal: a request for a free member of a frozen pool does not wait for the pool's holder, so a thaw ends the cycle.
#[tokio::test]
async fn a_cycle_through_a_frozen_pool_is_a_guess() {
    let site = Site::start("");
    let mut control = site.control().await;
    control.set_pool(pool("pool", 2)).await.expect("set");
    let _member = site.acquire(members("pool", "ann", 1)).await;
    let _holder = site.acquire(within(&[], "db", "bob")).await;
    control.freeze(freeze("pool")).await.expect("frozen");
    let _for_db = site.enqueue(within(&["pool"], "db", "ann")).await;
    let mut for_member = members("pool", "bob", 1);
    for_member.enclosing = within(&["db"], "pool", "bob").enclosing;
    let _for_member = site.enqueue(for_member).await;
    assert!(wait_for_cycle(&site, "db").await.is_cycle_guessed);
}
