//! The scenarios. Each takes a lock from its request through its first regular renewal to its release, with a rival behind it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use test_support::PATIENCE;
use test_support::calls::{self, LockClient};
use test_support::server::{TestServer, start_server};
use test_support::wait::outlast_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock_proto::v1;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tonic::Streaming;

use super::application::{Api, Application, LEASE_MS};
use super::link::{Cut, DELAY, Fault, Link, STALE_RESPONSE_INTERVAL};
use super::messages::{CutPoint, Part};
use super::timeline::{Entry, Event, TOLERANCE, Timeline};

/// A waiter that has been idle for this long gets a grant that needs an acknowledgment. The server's limit is 20 ms.
const IDLE: Duration = Duration::from_millis(100);
/// The time for the messages that a fault still lets through.
const SETTLE: Duration = Duration::from_millis(300);
/// The length of a scenario's own disconnect. The server reserves a waiter's turn for 1 s.
const DISCONNECT: Duration = Duration::from_millis(50);
/// A renewal that comes this long after a grant or a reconnect is a regular one, and not an acknowledgment.
const REGULAR_RENEWAL_MIN: Duration = Duration::from_secs(2);
/// If only responses are dropped, a client can renew its lock for one lease, and the rival then waits for another.
const RIVAL_WAIT_MAX: Duration = Duration::from_millis(3 * LEASE_MS);
/// How long an agent gets to start and acquire its first lock. A cold JVM is slow while other suites use the CPU.
const WARM_UP_TIMEOUT: Duration = Duration::from_mins(2);

/// Limits how many runs of all tests are starting a client and requesting a lock. The rest of a run mostly waits. Without this limit,
/// bursts of runs would stall the agents for longer than a client's safety margin.
static STARTING: Semaphore = Semaphore::const_new(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    FreeKey,
    /// The client waits, and its grant needs an acknowledgment.
    Wait,
    /// The client waits, and its turn comes right after it has answered its turn notice.
    FinalGrant,
    /// As `Wait`, with `once`.
    Job,
    /// As `Wait`, with a shared lock between two exclusive ones.
    SharedLock,
    /// The client's turn comes while it is disconnected. The cut points start with the new connection.
    ReconnectWhileWaiting,
    /// The client resumes a lock that it holds. The cut points start with the new connection.
    ReconnectWhileHolding,
}

impl Scenario {
    /// Returns the message that shows that a run has followed this scenario.
    pub fn essential_message(self) -> CutPoint {
        CutPoint::first(match self {
            Self::FreeKey | Self::ReconnectWhileHolding => Part::Grant,
            Self::Wait | Self::Job | Self::SharedLock => Part::Renew,
            Self::FinalGrant => Part::FinalGrant,
            Self::ReconnectWhileWaiting => Part::Lock,
        })
    }

    fn request_option(self) -> Option<&'static str> {
        match self {
            Self::Job => Some("once=today"),
            Self::SharedLock => Some("shared"),
            _ => None,
        }
    }
}

/// The server and the application that all runs of a test share.
pub struct Stage {
    pub scenario: Scenario,
    pub application: Application,
    server: TestServer,
    /// The connection of the other parties, which bypasses the links. The server renews their locks.
    direct: LockClient,
    runs: AtomicUsize,
}

impl Stage {
    pub async fn start(scenario: Scenario, api: Api) -> Self {
        let _permit = STARTING.acquire().await.expect("never closed");
        let server = start_server(ServerConfig::default()).await;
        let application = Application::start(api, &server.endpoint);

        // A runtime that is still loading its code would distort the recordings.
        let timeline = Timeline::start();
        application.request("warm-up", server.address, None, &timeline);
        timeline.wait_for(WARM_UP_TIMEOUT, is(Event::SectionStarted)).await;
        assert!(
            timeline.has(&Event::SectionStarted),
            "{api}: the agent got no lock\n{timeline}\n{}",
            application.log_tail()
        );
        application.release("warm-up");
        timeline.wait_for(PATIENCE, is(Event::Released)).await;

        Self {
            scenario,
            application,
            direct: server.locks().await,
            server,
            runs: AtomicUsize::new(0),
        }
    }

    /// Returns the number of runs so far, including recordings.
    pub fn runs(&self) -> usize {
        self.runs.load(Ordering::Relaxed)
    }

    /// Runs the scenario on a new key.
    pub async fn play(&self, cut: Option<Cut>) -> Timeline {
        let permit = STARTING.acquire().await.expect("never closed");
        let timeline = Timeline::start();
        let run = Run {
            stage: self,
            cut,
            key: format!("key{}", self.runs.fetch_add(1, Ordering::Relaxed)),
            link: Link::start(self.server.address, self.application.api.is_plain(), timeline.clone()).await,
            timeline,
        };

        let start = async {
            run.proceed_at(is(Event::SectionStarted)).await;
            drop(permit);
        };
        let (rival, ()) = tokio::join!(run.acquire(), start);
        run.hold_and_release().await;
        run.watch_beside_rival().await;
        let result = run.timeline.snapshot();

        // Otherwise, the client would keep reconnecting until the test ends.
        run.link.repair();
        if result.has(&Event::SectionStarted) && !result.has(&Event::SectionEnded) {
            self.application.release(&run.key);
        }
        rival.abort();
        result
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}, scenario {:?}", self.application.api, self.scenario)
    }
}

/// One run of a scenario. After its fault, the other parties continue, and the application keeps whatever lock it gets.
struct Run<'a> {
    stage: &'a Stage,
    cut: Option<Cut>,
    key: String,
    link: Arc<Link>,
    timeline: Timeline,
}

/// A lock of another party, which lasts as long as its stream.
struct Holder {
    token: u64,
    _stream: Streaming<v1::LockResponse>,
}

impl Run<'_> {
    /// Plays the scenario until it is the client's turn. Returns the rival's task.
    async fn acquire(&self) -> JoinHandle<()> {
        match self.stage.scenario {
            Scenario::FreeKey => {
                self.link.arm(self.cut);
                self.request_before_rival().await
            }
            Scenario::Wait | Scenario::Job | Scenario::SharedLock => {
                let holder = self.hold().await;
                self.link.arm(self.cut);
                let rival = self.request_before_rival().await;
                outlast_async(IDLE).await;
                self.unlock(holder).await;
                rival
            }
            Scenario::FinalGrant => {
                let holder = self.hold().await;
                let mut ahead = self.request("ahead").await;
                calls::queued(&mut ahead).await;
                self.link.arm(self.cut);
                let rival = self.request_before_rival().await;
                outlast_async(IDLE).await;

                self.timeline.record(Event::Step("the waiter ahead leaves the queue"));
                drop(ahead);
                let is_answer = |entry: &Entry| entry.event.has_part(&[Part::Answer]);
                self.timeline.wait_for(SETTLE, is_answer).await;
                // The server has to read the answer before the unlock.
                outlast_async(Duration::from_millis(2)).await;
                self.unlock(holder).await;
                rival
            }
            Scenario::ReconnectWhileWaiting => {
                let holder = self.hold().await;
                let rival = self.request_before_rival().await;
                self.link.disconnect();
                outlast_async(DISCONNECT).await;
                self.unlock(holder).await;
                self.link.arm(self.cut);
                self.link.repair();
                rival
            }
            Scenario::ReconnectWhileHolding => {
                let rival = self.request_before_rival().await;
                self.proceed_at(is(Event::SectionStarted)).await;
                self.link.disconnect();
                outlast_async(DISCONNECT).await;
                self.link.arm(self.cut);
                self.link.repair();
                rival
            }
        }
    }

    /// Lets the application request the lock, and queues the rival once that request has reached the server or can no longer reach it.
    async fn request_before_rival(&self) -> JoinHandle<()> {
        let option = self.stage.scenario.request_option();
        let application = &self.stage.application;
        application.request(&self.key, self.link.address, option, &self.timeline);
        self.proceed_at(|entry| entry.event.has_part(&[Part::Queued, Part::Grant, Part::FinalGrant]))
            .await;
        match self.timeline.fault() {
            Some(Fault::Late) => outlast_async(DELAY + SETTLE).await,
            Some(_) => outlast_async(SETTLE).await,
            None => {}
        }

        let mut stream = self.request("rival").await;
        let first = calls::event(&mut stream).await;
        self.timeline.record(Event::Step("the rival has requested the lock"));
        tokio::spawn(follow_rival(first, stream, self.timeline.clone()))
    }

    /// Unless a fault comes first, ends the critical section after a regular renewal.
    async fn hold_and_release(&self) {
        self.proceed_at(is(Event::SectionStarted)).await;
        outlast_async(REGULAR_RENEWAL_MIN).await;
        // A run that has left its scenario is repeated, so it need not wait for the renewal.
        let essential = self.stage.scenario.essential_message();
        if essential.is_in(&self.timeline.messages()) {
            let earliest = self.timeline.now();
            let renewals = [Part::HeartbeatDone, Part::Renewed];
            self.proceed_at(|entry| entry.at > earliest && entry.event.has_part(&renewals))
                .await;
        }
        if self.timeline.fault().is_some() || !self.timeline.has(&Event::SectionStarted) {
            return;
        }

        self.timeline.record(Event::SectionEnded);
        self.stage.application.release(&self.key);
        let has_ended = |entry: &Entry| entry.event == Event::Released || entry.event.fault().is_some();
        self.timeline.wait_for(PATIENCE, has_ended).await;
    }

    /// Waits for the rival's grant, and gives the client a chance to misbehave beside it.
    async fn watch_beside_rival(&self) {
        if self.resends_blindly() {
            let lease = Duration::from_millis(LEASE_MS);
            self.timeline.wait_for(lease, is(Event::RivalGranted)).await;
            self.link.drop_both_directions();
        }
        self.timeline.wait_for(RIVAL_WAIT_MAX, is(Event::RivalGranted)).await;
        if !self.timeline.has(&Event::RivalGranted) {
            let state = self.stage.server.service.read_key(&self.key, 10, None).await;
            return self.timeline.record(Event::StillBlocked(format!("{state:?}")));
        }
        outlast_async(TOLERANCE + SETTLE).await;
        if self.timeline.fault().is_some() {
            // The rival's grant can precede the late message. After that, a stale grant or renewal must not start a critical section.
            self.link.deliver_stale_responses();
            outlast_async(DELAY + 3 * STALE_RESPONSE_INTERVAL).await;
        }
        if self.timeline.has(&Event::SectionStarted) {
            // The signal's timestamp decides, however late the test reads it.
            let has_stopped = |entry: &Entry| entry.event.stops_section();
            self.timeline.wait_for(PATIENCE, has_stopped).await;
        }
    }

    /// Returns true for a documented limit of plain streams: a waiter that gets no responses keeps resending its request,
    /// and each resend restarts the lease of a grant that it has never seen. The rival then waits until the fault changes.
    fn resends_blindly(&self) -> bool {
        let has_seen_grant = CutPoint::first(Part::Grant).is_in(&self.timeline.messages());
        let is_waiting = !has_seen_grant && !self.timeline.has(&Event::SectionStarted);
        self.stage.application.api.is_plain() && self.timeline.fault() == Some(Fault::DropResponses) && is_waiting
    }

    /// Waits for the next step of the scenario, unless the fault or the rival's grant makes it unlikely to come.
    async fn proceed_at(&self, is_next_step: impl Fn(&Entry) -> bool) {
        let matches =
            |entry: &Entry| is_next_step(entry) || entry.event.fault().is_some() || entry.event == Event::RivalGranted;
        self.timeline.wait_for(PATIENCE, matches).await;
    }

    async fn request(&self, owner: &str) -> Streaming<v1::LockResponse> {
        let stream = calls::lock(&mut self.stage.direct.clone(), calls::request(&self.key, owner)).await;
        stream.expect("the server accepts the request")
    }

    async fn hold(&self) -> Holder {
        let mut stream = self.request("holder").await;
        Holder {
            token: calls::granted(&mut stream).await.fencing_token,
            _stream: stream,
        }
    }

    async fn unlock(&self, holder: Holder) {
        self.timeline.record(Event::Step("the previous holder unlocks"));
        let request = calls::unlock(&self.key, "holder", holder.token);
        let mut direct = self.stage.direct.clone();
        direct.unlock(request).await.expect("the server responds");
    }
}

/// Records the rival's grant. The rival then holds the lock until this task is aborted.
async fn follow_rival(first: v1::lock_response::Event, mut stream: Streaming<v1::LockResponse>, timeline: Timeline) {
    let mut event = Some(first);
    loop {
        if let Some(v1::lock_response::Event::Granted(_)) = event {
            timeline.record(Event::RivalGranted);
        }
        let Ok(Some(response)) = stream.message().await else {
            return timeline.record(Event::Step("the rival's stream has ended"));
        };
        event = response.event;
    }
}

fn is(wanted: Event) -> impl Fn(&Entry) -> bool {
    move |entry| entry.event == wanted
}
