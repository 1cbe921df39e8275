//! Goal: a request that waits or times out learns which holder blocks it, as far as its permissions allow.

use std::collections::HashMap;

use test_support::calls::{granted, proto_duration, queued, request};
use ticketlock_proto::v1;

use crate::access::with_token;
use crate::site::{Site, refused};

#[tokio::test]
async fn a_wait_and_its_timeout_name_the_holder() {
    let site = Site::with_tokens("");
    let mut locks = site.locks().await;
    let metadata = HashMap::from([("traceparent".to_owned(), "00-ab-cd-01".to_owned())]);
    let slow = v1::LockRequest {
        metadata: metadata.clone(),
        ..request("k", "slow")
    };
    let holding = locks.lock(with_token(Some("team"), slow)).await;
    let mut holding = holding.expect("accepted").into_inner();
    let token = granted(&mut holding).await.fencing_token;

    for (identity, owner, metadata) in [("team", "team/slow", metadata), ("blind", "", HashMap::new())] {
        let victim = v1::LockRequest {
            wait_timeout: proto_duration(0, 50_000_000),
            ..request("k", "victim")
        };
        let waiting = locks.lock(with_token(Some(identity), victim)).await;
        let mut waiting = waiting.expect("accepted").into_inner();
        let when_queued = *queued(&mut waiting).await.holder.expect("a holder");
        let refusal = refused(&mut waiting).await;
        assert_eq!(refusal.reason(), v1::RefusedReason::WaitTimeout);
        let Some(v1::obstacle::Kind::Holder(at_timeout)) = refusal.obstacle.and_then(|obstacle| obstacle.kind) else {
            panic!("the holder was expected as the obstacle");
        };

        for holder in [&when_queued, &at_timeout] {
            assert_eq!((holder.owner.as_str(), holder.fencing_token), (owner, token));
            assert_eq!(holder.metadata, metadata);
            assert_eq!(holder.address.is_empty(), owner.is_empty());
        }
        let held = |holder: v1::Holder| holder.held.map(|held| (held.seconds, held.nanos));
        assert!(held(when_queued) < held(at_timeout));
    }
}
