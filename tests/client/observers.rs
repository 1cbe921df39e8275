//! Goal: guards, try-locks and the blocking client report to the observer, and errors name the holder. The conformance
//! suite covers callbacks.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use test_support::cli_server::ServerProcess;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{config, connect, serve, start_server};
use test_support::wait::wait_until_async;
use ticketlock_client::{Client, ClientBuilder, Error, LockBuilder, Obstacle, OnDisconnect, Outcome, blocking};

use crate::logs::LogTurn;

/// The observations so far, each as `KEY KIND RESULT`, followed by the blocker's owner if there is one.
#[derive(Clone, Default)]
struct Events(Arc<Mutex<Vec<String>>>);

impl Events {
    /// Returns a builder whose observer records its events, and adds 20 bytes of metadata.
    fn builder(&self, endpoint: &str) -> ClientBuilder {
        let events = self.clone();
        Client::builder().endpoint(endpoint).observer(move |event| {
            let blocker = event.blocker.as_ref().map_or("", |holder| &holder.owner);
            let line = format!("{} {:?} {} {blocker}", event.key, event.kind, event.result);
            events.0.lock().expect("no panic").push(line.trim_end().to_owned());
            event.metadata.insert("trace".to_owned(), "x".repeat(15));
        })
    }

    async fn client(&self, address: SocketAddr, plain_streams: bool) -> Client {
        let builder = self.builder(&address.to_string()).plain_streams(plain_streams);
        builder.connect().await.expect("connected")
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().expect("no panic"))
    }
}

#[tokio::test]
async fn guards_report_how_they_end() {
    for plain_streams in [false, true] {
        let address = serve().await;
        let events = Events::default();
        let client = events.client(address, plain_streams).await;

        let guard = client.lock("k").await.expect("free");
        guard.unlock(Outcome::failure("")).await.expect("a response");
        assert_eq!(events.take(), ["k Waiting", "k Granted", "k Released FAILURE"]);
        drop(client.on_behalf_of("ann").try_lock("tried").await.expect("free"));
        let expected = ["tried Waiting", "tried Granted", "tried Released UNSPECIFIED"];
        assert_eq!(events.take(), expected);

        let guard = client.lock("k").await.expect("free");
        let revoking = client.revoke("k", guard.fencing_token(), "test", "ops", Duration::ZERO);
        revoking.await.expect("a response");
        guard.lost().await;
        assert_eq!(events.take(), ["k Waiting", "k Granted"]);
        drop(guard);
        assert_eq!(events.take(), ["k Lost REVOKED"]);

        let guard = client.lock("k").on_disconnect(OnDisconnect::Lease).await.expect("free");
        guard.detach().await.expect("detached");
        assert_eq!(events.take(), ["k Waiting", "k Granted"]);
    }
}

#[tokio::test]
async fn a_dropped_future_and_an_outage_are_refusals() {
    let address = serve().await;
    let _held = connect(address, "other").await.lock("b").await.expect("free");
    let (proxy, link) = start_proxy(address).await;
    let events = Events::default();
    let client = events.client(proxy, false).await;

    let queued = Arc::new(tokio::sync::Notify::new());
    let options = |lock: LockBuilder| {
        let queued = Arc::clone(&queued);
        lock.on_queued(move |_| queued.notify_one())
    };
    tokio::select! {
        biased;
        result = options(client.lock("b")) => unreachable!("{result:?}"),
        () = queued.notified() => {}
    }
    assert_eq!(events.take(), ["b Waiting", "b Refused CANCELLED other"]);
    client.flush().await;
    tokio::select! {
        biased;
        result = client.lock_many(["a", "b"], options) => unreachable!("{result:?}"),
        () = queued.notified() => {}
    }
    let expected = [
        "a Waiting",
        "b Waiting",
        "a Refused CANCELLED",
        "b Refused CANCELLED other",
    ];
    assert_eq!(events.take(), expected);

    link.send_replace(Link::Reset);
    let client = events.builder(&proxy.to_string()).connect_lazy().expect("valid");
    let error = client.lock("k").await.expect_err("no server");
    let expected = ["k Waiting".to_owned(), format!("k Refused {}", error.reason())];
    assert_eq!(events.take(), expected);
}

#[tokio::test]
async fn metadata_is_dropped_if_the_server_has_a_lower_limit() {
    let server = start_server(config(|config| config.limits.metadata_bytes_max = 10)).await;
    for plain_streams in [false, true] {
        let events = Events::default();
        let client = events.client(server.address, plain_streams).await;
        let tried = client.try_lock("k").metadata("own", "1").await.expect("free");
        assert_eq!(events.take(), ["k Waiting", "k Granted"]);
        let holder = client.get("k").await.expect("a response").holders.remove(0);
        assert_eq!(Vec::from_iter(holder.metadata.keys()), ["own"]);
        drop((
            tried,
            client.lock_many(["a", "b", "c"], |lock| lock).await.expect("free"),
        ));

        let error = client
            .lock("x")
            .metadata("own", "too much text")
            .await
            .expect_err("too large");
        assert_eq!(error.reason(), "INVALID_METADATA");
        client.flush().await;
    }
}

#[tokio::test]
async fn the_observer_never_runs_on_the_thread_that_renews() {
    let _turn = LogTurn::take();
    let threads = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&threads);
    let builder = Client::builder().endpoint(serve().await.to_string());
    let builder = builder.observer(move |_| seen.lock().expect("no panic").push(std::thread::current().id()));
    let client = builder.connect().await.expect("connected");

    let request = client.lock("k");
    let task = client.runtime().spawn(async move {
        drop(request.await.expect("free"));
        std::thread::current().id()
    });
    let renewing = task.await.expect("no panic");
    wait_until_async("all events are reported", async || {
        threads.lock().expect("no panic").len() == 3
    })
    .await;
    assert!(!threads.lock().expect("no panic").contains(&renewing));
}

#[test]
fn the_blocking_client_reports_its_locks() {
    let server = ServerProcess::start();
    let events = Events::default();
    let client = blocking::Client::build(events.builder(&server.endpoint).owner("me")).expect("connected");

    let work = |_: &_, _: &_| client.try_lock("k", |lock| lock).map(drop);
    client.run("k", |lock| lock, work).expect_err("held");
    let expected = [
        "k Waiting",
        "k Granted",
        "k Waiting",
        "k Refused WOULD_WAIT me",
        "k Released FAILURE",
    ];
    assert_eq!(events.take(), expected);

    let guard = client.lock("k", |lock| lock).expect("free");
    let panicking = std::thread::spawn(move || {
        let _guard = guard;
        unreachable!("as intended");
    });
    panicking.join().expect_err("a panic");
    assert_eq!(events.take(), ["k Waiting", "k Granted", "k Released FAILURE"]);
}

#[tokio::test]
async fn an_error_has_the_holder_as_text_and_as_data() {
    let address = serve().await;
    let other = connect(address, "other").await;
    let request = other
        .lock("k")
        .metadata("note", "ทำงาน\n\u{202e}")
        .metadata("command", "secret");
    let guard = request.await.expect("free");
    let (proxy, link) = start_proxy(address).await;
    let client = connect(proxy, "me").await;

    let answered = client.lock("k").wait(Duration::from_millis(100)).await;
    let request = client.lock("k").timeout(Duration::from_secs(1)).on_queued(move |_| {
        link.send_replace(Link::NoResponses);
    });
    for (result, is_outdated) in [(answered, false), (request.await, true)] {
        let error = result.expect_err("held");
        let message = error.to_string();
        let Error::NotAcquired {
            obstacle: Some(Obstacle::Holder(holder)),
            ..
        } = error
        else {
            unreachable!("{message}");
        };
        assert_eq!((&*holder.key, holder.may_be_outdated), ("k", is_outdated));

        let (before, after) = if is_outdated {
            ("last seen ", " while the request was queued")
        } else {
            ("", "")
        };
        let expected = format!(
            "lock k was not acquired: the wait timed out ({before}held by other for {:.1?} with fencing token {}{after}; \
             note=ทำงาน\\n\\u{{202e}})",
            holder.held,
            guard.fencing_token()
        );
        assert_eq!(message, expected);
    }
}
