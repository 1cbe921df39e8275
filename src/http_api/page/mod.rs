//! The web UI. Its files are inlined into one HTML document, so that it works under any path prefix.
//!
//! Each script is an ES module with one job, described on its first line. The modules are concatenated with their
//! imports removed, so no two may declare the same top-level name, and each must come after those that it imports.

use std::sync::LazyLock;

use axum::http::{HeaderName, header};
use axum::response::{Html, IntoResponse};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::digest::{SHA256, digest};

use crate::text::{lookalike_pattern, suspicious_pattern};

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = concat!(
    include_str!("state.js"),
    include_str!("visits.js"),
    include_str!("times.js"),
    include_str!("names.js"),
    include_str!("text.js"),
    include_str!("endings.js"),
    include_str!("api.js"),
    include_str!("elements.js"),
    include_str!("icons.js"),
    include_str!("versions.js"),
    include_str!("invitation.js"),
    include_str!("session.js"),
    include_str!("servers.js"),
    include_str!("header.js"),
    include_str!("checks.js"),
    include_str!("consequences.js"),
    include_str!("warnings.js"),
    include_str!("actions.js"),
    include_str!("execution.js"),
    include_str!("dialog.js"),
    include_str!("views/parts.js"),
    include_str!("views/blockers.js"),
    include_str!("views/graphs.js"),
    include_str!("views/findings.js"),
    include_str!("views/overview.js"),
    include_str!("views/jobs.js"),
    include_str!("views/freezes.js"),
    include_str!("views/locks.js"),
    include_str!("views/pools.js"),
    include_str!("views/chain.js"),
    include_str!("views/record.js"),
    include_str!("views/timeline.js"),
    include_str!("views/key.js"),
    include_str!("main.js"),
);

struct Page {
    document: String,
    /// The content security policy, which only allows the script and the style of the document.
    policy: String,
}

static PAGE: LazyLock<Page> = LazyLock::new(|| {
    // Normalize line endings, as browsers do before they compute the hash.
    let style = STYLE.replace("\r\n", "\n");
    let script = without_imports(SCRIPT)
        .replace("SUSPICIOUS_PATTERN", &suspicious_pattern())
        .replace("LOOKALIKE_PATTERN", &lookalike_pattern());
    let hash = |text: &str| BASE64_STANDARD.encode(digest(&SHA256, text.as_bytes()));
    let policy = format!(
        "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; img-src data:; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
        hash(&style),
        hash(&script)
    );
    let document = include_str!("page.html")
        .replace("/* style */", &style)
        .replace("/* script */", &script);
    Page { document, policy }
});

/// Removes the imports from a script. An import can have several lines, and its last one ends with a semicolon.
fn without_imports(script: &str) -> String {
    let mut kept = Vec::new();
    let mut is_in_import = false;
    for line in script.lines() {
        if is_in_import || line.starts_with("import ") {
            is_in_import = !line.ends_with(';');
        } else {
            kept.push(line);
        }
    }
    kept.join("\n")
}

pub(super) async fn respond() -> impl IntoResponse {
    let Page { document, policy } = &*PAGE;
    let headers = [
        (header::CONTENT_SECURITY_POLICY, policy.as_str()),
        (header::CACHE_CONTROL, "no-cache"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // Prevents other applications on the same host from opening this page in a window and reading its token.
        (
            HeaderName::from_static("cross-origin-opener-policy"),
            "noopener-allow-popups",
        ),
    ];
    (headers, Html(document.as_str()))
}
