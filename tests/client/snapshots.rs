//! Goal: copies of a memory snapshot, which start with the same random bytes, do not share a lock.

use std::assert_matches;
use std::sync::Arc;

use test_support::cli_server::ServerProcess;
use ticketlock_client::platform::Random;
use ticketlock_client::{Client, Error};

struct CopiedBytes;

impl Random for CopiedBytes {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(7);
    }
}

#[tokio::test]
async fn copies_of_a_snapshot_exclude_each_other() {
    let server = ServerProcess::start();
    let connect = async || {
        let builder = Client::builder().endpoint(&server.endpoint);
        builder
            .random(Arc::new(CopiedBytes))
            .connect()
            .await
            .expect("connected")
    };
    let (first, second) = (connect().await, connect().await);

    let _held = first.lock("k").await.expect("free");
    let token = second.try_lock("k").await.map(|guard| guard.fencing_token());
    assert_matches!(token, Err(Error::NotAcquired { .. }));
}
