//! Goal: with the Rust code of docs/guides/tracing.md, a waiter's error and trace lead to the holder's trace.

mod telemetry;

use std::env;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use test_support::cli_server::ServerProcess;
use ticketlock_client::{Client, Error};
use tracing::{Instrument as _, info_span};

const GUIDE: &str = include_str!("../../../docs/guides/tracing.md");

#[derive(Clone, Debug, Default)]
struct ExportedSpans(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for ExportedSpans {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().expect("no panic").extend(batch);
        Ok(())
    }
}

impl ExportedSpans {
    #[track_caller]
    fn find(&self, name: &str, parent: Option<&SpanData>) -> SpanData {
        let spans = self.0.lock().expect("no panic");
        let has_parent = |span: &SpanData| parent.is_none_or(|it| it.span_context.span_id() == span.parent_span_id);
        let found = spans.iter().find(|span| span.name == name && has_parent(span));
        found.expect("the span was exported").clone()
    }
}

#[test]
fn the_guide_shows_the_tested_code() {
    assert!(GUIDE.contains(include_str!("telemetry.rs")));
}

/// An exporter that depends on another version of `metrics` compiles, but records nothing.
#[test]
fn the_guide_installs_the_tested_versions() {
    let commands = GUIDE.lines().filter_map(|line| line.strip_prefix("cargo add "));
    let pinned = Vec::from_iter(
        commands
            .flat_map(str::split_whitespace)
            .filter_map(|word| word.split_once('@')),
    );
    assert_eq!(pinned.len(), 5, "{pinned:?}");

    for (name, version) in pinned {
        let mut manifest = include_str!("../../../Cargo.toml").lines();
        let tested = manifest
            .find(|line| line.starts_with(&format!("{name} = ")))
            .expect("a dependency");
        assert!(
            tested.contains(&format!("\"{version}\"")),
            "{name}@{version}, but {tested}"
        );
    }
}

/// Uses a child process, because the code installs a global subscriber and recorder.
#[tokio::test]
async fn a_waiter_links_to_the_holder() {
    const IS_CHILD: &str = "TRACING_GUIDE";
    if env::var_os(IS_CHILD).is_some() {
        return check_telemetry().await;
    }
    let mut child = Command::new(env::current_exe().expect("the test program"));
    child.args(["--exact", "tracing_guide::a_waiter_links_to_the_holder"]);
    let output = child.env(IS_CHILD, "1").output().expect("it runs");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{report}");
}

async fn check_telemetry() {
    const WAIT: Duration = Duration::from_millis(200);
    let spans = ExportedSpans::default();
    let provider = SdkTracerProvider::builder().with_batch_exporter(spans.clone()).build();
    let prometheus = telemetry::init_telemetry(&provider).expect("installed");
    let server = ServerProcess::start();
    let builder = Client::builder()
        .endpoint(&server.endpoint)
        .observer(telemetry::observe);
    let client = builder.connect().await.expect("connected");

    let other = client.clone();
    let slow = client.lock("accounts/42").run(async move |_, _| {
        let victim = other.lock("accounts/42").wait(WAIT).into_future();
        let refusal = victim.instrument(info_span!(parent: None, "victim")).await;
        info_span!("query").in_scope(|| Ok::<_, Error>(refusal.expect_err("held").to_string()))
    });
    let message = slow.into_future().instrument(info_span!("slow")).await.expect("held");
    let borrowing = client.with_lock(client.lock("other"), async |_| drop(info_span!("query")));
    borrowing.instrument(info_span!("borrowing")).await.expect("held");
    provider.force_flush().expect("exported");

    let slow = spans.find("slow", None);
    let trace_id = slow.span_context.trace_id();
    assert!(message.contains(&format!("traceparent=00-{trace_id}-")), "{message}");
    let wait = spans.find("lock_wait", Some(&spans.find("victim", None)));
    assert_ne!(wait.span_context.trace_id(), trace_id);
    let linked = Vec::from_iter(wait.links.iter().map(|link| link.span_context.trace_id()));
    assert_eq!(linked, [trace_id]);
    assert!(wait.end_time >= wait.start_time + WAIT, "{wait:?}");
    let has_result = |it: &opentelemetry::KeyValue| it.key.as_str() == "result" && it.value.as_str() == "WAIT_TIMEOUT";
    assert!(wait.attributes.iter().any(has_result), "{wait:?}");

    for caller in [slow, spans.find("borrowing", None)] {
        assert!(spans.find("lock_wait", Some(&caller)).links.is_empty());
        spans.find("lock_hold", Some(&caller));
        spans.find("query", Some(&caller));
    }

    let metrics = prometheus.render();
    for line in [
        r#"lock_wait_seconds_count{result="GRANTED"} 2"#,
        r#"lock_wait_seconds_bucket{result="WAIT_TIMEOUT",le="0.1"} 0"#,
        r#"lock_wait_seconds_count{result="WAIT_TIMEOUT"} 1"#,
        r#"lock_hold_seconds_bucket{result="SUCCESS",le="600"} 1"#,
        r#"lock_hold_seconds_count{result="SUCCESS"} 1"#,
    ] {
        assert!(metrics.contains(line), "{line} is missing: {metrics}");
    }
}
