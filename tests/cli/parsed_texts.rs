//! Goal: the texts that released programs parse never change. If one of these tests fails, restore the text: those
//! programs are already deployed, so updating the test would only hide that they break.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use test_support::cli_server::ServerProcess;
use ticketlock_client::{Client, Error, Obstacle, RefusedReason};
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use x509_cert::der::Decode as _;

use crate::jobs::{check, start};
use crate::running::{Running, assert_has};
use crate::setup::Site;

const WAITING_PREFIX: &str = "ticketlock: waiting for ";

/// Waits until the job is skipped with status 75, and returns its stderr.
fn messages_of_skipped(job: Running) -> String {
    let finished = job.finish();
    assert_eq!(finished.code, 75, "{finished:?}");
    finished.messages
}

/// Drops the progress lines, as the GitLab template does before it searches stderr for an owner.
fn without_progress(messages: &str) -> String {
    let lines = messages.lines().filter(|line| !line.starts_with(WAITING_PREFIX));
    Vec::from_iter(lines).join("\n")
}

/// All five clients match this suffix to detect a missing access token. The test uses the generated stub because the
/// clients append their own advice.
#[tokio::test]
async fn a_denial_without_a_token_ends_with_the_anonymous_suffix() {
    let hash = ticketlock::internals::access::hash("secret");
    let token = format!("[[token]]\nidentity = 'team'\nsha256 = '{hash}'\n");
    let rules = "[[rule]]\nidentity = 'team'\nallow = ['inspect']\n";
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, token + rules).expect("written");
    let server = start(&["--access", file.path().to_str().expect("text")]);
    let endpoint = tonic::transport::Endpoint::from_shared(server.endpoint.clone()).expect("an address");
    let mut locks = LockServiceClient::new(endpoint.connect().await.expect("connects"));

    let request = v1::GetLockRequest {
        key: "k".to_owned(),
        ..Default::default()
    };
    let status = locks.get_lock(request).await.expect_err("denied");

    assert_eq!(status.code(), tonic::Code::PermissionDenied);
    let message = status.message();
    assert!(message.ends_with("clients without a token are anonymous"), "{message}");
}

/// The 0.4.0 GitLab template drops the lines with this prefix, because they can name a holder from its own pipeline.
#[test]
fn progress_lines_start_with_the_waiting_prefix() {
    let server = ServerProcess::start();
    let token = check(&server, "lock k --owner holder-job --detach --ttl 10m", 0);
    let mut waiter = Running::waiting(&server, "k", "true");

    let first_line = waiter.message_with("");
    assert!(first_line.starts_with(WAITING_PREFIX), "{first_line}");

    check(&server, &format!("unlock k --token {}", token.trim()), 0);
    let finished = waiter.finish();
    assert_eq!(finished.code, 0, "{finished:?}");
    let rest = without_progress(&finished.messages);
    assert!(!rest.contains("holder-job"), "{rest}");
}

/// The 0.4.0 GitLab template searches stderr for the winner's owner to detect that a job of the same pipeline replaced
/// this one. The current template reads the owner after `KEY: not acquired:` if the CLI has no `--skip-file`.
#[test]
fn the_cli_names_the_winner_of_a_replaced_request() {
    for (older, newer) in [("--newest", "--newest"), ("--sequence 1", "--sequence 2")] {
        let server = ServerProcess::start();
        check(&server, "lock k --detach --ttl 10m", 0);
        let loser = Running::waiting(&server, &format!("k {older}"), "true");
        let _winner = Running::start(&server, &format!("k {newer} --owner winner-job"), "true");

        let messages = messages_of_skipped(loser);

        let prefix = "ticketlock: k: not acquired:";
        let cause = messages.lines().find_map(|line| line.strip_prefix(prefix));
        assert!(cause.is_some_and(|cause| cause.contains("winner-job")), "{messages}");
    }
}

/// The 0.4.0 GitHub Action searches the client's error message for the winner's owner, which the server sends as `by`.
#[tokio::test]
async fn the_server_names_the_winner_of_a_replaced_request() {
    let server = ServerProcess::start();
    check(&server, "lock k --owner winner-job --sequence 5 true", 0);
    let builder = Client::builder().endpoint(&server.endpoint);
    let client = builder.connect().await.expect("connected");

    let Err(error) = client.lock("k").sequence(4).await else {
        panic!("a lower sequence number was granted")
    };

    let Error::NotAcquired {
        reason: RefusedReason::Replaced,
        obstacle: Some(Obstacle::Operator { by, .. }),
        ..
    } = &error
    else {
        panic!("{error:?}")
    };
    assert_eq!(by, "winner-job");
    assert_has(&error.to_string(), &["winner-job"]);
}

/// The 0.4.0 GitLab template fails a skipped job if its own owner appears on stderr outside of the progress lines.
#[test]
fn a_skipped_job_does_not_print_its_own_owner() {
    for own in ["--owner skipped-job", "--owner skipped-job --verbose"] {
        let server = ServerProcess::start();
        check(&server, "lock k --owner winner-job --once a --sequence 5 true", 0);
        let done = check(&server, &format!("lock k {own} --once a true"), 0);
        let outdated = check(&server, &format!("lock k {own} --sequence 4 true"), 75);

        check(&server, "lock k --detach --ttl 10m", 0);
        let older = Running::waiting(&server, &format!("k {own} --newest"), "true");
        let newer = Running::start(&server, "k --owner winner-job --newest", "true");
        let replaced = messages_of_skipped(older);
        drop(newer);

        for messages in [done, outdated, replaced] {
            assert!(!without_progress(&messages).contains("skipped-job"), "{messages}");
        }
    }
}

/// Released versions of `ticketlock init` recognize their own certificates by the issuer's name.
#[test]
fn the_ca_keeps_its_name() {
    let site = Site::new("localhost");

    for file in ["ca.pem", "server.pem"] {
        let der = CertificateDer::from_pem_slice(site.read(file).as_bytes()).expect("a PEM certificate");
        let certificate = x509_cert::Certificate::from_der(&der).expect("a valid certificate");
        let issuer = certificate.tbs_certificate.issuer.to_string();
        assert!(issuer.starts_with("CN=Ticketlock authority "), "{file}: {issuer}");
    }
}
