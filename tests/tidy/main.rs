//! Checks rules of the code base that the compiler cannot check: dependencies between layers, use of the clock, the form of
//! files, the consistency of documented names, and the links of the manual.
//!
//! The rules search for words in the text of the files and ignore comments. `rules_detect_violations` tests the rules themselves.

mod copies;
mod features;
mod manual;
mod modules;
mod quoted_messages;
mod reference_counts;
mod source_files;

use std::collections::BTreeSet;

use source_files::{SourceFile, read, source_files};
use ticketlock::internals::telemetry::names::{self, MetricKind};

/// Words that must not occur in the files under `within`, except in the listed files or folders.
struct BannedWords {
    within: &'static str,
    except: &'static [&'static str],
    words: &'static [&'static str],
    why: &'static str,
}

const LAYERS: &[BannedWords] = &[
    BannedWords {
        within: "crates/core/src/",
        except: &[],
        words: &[
            "std::",
            "tokio",
            "tonic",
            "prost",
            "tracing",
            "ticketlock_proto",
            "getrandom",
        ],
        why: "ticketlock-core must not use I/O, clocks, tasks or random numbers",
    },
    BannedWords {
        within: "src/store/",
        except: &[],
        words: &[
            "tonic",
            "ticketlock_proto::v1",
            "tokio_stream",
            "tokio::spawn",
            "tokio::task",
            "crate::grpc",
            "crate::service",
            "crate::cli",
            "crate::http",
        ],
        why: "stores must not depend on gRPC or the service, and must spawn tasks through crate::sync",
    },
    BannedWords {
        within: "src/service/",
        except: &[],
        words: &[
            "tonic",
            "prost",
            "ticketlock_proto",
            "crate::grpc",
            "crate::cli",
            "crate::http",
        ],
        why: "the service must not depend on gRPC or HTTP",
    },
    BannedWords {
        within: "src/",
        // The journal only uses the writer of fields, and `sync` the task groups.
        except: &[
            "src/grpc/",
            "src/http_api/",
            "src/store/journal/encode.rs",
            "src/sync/mod.rs",
        ],
        words: &["ticketlock_proto"],
        why: "only the two APIs may use the generated types",
    },
    BannedWords {
        within: "src/cli/",
        except: &[
            "src/cli/args/limits.rs",
            "src/cli/args/serve.rs",
            "src/cli/act/drain.rs",
            "src/cli/invitation.rs",
            "src/cli/read/certificates.rs",
            "src/cli/settings/file.rs",
            "src/cli/settings/image_store.rs",
            "src/cli/setup/",
            "src/cli/output.rs",
            "src/cli/server/partitions.rs",
            "src/cli/server/serve.rs",
            "src/cli/server/backups.rs",
            "src/cli/server/create_store.rs",
            "src/cli/server/mod.rs",
        ],
        words: &[
            "tonic",
            "ticketlock_core",
            "ticketlock::",
            "crate::service",
            "crate::grpc",
            "crate::store",
        ],
        why: "the command line must use the client library",
    },
    BannedWords {
        within: "crates/core/src/",
        except: &[],
        words: HIDING_WORDS,
        why: "an internal crate promises no stable API",
    },
    BannedWords {
        within: "src/",
        except: &["src/lib.rs"],
        words: HIDING_WORDS,
        why: "the server's modules are private; list what other crates need in src/internals.rs",
    },
    BannedWords {
        within: "client-rs/src/",
        except: &[],
        words: &["ticketlock_core", "ticketlock::"],
        why: "the client library must only depend on the API",
    },
];

const HIDING_WORDS: &[&str] = &["#[non_exhaustive]", "#[doc(hidden)]"];

const CLOCK_WORDS: &[&str] = &["Instant::now", "SystemTime::now", "clock_gettime", ".elapsed()"];

const CLOCKS: &[BannedWords] = &[
    BannedWords {
        within: "src/",
        // `ticketlock watch` prints the time of day of each event, and `freeze --until` names one.
        except: &[
            "src/system/clock.rs",
            "src/cli/read/watch.rs",
            "src/cli/args/local_time.rs",
        ],
        words: CLOCK_WORDS,
        why: "only src/system/clock.rs may read the clock",
    },
    BannedWords {
        within: "crates/core/src/",
        except: &[],
        words: CLOCK_WORDS,
        why: "ticketlock-core receives the time as an argument",
    },
    BannedWords {
        within: "client-rs/src/",
        except: &["client-rs/src/clock.rs"],
        words: CLOCK_WORDS,
        why: "only client-rs/src/clock.rs may read the clock",
    },
];

const ANYWHERE: &[BannedWords] = &[
    BannedWords {
        within: "",
        except: &[],
        words: &[concat!("#[", "ignore")],
        why: "tests must not be skipped",
    },
    BannedWords {
        within: "",
        // It shares code with the build script of a published crate, which cannot depend on an unpublished one.
        except: &["tools/proto-check/build.rs"],
        words: &[concat!("#[", "path")],
        why: "code that tests share belongs in tests/support",
    },
    BannedWords {
        within: "",
        except: &[],
        words: &[concat!("#[", "allow(")],
        why: "use `expect` with a reason instead of `allow`",
    },
    BannedWords {
        within: "",
        // The load generator starts cycles at given times.
        except: &["tests/support/src/wait.rs", "tools/benches/src/cycles.rs"],
        words: &[concat!("thread::", "sleep")],
        why: "threads must not sleep, but wait for an event",
    },
];

const IN_TESTS: &[BannedWords] = &[
    BannedWords {
        within: "",
        // The driver is an application, whose sleep stands for its work.
        except: &[
            "tests/python/support/pauses.py",
            "tests/python/stub_examples/drivers/driver.py",
            "tests/support/src/wait.rs",
        ],
        words: &[
            concat!("time::", "sleep("),
            concat!("time::", "sleep_until("),
            concat!("time.", "sleep("),
        ],
        why: "tests must not sleep, but wait for an event",
    },
    BannedWords {
        within: "",
        except: &[],
        words: &[
            concat!("Command::", "new(binary("),
            concat!("Command::", "new(example_path("),
            concat!("CARGO_BIN_EXE_", "ticketlock\""),
        ],
        why: "use `test_support::programs`, so that the user's settings do not reach the program",
    },
];

/// Returns true if `line` contains `word` at the start of an identifier. So `my_ticketlock::` does not contain `ticketlock::`.
fn has_word(line: &str, word: &str) -> bool {
    let inner = |character: char| character.is_alphanumeric() || character == '_';
    let bounded = word.starts_with(inner);
    line.match_indices(word).any(|(at, _)| {
        let before = line.get(..at).and_then(|text| text.chars().next_back());
        !bounded || !before.is_some_and(inner)
    })
}

fn violations(bans: &[BannedWords], source: &SourceFile) -> Vec<String> {
    let mut found = Vec::new();
    for ban in bans {
        let excepted = ban.except.iter().any(|except| source.path.starts_with(except));
        if excepted || !source.path.starts_with(ban.within) {
            continue;
        }
        for (number, line) in source.code_lines() {
            // The command parses its options with the same functions as the server.
            if source.path.starts_with("src/cli/") && line.starts_with("use ticketlock::internals::config::values::") {
                continue;
            }
            for word in ban.words.iter().filter(|word| has_word(line, word)) {
                found.push(format!("{}:{number}: `{word}`: {}", source.path, ban.why));
            }
        }
    }
    found
}

/// Every `select!` must be biased, so that the order in which its branches are polled is not random.
fn unbiased_selects(source: &SourceFile) -> Vec<String> {
    let code: Vec<(usize, &str)> = source.code_lines().collect();
    let mut found = Vec::new();
    for (index, (number, line)) in code.iter().enumerate() {
        let Some((_, rest)) = line.split_once(concat!("select", "! {")) else {
            continue;
        };
        let first = std::iter::once(rest)
            .chain(code.iter().skip(index + 1).map(|(_, line)| *line))
            .map(str::trim)
            .find(|line| !line.is_empty());
        if !first.is_some_and(|first| first.starts_with("biased;")) {
            found.push(format!("{}:{number}: a select without `biased;`", source.path));
        }
    }
    found
}

fn check_form(source: &SourceFile) -> Vec<String> {
    let mut found = unbiased_selects(source);
    if !source.text.starts_with("//!") && !source.text.starts_with("#!") {
        found.push(format!("{}: the file does not start with a `//!` comment", source.path));
    }
    let vague = ["util", "utils", "helper", "helpers", "common", "manager", "misc"];
    let stem = source.path.trim_end_matches("/mod.rs").trim_end_matches(".rs");
    if stem.split('/').any(|part| vague.contains(&part)) {
        found.push(format!("{}: the name does not describe the content", source.path));
    }
    found
}

fn check(violations: Vec<String>) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

fn source_file(path: &str, text: &str) -> SourceFile {
    SourceFile {
        path: path.to_owned(),
        text: text.to_owned(),
    }
}

/// Goal: each layer only has the allowed dependencies.
#[test]
fn layers_have_only_allowed_dependencies() {
    check(
        source_files(".rs")
            .iter()
            .flat_map(|source| violations(LAYERS, source))
            .collect(),
    );
    assert!(
        read("crates/core/src/lib.rs").contains("#![no_std]"),
        "ticketlock-core must be no_std"
    );
    let core = dependencies("crates/core/Cargo.toml");
    assert!(
        core.iter()
            .all(|name| ["foldhash", "hashbrown", "postcard", "serde", "slab", "smallvec"].contains(&name.as_str())),
        "ticketlock-core has a dependency that is not allowed: {core:?}"
    );
    let client = dependencies("client-rs/Cargo.toml");
    for name in ["ticketlock", "ticketlock-core"] {
        assert!(!client.contains(name), "the client library must not depend on {name}");
    }
}

/// Goal: only one file of the server and one file of the client read the clock.
#[test]
fn one_file_reads_the_clock() {
    check(
        source_files(".rs")
            .iter()
            .flat_map(|source| violations(CLOCKS, source))
            .collect(),
    );
}

/// Goal: files have a clear name and start with a comment. Every `select!` is biased. Tests are not skipped and do not sleep.
#[test]
fn files_have_the_required_form() {
    let rust = source_files(".rs");
    let python = source_files(".py");
    let mut found: Vec<String> = rust.iter().flat_map(check_form).collect();
    found.extend(rust.iter().flat_map(|source| violations(ANYWHERE, source)));
    let tests = rust.iter().chain(&python).filter_map(SourceFile::test_code);
    found.extend(tests.flat_map(|source| violations(IN_TESTS, &source)));
    check(found);
}

/// Goal: the rules detect violations, and accept other code.
#[test]
fn rules_detect_violations() {
    for (path, line) in [
        ("crates/core/src/shard.rs", "use std::collections::HashMap;"),
        ("src/store/memory.rs", "use tonic::Status;"),
        ("src/service/shard.rs", "use crate::grpc::requests;"),
        ("src/monitoring.rs", "use ticketlock_proto::v1;"),
        ("src/cli/lock/mod.rs", "use ticketlock::internals::service::Service;"),
        ("client-rs/src/lock/guard.rs", "use ticketlock_core::Shard;"),
    ] {
        assert!(
            !violations(LAYERS, &source_file(path, line)).is_empty(),
            "{path}: {line}"
        );
    }
    let late = source_file("src/grpc/server.rs", "let now = tokio::time::Instant::now();");
    assert_eq!(violations(CLOCKS, &late).len(), 1);
    let clock = source_file("src/system/clock.rs", "let now = tokio::time::Instant::now();");
    assert_eq!(violations(CLOCKS, &clock).len(), 0);
    let comment = source_file("src/grpc/server.rs", "    // Instant::now() would be wrong here");
    assert_eq!(violations(CLOCKS, &comment).len(), 0);
    let sleep = source_file(
        "src/a.rs",
        concat!("#[cfg(test)]\ntokio::time::", "sleep(pause).await;"),
    );
    assert_eq!(violations(IN_TESTS, &sleep.test_code().expect("test code")).len(), 1);
    let unbiased = source_file("src/a.rs", concat!("//! a\ntokio::select", "! {\n    _ = a => {}\n}"));
    assert_eq!(check_form(&unbiased).len(), 1);
    let biased = source_file(
        "src/a.rs",
        concat!("//! a\ntokio::select", "! {\n    biased;\n    _ = a => {}\n}"),
    );
    assert_eq!(check_form(&biased).len(), 0);
    let vague = source_file("src/common/mod.rs", "//! a\n");
    assert_eq!(check_form(&vague).len(), 1);
}

/// Goal: `docs/reference/metrics.md` describes all metrics as the server does.
#[test]
fn metrics_are_documented() {
    let page = read("docs/reference/metrics.md");
    let rows: Vec<&str> = page.lines().filter(|line| line.starts_with("| `ticketlock_")).collect();
    assert_eq!(rows.len(), names::ALL.len());
    for (row, metric) in rows.iter().zip(names::ALL) {
        let kind = match metric.kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram(_) => "histogram",
        };
        let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        let expected = format!(
            "| `{}` | {kind} | {} | {} |",
            metric.name,
            labels.join(", "),
            metric.help
        );
        assert!(
            row.starts_with(&expected),
            "run `make reference`:\n{row}\nmust start with\n{expected}"
        );
    }
    let elsewhere = source_files(".rs")
        .into_iter()
        .filter(|source| source.path.starts_with("src/") && source.path != "src/telemetry/names.rs");
    for source in elsewhere {
        for metric in names::ALL {
            let quoted = format!("\"{}\"", metric.name);
            assert!(
                !source.text.contains(&quoted),
                "{}: use src/telemetry/names.rs",
                source.path
            );
        }
    }
}

/// Goal: `docs/reference/errors.md` contains all error reasons.
#[test]
fn error_reasons_are_documented() {
    let reasons = read("src/status/reason.rs");
    let (_, table) = reasons.split_once("\nreasons! {").expect("a table of reasons");
    let code: BTreeSet<&str> = table.lines().filter_map(|row| row.split('"').nth(1)).collect();
    let page = read("docs/reference/errors.md");
    let documented = page
        .lines()
        .filter_map(|row| row.strip_prefix("| `")?.split('`').next());
    assert_eq!(
        code,
        documented.collect(),
        "left: src/status/reason.rs, right: docs/reference/errors.md"
    );
}

/// Returns the names in the `[dependencies]` table of a manifest.
fn dependencies(manifest: &str) -> BTreeSet<String> {
    let text = read(manifest);
    let lines = text.lines().skip_while(|line| line.trim() != "[dependencies]").skip(1);
    let table = lines.take_while(|line| !line.starts_with('['));
    table
        .filter_map(|line| line.split_once(['=', '.']))
        .map(|(name, _)| name.trim().to_owned())
        .filter(|name| !name.is_empty() && !name.starts_with('#'))
        .collect()
}
