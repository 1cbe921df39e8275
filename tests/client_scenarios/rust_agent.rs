//! The agent program of the Rust client: see `agent.rs`. With the argument `plain`, each lock has its own stream. Like the other
//! agents, it only connects when a command needs a server. With `patient`, it first waits until it reaches one.
//! With `log`, it prints the client's log to standard error. With `no-environment`, its probes do not call `use_environment`.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it reports events, and logs its probes"
)]

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::FutureExt as _;
use rustls::{ClientConfig, RootCertStore};
use ticketlock_client::{
    Client, ClientBuilder, ClientTls, Error, Guard, GuardEvent, GuardEvents, LockBuilder, OnDisconnect, Outcome,
    RenewResult, SameOwner, UnlockResult, Unlocked,
};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};
use tokio::sync::{OnceCell, oneshot};

enum State {
    Waiting {
        /// Cancels the request when it is dropped.
        _cancel: oneshot::Sender<()>,
    },
    Held(Guard),
}

type AgentResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
type States = Arc<Mutex<HashMap<String, State>>>;

fn set(states: &States, name: &str, state: State) {
    let mut states = states.lock().unwrap_or_else(PoisonError::into_inner);
    states.insert(name.to_owned(), state);
}

fn take(states: &States, name: &str) -> Option<State> {
    states.lock().unwrap_or_else(PoisonError::into_inner).remove(name)
}

fn read_guard<T>(states: &States, name: &str, read: impl FnOnce(&Guard) -> T) -> Option<T> {
    match states.lock().unwrap_or_else(PoisonError::into_inner).get(name)? {
        State::Held(guard) => Some(read(guard)),
        State::Waiting { .. } => None,
    }
}

fn is_known(states: &States, name: &str) -> bool {
    states.lock().unwrap_or_else(PoisonError::into_inner).contains_key(name)
}

#[tokio::main]
async fn main() -> AgentResult<()> {
    if has_argument("log") {
        tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    }
    let connection = OnceCell::new();
    if has_argument("patient") {
        connection.get_or_try_init(connect).await?;
    }
    let states = States::default();
    let mut commands = BufReader::new(stdin()).lines();
    while let Some(command) = commands.next_line().await? {
        let words: Vec<&str> = command.split(' ').collect();
        match *words {
            ["lock", name, key, ttl, wait, ref options @ ..] => {
                let client = match client_for(&connection, options).await {
                    Ok(client) => client,
                    Err(error) => {
                        report_failure(name, &error);
                        continue;
                    }
                };
                let after_grant = AfterGrant::new(&client, name, key, options)?;
                let client = after_grant.client().unwrap_or(&client);
                let reported = name.to_owned();
                let mut request = client.lock(key).ttl(Duration::from_millis(ttl.parse()?));
                request = request.on_queued(move |queued| println!("{reported} queued {}", queued.position));
                if let Ok(wait) = wait.parse() {
                    request = request.wait(Duration::from_millis(wait));
                }
                request = options.iter().copied().try_fold(request, with_option)?;
                let (_cancel, cancelled) = oneshot::channel();
                set(&states, name, State::Waiting { _cancel });
                tokio::spawn(lock(
                    request,
                    after_grant,
                    name.to_owned(),
                    Arc::clone(&states),
                    cancelled,
                ));
            }
            ["cancel", name] => {
                let mut states = states.lock().unwrap_or_else(PoisonError::into_inner);
                if let Some(State::Waiting { .. }) = states.get(name) {
                    states.remove(name);
                }
            }
            ["lease", name] => {
                let left = read_guard(&states, name, Guard::valid_for).unwrap_or_default();
                println!("{name} lease {}", left.as_millis());
            }
            ["held", name] => {
                let is_held = read_guard(&states, name, Guard::is_held).unwrap_or_default();
                println!("{name} held {is_held}");
            }
            ["unlock", name] | ["finish", name, "success"] => unlock(&states, name, Outcome::success()),
            ["finish", name, "failure"] => unlock(&states, name, Outcome::failure("")),
            ["close"] => {
                let client = connection.get_or_try_init(connect).await?;
                client.close(Duration::from_secs(5)).await?;
                println!("closed");
            }
            ["probe", name, endpoints, ref settings @ ..] => {
                tokio::spawn(probe(name.to_owned(), endpoints.to_owned(), decode_settings(settings)?));
            }
            ["end"] => break,
            [_, name, ..] => {
                if let Err(error) = answer(&connection, &states, &words).await {
                    println!("{name} failed {error}");
                }
            }
            _ => return Err(format!("unknown command: {command}").into()),
        }
    }
    Ok(())
}

fn has_argument(wanted: &str) -> bool {
    std::env::args().any(|argument| argument == wanted)
}

async fn connect() -> Result<Client, Error> {
    let mut attempts = tokio::time::interval(Duration::from_millis(200));
    loop {
        attempts.tick().await;
        let builder = Client::builder().use_environment();
        match builder.plain_streams(has_argument("plain")).connect().await {
            Err(error) if error.is_retryable() && has_argument("patient") => {}
            result => return result,
        }
    }
}

/// Returns a new client for a request with the `via` option, and the shared client for any other.
async fn client_for(shared: &OnceCell<Client>, options: &[&str]) -> Result<Client, Error> {
    match options.iter().find_map(|option| option.strip_prefix("via=")) {
        Some(address) => {
            let builder = Client::builder().endpoint(format!("http://{address}"));
            builder.plain_streams(has_argument("plain")).connect_lazy()
        }
        None => shared.get_or_try_init(connect).await.cloned(),
    }
}

/// The settings of a probe, by their names.
type Settings = HashMap<String, String>;

/// Reads words of the form `SETTING=HEX`.
fn decode_settings(words: &[&str]) -> AgentResult<Settings> {
    let mut settings = Settings::new();
    for word in words {
        let (name, hex) = word.split_once('=').ok_or("expected SETTING=HEX")?;
        let mut bytes = Vec::new();
        for digits in hex.as_bytes().chunks(2) {
            bytes.push(u8::from_str_radix(str::from_utf8(digits)?, 16)?);
        }
        settings.insert(name.to_owned(), String::from_utf8(bytes)?);
    }
    Ok(settings)
}

async fn probe(name: String, endpoints: String, settings: Settings) {
    match lock_once(&name, &endpoints, &settings).await {
        Ok(()) => println!("{name} unlocked"),
        Err(error) => {
            eprintln!("{error:?}");
            println!("{name} failed {error}");
        }
    }
}

async fn lock_once(key: &str, endpoints: &str, settings: &Settings) -> AgentResult<()> {
    let mut builder = builder_with(settings)?;
    // As for the other clients, a list without an entry stands for the default.
    if endpoints != "," {
        builder = builder.endpoints(endpoints.split(','));
    }
    eprintln!("{builder:?}");
    let client = builder.connect().await?;
    let guard = client.lock(key).await?;
    eprintln!("{client:?} {guard:?}");
    guard.unlock(Outcome::success()).await?;
    Ok(())
}

fn builder_with(settings: &Settings) -> AgentResult<ClientBuilder> {
    let mut builder = Client::builder();
    if !has_argument("no-environment") {
        builder = builder.use_environment();
    }
    let mut tls = ClientTls::new();
    for (name, value) in settings {
        match name.as_str() {
            "token" => builder = builder.token(value)?,
            "token_file" => builder = builder.token_file(value)?,
            "token_function" => {
                let token = value.clone();
                builder = builder.token_function(move || std::future::ready(AgentResult::Ok(token.clone())));
            }
            "ca" => tls = tls.ca_file(value),
            "cert" => tls = tls.certificate(value, settings.get("cert_key").ok_or("no cert_key")?),
            "cert_key" => {}
            "own_tls" => builder = builder.tls_config(own_tls(value)?),
            "header" => {
                let (name, value) = value.split_once(':').ok_or("expected NAME:VALUE")?;
                builder = builder.header(name, value)?;
            }
            _ => return Err(format!("unknown setting: {name}").into()),
        }
    }
    Ok(builder.tls(tls))
}

#[expect(
    deprecated,
    reason = "the alternative, aws-lc, cannot be built without additional programs"
)]
fn own_tls(authorities: &str) -> AgentResult<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(ticketlock_input::pem::certificates(authorities.as_ref())?);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

/// What the agent does with a guard before it takes further commands for it.
enum AfterGrant {
    Nothing,
    Detach,
    /// Re-entry goes by the owner, so the lock has a client of its own.
    Reenter {
        client: Client,
        request: LockBuilder,
    },
}

impl AfterGrant {
    fn new(client: &Client, name: &str, key: &str, options: &[&str]) -> AgentResult<Self> {
        if options.contains(&"detach") {
            return Ok(Self::Detach);
        }
        if !options.contains(&"reenter") {
            return Ok(Self::Nothing);
        }
        let client = client.on_behalf_of(name);
        let mut request = client.lock(key).same_owner(SameOwner::Reenter).no_wait();
        for option in options {
            if *option == "shared" || option.starts_with("permits=") {
                request = with_option(request, option)?;
            }
        }
        // Otherwise, this entry would extend the lease to the default.
        let request = request.ttl(Duration::from_secs(1));
        Ok(Self::Reenter { client, request })
    }

    fn client(&self) -> Option<&Client> {
        match self {
            Self::Reenter { client, .. } => Some(client),
            Self::Nothing | Self::Detach => None,
        }
    }
}

fn with_option(request: LockBuilder, option: &str) -> AgentResult<LockBuilder> {
    Ok(match *option.split(['=', '/']).collect::<Vec<_>>() {
        ["shared"] => request.shared(),
        ["newest"] => request.newest(),
        ["notify"] => request.report_contention(),
        ["manual" | "detach"] | ["on_disconnect", "lease"] => request.on_disconnect(OnDisconnect::Lease),
        ["on_disconnect", "release"] => request.on_disconnect(OnDisconnect::Release),
        ["grace", time] => request.on_disconnect(OnDisconnect::Grace(Duration::from_millis(time.parse()?))),
        ["detect_deadlock"] => request.detect_deadlock(),
        ["once", id] => request.once(id),
        ["sequence", number] => request.sequence(number.parse()?),
        ["record_run"] => request.record_run(),
        ["reenter"] | ["via", _] => request,
        ["label", text] => request.metadata("label", text),
        ["permits", permits, capacity] => request.permits(permits.parse()?, capacity.parse()?),
        ["min_hold", time] => request.min_hold(Duration::from_millis(time.parse()?)),
        ["max_hold", time] => request.max_hold(Duration::from_millis(time.parse()?)),
        ["lock_delay", time] => request.lock_delay(Duration::from_millis(time.parse()?)),
        _ => return Err(format!("unknown option: {option}").into()),
    })
}

/// Runs a command that has a single response.
async fn answer(connection: &OnceCell<Client>, states: &States, words: &[&str]) -> AgentResult<()> {
    let client = connection.get_or_try_init(connect).await?;
    let take_guard = |name| match take(states, name) {
        Some(State::Held(guard)) => Ok(guard),
        _ => Err("the lock is not held"),
    };
    match *words {
        ["slot", name] => {
            let slot = read_guard(states, name, |guard| guard.slot()).flatten();
            println!("{name} slot {}", slot.ok_or("no slot")?);
        }
        ["member", name] => {
            let member = read_guard(states, name, |guard| guard.member().map(str::to_owned)).flatten();
            println!("{name} member {}", member.ok_or("no member")?);
        }
        ["members", name] => {
            let members = read_guard(states, name, |guard| guard.members().join(","));
            println!("{name} members {}", members.ok_or("the lock is not held")?);
        }
        ["detach", name] => println!("{name} detached {}", take_guard(name)?.detach().await?),
        ["renew", name, key, token, ttl] => {
            let ttl = Some(Duration::from_millis(ttl.parse()?));
            match client.renew(key, token.parse()?, ttl).await? {
                RenewResult::Renewed { ttl } => println!("{name} valid {}", ttl.as_secs()),
                _ => println!("{name} valid 0"),
            }
        }
        ["unlock_token", name, key, token] => {
            let result = client.unlock_token(key, token.parse()?, Outcome::success()).await?;
            println!("{name} released {}", matches!(result, UnlockResult::Released { .. }));
        }
        ["get", name, key] => {
            let info = client.get(key).await?;
            let holders = labels(info.holders.iter().map(|it| &it.metadata));
            let waiters = labels(info.waiters.iter().map(|it| &it.metadata));
            println!("{name} state {holders}/{waiters}");
        }
        _ => return Err(format!("unknown command: {words:?}").into()),
    }
    Ok(())
}

fn labels<'a>(tickets: impl Iterator<Item = &'a BTreeMap<String, String>>) -> String {
    let labels: Vec<&str> = tickets.map(|it| it.get("label").map_or("?", String::as_str)).collect();
    labels.join(",")
}

async fn lock(
    request: LockBuilder,
    after_grant: AfterGrant,
    name: String,
    states: States,
    cancelled: oneshot::Receiver<()>,
) {
    let granted = tokio::select! {
        biased;
        _ = cancelled => return println!("{name} cancelled"),
        granted = request => granted,
    };
    match granted {
        Ok(guard) if matches!(after_grant, AfterGrant::Detach) => match guard.detach().await {
            Ok(token) => println!("{name} detached {token}"),
            Err(error) => println!("{name} failed {error}"),
        },
        Ok(guard) => {
            let (token, lost, events) = (guard.fencing_token(), guard.lost(), guard.events());
            set(&states, &name, State::Held(guard));
            println!("{name} granted {token}{}", timestamp());
            if let AfterGrant::Reenter { request, .. } = after_grant {
                match reenter(request).await {
                    Ok(token) => println!("{name} reentered {token}"),
                    Err(error) => println!("{name} failed {error}"),
                }
            }
            let mut lost = pin!(lost);
            let reason = tokio::select! {
                biased;
                // The events end with the lock, whereas `lost` never completes after an unlock.
                () = report_notices(&name, events) => lost.now_or_never(),
                reason = &mut lost => Some(reason),
            };
            // After `unlock`, its result is the only report.
            if let Some(reason) = reason
                && is_known(&states, &name)
            {
                println!("{name} lost {}{}", reason.as_str(), timestamp());
            }
        }
        Err(error @ Error::NotAcquired { .. }) => println!("{name} refused {}", error.reason()),
        Err(error) => report_failure(&name, &error),
    }
}

async fn report_notices(name: &str, mut events: GuardEvents) {
    while let Some(event) = events.next().await {
        match event {
            GuardEvent::Contended { waiters } => println!("{name} contended {waiters}"),
            GuardEvent::ReleaseRequested(it) => {
                println!("{name} asked {} {}", it.message, (it.within.as_secs() + 30) / 60)
            }
            _ => {}
        }
    }
}

/// Returns the suffix for an event that happens now. It is empty unless the test has asked for timestamps.
fn timestamp() -> String {
    if std::env::var_os("AGENT_TIMESTAMPS").is_none() {
        return String::new();
    }
    format!(" @{}", UNIX_EPOCH.elapsed().unwrap_or_default().as_millis())
}

fn report_failure(name: &str, error: &Error) {
    let delay = error.retry_after().unwrap_or_default().as_millis();
    let field = error.metadata("field").unwrap_or_default();
    println!("{name} failed {error} retry_after={delay} field={field}");
}

/// Enters a lock again, leaves it, and returns the token of that entry.
async fn reenter(request: LockBuilder) -> Result<u64, Error> {
    let inner = request.await?;
    let token = inner.fencing_token();
    inner.unlock(Outcome::default()).await?;
    Ok(token)
}

fn unlock(states: &States, name: &str, outcome: Outcome) {
    let Some(State::Held(guard)) = take(states, name) else {
        return;
    };
    let name = name.to_owned();
    tokio::spawn(async move {
        match guard.unlock(outcome).await {
            Ok(Unlocked::Unlocked) => println!("{name} unlocked"),
            Ok(Unlocked::AlreadyLost(reason)) => println!("{name} lost {}", reason.as_str()),
            Err(error) => println!("{name} failed {error}"),
        }
    });
}
