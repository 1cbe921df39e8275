//! Goal: each way to learn why a request has ended gives the same answer.

use test_support::PATIENCE;
use test_support::calls::{proto_duration, request};
use test_support::test_session::TestSession;
use ticketlock_proto::v1;
use ticketlock_proto::v1::OutcomeStatus::Success;
use ticketlock_proto::v1::{session_call, session_event, try_lock_response, watch_locks_response};
use tonic::Streaming;

use crate::access::with_token;
use crate::control::freeze;
use crate::site::{Site, deployment, once, refused, unlock_with};

#[derive(Clone, Copy)]
enum Cause {
    Done,
    HigherNumber,
    NewerRequest,
    Cancelled,
    Frozen,
}

/// A request of the owner `bob` in the queue.
enum Waiting {
    Stream(Box<Streaming<v1::LockResponse>>),
    Session(Box<TestSession>),
}

impl Waiting {
    /// Also returns the ticket.
    async fn start(site: &Site, request: v1::LockRequest, has_session: bool) -> (Self, u64) {
        if !has_session {
            let (stream, ticket) = site.enqueue(request).await;
            return (Self::Stream(Box::new(stream)), ticket);
        }
        let mut session = TestSession::open(&mut site.locks().await, "bob", 1).await;
        session.send_calls([(1, session_call::Call::Lock(request))]);
        match session.next_event().await {
            (_, _, session_event::Event::Queued(queued)) => (Self::Session(Box::new(session)), queued.ticket),
            other => panic!("a position in the queue was expected, not {other:?}"),
        }
    }

    async fn refusal(self) -> v1::Refused {
        match self {
            Self::Stream(mut stream) => refused(&mut stream).await,
            Self::Session(mut session) => match session.next_event().await {
                (_, _, session_event::Event::Refused(refused)) => refused,
                other => panic!("a refusal was expected, not {other:?}"),
            },
        }
    }
}

impl Cause {
    /// Returns the request of `bob` that will end for this cause.
    fn request(self, key: &str) -> v1::LockRequest {
        let mut request = request(key, "bob");
        match self {
            Self::Done => request = once(key, "bob", "monday"),
            Self::HigherNumber => request = deployment(key, "bob", 5),
            Self::NewerRequest => request.newest = true,
            Self::Cancelled => {}
            Self::Frozen => request.wait_timeout = proto_duration(0, 100_000_000),
        }
        request.request_id = vec![7; 16];
        request
    }

    /// Lets that request wait, ends it, and returns what its client is told.
    async fn provoke(self, site: &Site, key: &str, has_session: bool) -> v1::Refused {
        let (_holder, grant) = site.acquire(once(key, "ann", "monday")).await;
        if let Self::Frozen = self {
            site.control().await.freeze(freeze(key)).await.expect("frozen");
        }
        let (waiting, ticket) = Waiting::start(site, self.request(key), has_session).await;
        match self {
            Self::Done => drop(site.unlock(unlock_with(key, &grant, Success)).await),
            Self::HigherNumber => drop(site.enqueue(deployment(key, "eve", 7)).await),
            Self::NewerRequest => {
                let mut newer = request(key, "eve");
                newer.newest = true;
                site.enqueue(newer).await;
            }
            Self::Cancelled => {
                let cancel = v1::CancelTicketRequest {
                    key: key.into(),
                    ticket,
                    reason: "obsolete".into(),
                    by: "eve".into(),
                };
                site.operator().await.cancel_ticket(cancel).await.expect("cancelled");
            }
            Self::Frozen => {}
        }
        waiting.refusal().await
    }
}

/// Provokes a cause on a stream and on a session, and compares all accounts of it, also after a restart. `label` is its outcome in the
/// metrics. Returns the refusal.
async fn check(cause: Cause, label: &str) -> v1::Refused {
    let mut site = Site::start("shards = 1");
    let watch = site.locks().await.watch_locks(v1::WatchLocksRequest::default()).await;
    let mut watch = watch.expect("accepted").into_inner();
    while !matches!(next(&mut watch).await, watch_locks_response::Event::SnapshotEnd(_)) {}

    let on_stream = cause.provoke(&site, "stream", false).await;
    assert_eq!(watched_refusal(&mut watch).await, on_stream);
    let on_session = cause.provoke(&site, "session", true).await;
    assert_eq!(watched_refusal(&mut watch).await, on_session);
    assert_eq!(on_session.reason, on_stream.reason);
    let series = format!("ticketlock_acquisitions_total{{mode=\"exclusive\",outcome=\"{label}\"}}");
    assert_eq!(site.metric(&series).await, 2.0);

    for is_restarted in [false, true] {
        if is_restarted {
            site = site.restart();
        }
        for (key, expected) in [("stream", &on_stream), ("session", &on_session)] {
            assert_eq!(site.refusal(cause.request(key)).await, *expected, "a retry");
            let history = site.history(key, |_| {}).await.events;
            let events = history.into_iter().filter_map(|past| past.event);
            let of_bob = Vec::from_iter(events.filter(|event| event.owner == "bob").map(|event| event.refused));
            assert_eq!(of_bob, [Some(expected.clone())], "the history");
            let request = v1::GetKeyReportRequest { key: key.into() };
            let report = site.operator().await.get_key_report(request).await.expect("answered");
            let wait = report.into_inner().waits.into_iter().find(|wait| wait.owner == "bob");
            assert_eq!(wait.expect("a wait").refused.as_ref(), Some(expected), "the report");
        }
    }
    on_stream
}

async fn next(watch: &mut Streaming<v1::WatchLocksResponse>) -> watch_locks_response::Event {
    let message = tokio::time::timeout(PATIENCE, watch.message()).await.expect("in time");
    let message = message.expect("no error").expect("not the end");
    message.event.expect("an event")
}

/// Returns the next refusal of `bob` in a watch.
async fn watched_refusal(watch: &mut Streaming<v1::WatchLocksResponse>) -> v1::Refused {
    loop {
        if let watch_locks_response::Event::Changed(event) = next(watch).await
            && event.owner == "bob"
            && let Some(refused) = event.refused
        {
            return refused;
        }
    }
}

/// Returns who has ended a request, and with which message.
fn operator_of(refused: &v1::Refused) -> (&str, &str) {
    match refused.obstacle.as_ref().and_then(|obstacle| obstacle.kind.as_ref()) {
        Some(v1::obstacle::Kind::Operator(operator)) => (&operator.by, &operator.message),
        other => panic!("an operator was expected, not {other:?}"),
    }
}

/// Tries to run the job `monday`, which must be refused.
async fn refused_try(site: &Site, identity: Option<&str>, key: &str) -> v1::Refused {
    let request = v1::TryLockRequest {
        key: key.into(),
        owner: "bob".into(),
        once: Some("monday".into()),
        ..Default::default()
    };
    let response = site.locks().await.try_lock(with_token(identity, request)).await;
    match response.expect("answered").into_inner().result {
        Some(try_lock_response::Result::Refused(refused)) => refused,
        other => panic!("a refusal was expected, not {other:?}"),
    }
}

#[tokio::test]
async fn a_finished_job() {
    let refused = check(Cause::Done, "already_done").await;
    assert_eq!(refused.reason(), v1::RefusedReason::AlreadyDone);
    let winner = refused.winner.expect("a winner");
    assert_eq!(winner.state(), v1::JobState::Succeeded);
    assert_eq!((winner.owner.as_str(), winner.once()), ("ann", "monday"));
}

#[tokio::test]
async fn a_higher_number() {
    let refused = check(Cause::HigherNumber, "replaced").await;
    assert_eq!(refused.reason(), v1::RefusedReason::Replaced);
    assert_eq!(operator_of(&refused), ("eve", "the higher sequence 7 is waiting"));
    assert_eq!(refused.winner.expect("a winner").sequence, Some(7));
}

#[tokio::test]
async fn a_newer_request() {
    let refused = check(Cause::NewerRequest, "replaced").await;
    assert_eq!(refused.reason(), v1::RefusedReason::Replaced);
    assert_eq!(operator_of(&refused), ("eve", ""));
    assert_eq!(refused.winner.expect("a winner").sequence, None);
}

#[tokio::test]
async fn a_cancellation() {
    let refused = check(Cause::Cancelled, "revoked").await;
    assert_eq!(refused.reason(), v1::RefusedReason::Revoked);
    assert_eq!(operator_of(&refused), ("eve", "obsolete"));
}

#[tokio::test]
async fn a_freeze() {
    let refused = check(Cause::Frozen, "wait_timeout").await;
    assert_eq!(refused.reason(), v1::RefusedReason::WaitTimeout);
    assert_eq!(refused.freeze.expect("a freeze").reason, "release");
}

/// Goal: a try gets the same refusal as a stream, and is counted with its cause.
#[tokio::test]
async fn tries_and_refusals_without_a_wait() {
    let site = Site::start("");
    site.run(once("done", "ann", "monday"), Success).await;
    let on_stream = site.refusal(once("done", "bob", "monday")).await;
    assert_eq!(refused_try(&site, None, "done").await, on_stream);
    let series = "ticketlock_acquisitions_total{mode=\"exclusive\",outcome=\"already_done\"}";
    assert_eq!(site.metric(series).await, 2.0);

    site.control().await.freeze(freeze("frozen")).await.expect("frozen");
    let mut impatient = request("frozen", "bob");
    impatient.wait_timeout = proto_duration(0, 0);
    let on_stream = site.refusal(impatient).await;
    assert!(on_stream.freeze.is_some());
    assert_eq!(refused_try(&site, None, "frozen").await, on_stream);

    site.run(deployment("web", "ann", 42), Success).await;
    let outdated = site.refusal(deployment("web", "bob", 7)).await;
    let (by, message) = operator_of(&outdated);
    assert_eq!(by, "ann");
    assert!(
        message.starts_with("the higher sequence 42 has succeeded at 2"),
        "{message}"
    );
    assert!(message.contains("ticketlock forget"), "{message}");
}

/// Goal: a client that may not inspect a key does not learn who has done its job.
#[tokio::test]
async fn the_winner_of_a_finished_job_needs_the_permission_inspect() {
    let site = Site::with_tokens("");
    super::succeed_as(&site, "team", "job", "monday").await;
    for (identity, owner) in [("team", "team/ann"), ("blind", "")] {
        let refused = refused_try(&site, Some(identity), "job").await;
        assert_eq!(refused.winner.expect("a winner").owner, owner);
    }
}
