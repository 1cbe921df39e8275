//! The error messages of examples that cannot connect to a server.

use tokio::process::Command;

use test_support::built::example_path;
use test_support::examples::complete_in_time;
use test_support::ports::free_port;
use test_support::programs::isolated;

const EXAMPLES: &[&str] = &["data_sync", "shared_resource", "task_scheduler"];

/// Each example prints its name and the problem and fails, both without a server and with an invalid endpoint.
#[tokio::test(flavor = "multi_thread")]
async fn examples_report_connection_errors() {
    let unused = format!("http://127.0.0.1:{}", free_port());
    for name in EXAMPLES {
        for (endpoint, problem) in [
            (unused.as_str(), "cannot connect to any server: http://127.0.0.1:"),
            ("ftp://a", "ftp://a"),
        ] {
            let output = Command::from(isolated(example_path(name))).arg(endpoint).output();
            let output = complete_in_time(name, output).await.expect("the example starts");
            let message = String::from_utf8_lossy(&output.stderr);
            assert!(
                message.starts_with(&format!("{name}: ")) && message.contains(problem),
                "{message}"
            );
            assert_eq!(output.status.code(), Some(1), "{name}");
        }
    }
}
