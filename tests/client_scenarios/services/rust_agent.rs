//! The work agent of the Rust client: see `mod.rs`.

#![expect(
    clippy::print_stdout,
    clippy::expect_used,
    reason = "a test program that reports events"
)]

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use ticketlock_client::{Client, Guard, LockBuilder, Observation, ObservationKind, RunError, Stop};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};
use tokio::sync::{Mutex, Notify, mpsc};
use tracing::{Instrument as _, Span};
use tracing_subscriber::Registry;
use tracing_subscriber::registry::LookupSpan as _;

/// What the work does next.
enum Step {
    End(Result<(), String>),
    Succeed,
    Call(Arc<Call>),
}

/// An extension of the span in which a call is made.
struct CallName(String);

struct Call {
    client: Client,
    kind: String,
    name: String,
    keys: String,
    options: HashMap<String, String>,
    cancellation: Notify,
    next_step: mpsc::UnboundedSender<Step>,
    steps: Mutex<mpsc::UnboundedReceiver<Step>>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    let mut builder = Client::builder().use_environment();
    if std::env::var_os("AGENT_OBSERVER").is_some() {
        builder = builder.observer(observe);
    }
    let client = builder.connect_lazy()?;
    let mut calls: HashMap<String, Arc<Call>> = HashMap::new();
    let mut commands = BufReader::new(stdin()).lines();
    while let Some(command) = commands.next_line().await? {
        let find = |name: &str| calls.get(name).ok_or("unknown name");
        match *Vec::from_iter(command.split(' ')) {
            [kind, name, keys, ref options @ ..] => {
                let client = match options.iter().find_map(|option| option.strip_prefix("via=")) {
                    Some(address) => {
                        let builder = Client::builder().endpoint(format!("http://{address}"));
                        builder
                            .plain_streams(std::env::args().any(|it| it == "plain"))
                            .connect_lazy()?
                    }
                    None => client.clone(),
                };
                let call = Call::new(client, kind, name, keys, options);
                match call.options.get("inside") {
                    Some(outer) => find(outer)?.next_step.send(Step::Call(Arc::clone(&call)))?,
                    None => drop(tokio::spawn(Arc::clone(&call).make())),
                }
                calls.insert(name.to_owned(), call);
            }
            ["cancel", name] => find(name)?.cancellation.notify_one(),
            ["return", name] => find(name)?.next_step.send(Step::End(Ok(())))?,
            ["fail", name] => find(name)?.next_step.send(Step::End(Err("as requested".to_owned())))?,
            ["succeed", name] => find(name)?.next_step.send(Step::Succeed)?,
            ["close"] => {
                let client = client.clone();
                tokio::spawn(async move { println!("closed {:?}", client.close(Duration::from_secs(5)).await) });
            }
            _ => return Err(format!("unknown command: {command}").into()),
        }
    }
    Ok(())
}

impl Call {
    fn new(client: Client, kind: &str, name: &str, keys: &str, options: &[&str]) -> Arc<Self> {
        let options = options
            .iter()
            .map(|option| option.split_once('=').unwrap_or((option, "")));
        let (next_step, steps) = mpsc::unbounded_channel();
        Arc::new(Self {
            client,
            kind: kind.to_owned(),
            name: name.to_owned(),
            keys: keys.to_owned(),
            options: options
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            cancellation: Notify::new(),
            next_step,
            steps: Mutex::new(steps),
        })
    }

    fn configure(&self, mut request: LockBuilder) -> LockBuilder {
        for (option, value) in &self.options {
            request = match option.as_str() {
                "ttl" => request.ttl(milliseconds(value)),
                "wait" => request.wait(milliseconds(value)),
                "deadline" => request.timeout(milliseconds(value)),
                "max_hold" => request.max_hold(milliseconds(value)),
                "once" => request.once(value),
                "sequence" => request.sequence(value.parse().expect("a number")),
                "shared" => request.shared(),
                "label" => request.metadata("label", value),
                _ => request,
            };
        }
        let name = self.name.clone();
        request.on_queued(move |queued| println!("{name} queued {}", queued.position))
    }

    /// Makes the call, and prints its result.
    fn make(self: Arc<Self>) -> BoxFuture<'static, Result<(), String>> {
        let call = Arc::clone(&self);
        let work = move |guards, stop| Arc::clone(&call).work(guards, stop);
        let request = self.configure(self.client.lock(&self.keys));
        let run = match self.kind.as_str() {
            "run" => request.run(move |guard, stop| work(vec![guard], stop)),
            "lead" => request.lead(move |guard, stop| work(vec![guard], stop)),
            _ => self.client.run_many(
                self.keys.split(',').filter(|key| *key != "-"),
                |request| self.configure(request),
                move |guards, stop| work(guards.into_values().collect(), stop),
            ),
        };

        Box::pin(async move {
            let running = run.until(self.cancellation.notified());
            let result = running.instrument(span_of_call(&self.name)).await;
            let event = match &result {
                Ok(()) => "finished ok".to_owned(),
                Err(RunError::NotBegun(error)) => format!("not_begun {} {error}", error.reason()),
                Err(RunError::Interrupted { cause, .. }) => format!("interrupted {} {cause}", cause.reason()),
                Err(RunError::Unconfirmed(())) => "finished unconfirmed".to_owned(),
                Err(_) => "finished error".to_owned(),
            };
            println!("{} {event}", self.name);
            result.map_err(|error| error.to_string())
        })
    }

    async fn work(self: Arc<Self>, guards: Vec<Arc<Guard>>, stop: Stop) -> Result<(), String> {
        let name = &self.name;
        let grants = Vec::from_iter(guards.iter().map(|guard| describe(guard)));
        println!("{name} began {}{}", grants.join(" "), timestamp());

        let mut steps = self.steps.lock().await;
        let mut is_told = false;
        let result = loop {
            tokio::select! {
                biased;
                () = stop.requested(), if !is_told => {
                    is_told = true;
                    println!("{name} told{}", timestamp());
                }
                Some(step) = steps.recv() => match step {
                    Step::End(result) => break result,
                    Step::Succeed => {
                        guards.first().expect("a lock").mark_finished();
                        break Ok(());
                    }
                    Step::Call(inner) => {
                        let result = Arc::clone(&inner).make().await;
                        if result.is_err() && inner.options.contains_key("escalate") {
                            break result;
                        }
                    }
                },
            }
        };
        println!("{name} leaving");
        result
    }
}

fn span_of_call(name: &str) -> Span {
    let span = tracing::info_span!("call");
    span.with_subscriber(|(id, dispatch)| {
        let data = dispatch.downcast_ref::<Registry>()?.span(id)?;
        data.extensions_mut().insert(CallName(name.to_owned()));
        Some(())
    });
    span
}

/// Returns the name of the innermost call whose span encloses the current one.
fn current_call() -> Option<String> {
    Span::current().with_subscriber(|(id, dispatch)| {
        let mut scope = dispatch.downcast_ref::<Registry>()?.span(id)?.scope();
        scope.find_map(|span| span.extensions().get().map(|CallName(name)| name.clone()))
    })?
}

fn observe(event: &mut Observation) {
    let key = event.key.as_str();
    let blocker = event.blocker.as_ref().map(|holder| {
        let trace = holder.metadata.get("trace").map_or("-", String::as_str);
        format!("{}/{trace}", holder.owner)
    });
    println!(
        "@{key} {} call={} token={} waited={} held={} result={} blocker={}",
        format!("{:?}", event.kind).to_lowercase(),
        current_call().as_deref().unwrap_or("-"),
        event.fencing_token.unwrap_or_default(),
        event.waited.as_millis(),
        event.held.as_millis(),
        if event.result.is_empty() { "-" } else { &event.result },
        blocker.as_deref().unwrap_or("-"),
    );

    if event.kind == ObservationKind::Waiting {
        event.metadata.insert("trace".to_owned(), format!("of-{key}"));
        event.metadata.insert("label".to_owned(), "observer".to_owned());
        if key.starts_with("large/") {
            event.metadata.insert("padding".to_owned(), "x".repeat(1_024));
        }
    }
    assert!(!key.starts_with("throw/"), "as requested");
    if key.starts_with("block/") && event.kind == ObservationKind::Granted {
        test_support::wait::outlast(Duration::from_secs(3));
    }
}

fn describe(guard: &Guard) -> String {
    let previous = format!("{:?}", guard.previous_outcome().status).to_lowercase();
    format!(
        "{}={}/{}/{previous}",
        guard.key(),
        guard.fencing_token(),
        guard.lowest_valid()
    )
}

/// Returns the suffix for an event that happens now. It is empty unless the test has asked for timestamps.
fn timestamp() -> String {
    if std::env::var_os("AGENT_TIMESTAMPS").is_none() {
        return String::new();
    }
    format!(" @{}", UNIX_EPOCH.elapsed().unwrap_or_default().as_millis())
}

fn milliseconds(text: &str) -> Duration {
    Duration::from_millis(text.parse().expect("a number"))
}
