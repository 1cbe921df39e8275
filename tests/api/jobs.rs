//! Goal: each way to request a lock reports that its job is done, and no server accepts options that it cannot honour.

mod causes;
mod forget;
mod history;
mod unknown_results;

use test_support::calls::{code_and_reason, lock, request};
use test_support::server::{config, start_server};
use ticketlock_client::{Client, Outcome};
use ticketlock_proto::v1;
use tonic::Code;

use crate::access::with_token;
use crate::site::{Site, unlock_with};

fn try_once(key: &str, id: &str) -> v1::TryLockRequest {
    v1::TryLockRequest {
        key: key.into(),
        owner: "ann".into(),
        once: Some(id.into()),
        ..Default::default()
    }
}

/// Lets a job succeed with the token of an identity.
async fn succeed_as(site: &Site, identity: &str, key: &str, id: &str) {
    let mut locks = site.locks().await;
    let response = locks.try_lock(with_token(Some(identity), try_once(key, id))).await;
    let Some(v1::try_lock_response::Result::Granted(grant)) = response.expect("answered").into_inner().result else {
        panic!("the job {id} of {key} was refused");
    };
    let unlock = unlock_with(key, &grant, v1::OutcomeStatus::Success);
    locks
        .unlock(with_token(Some(identity), unlock))
        .await
        .expect("released");
}

#[tokio::test]
async fn all_transports_report_a_job_that_is_done() {
    let server = start_server(config(|_| {})).await;
    for has_plain_streams in [false, true] {
        let builder = Client::builder().endpoint(&server.endpoint);
        let client = builder
            .plain_streams(has_plain_streams)
            .connect()
            .await
            .expect("connects");
        let id = has_plain_streams.to_string();
        let guard = client.try_lock("job").once(&id).await.expect("granted");
        let waiting = tokio::spawn(client.lock("job").once(&id).into_future());
        server.until_waiters("job", 1).await;
        guard.unlock(Outcome::success()).await.expect("unlocked");
        let waited = waiting.await.expect("no panic");
        for result in [
            waited,
            client.lock("job").once(&id).await,
            client.try_lock("job").once(&id).await,
        ] {
            assert_eq!(result.expect_err("refused").reason(), "ALREADY_DONE");
        }
        let without_outcome = client.with_lock(client.lock("job").once("next"), async |_| ()).await;
        assert_eq!(without_outcome.expect_err("refused").reason(), "INVALID_ARGUMENT");
    }
}

#[tokio::test]
async fn invalid_jobs_name_their_field() {
    let server = start_server(config(|_| {})).await;
    let changes: [fn(&mut v1::LockRequest); 5] = [
        |it| it.once = Some(String::new()),
        |it| it.once = Some("a\nb".to_owned()),
        |it| it.set_mode(v1::LockMode::Shared),
        |it| it.set_same_owner(v1::SameOwner::Reenter),
        |it| (it.once, it.sequence) = (None, Some(1)),
    ];
    for change in changes {
        let mut request = request("k", "o");
        request.once = Some("monday".to_owned());
        change(&mut request);
        let field = if request.once.is_some() { "once: " } else { "sequence: " };
        let status = lock(&mut server.locks().await, request).await.expect_err("refused");
        assert_eq!(
            code_and_reason(&status),
            (Code::InvalidArgument, "INVALID_JOB".to_owned())
        );
        assert!(status.message().starts_with(field), "{status}");
    }
}
