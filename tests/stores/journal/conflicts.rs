//! Goal: a store whose holders conflict with each other opens, and blocks only their key until their leases have expired.

use std::sync::Arc;
use std::time::Duration;

use test_support::wait::wait_until_async;
use ticketlock::internals::service::Service;
use ticketlock::internals::store::Store as _;
use ticketlock_core::command::{LockRequest, Renew, TryReply};
use ticketlock_core::record::Change;
use ticketlock_core::types::{LockSpec, Mode, TicketId, Token};
use tokio::time::sleep;

use super::{TestJournal, commit};

const SECOND: Duration = Duration::from_secs(1);
const SHORT_LEASE: Duration = Duration::from_secs(20);
const LONG_LEASE: Duration = Duration::from_secs(100);
const PERMIT: Mode = Mode::Permits {
    permits: 1,
    capacity: 2,
};

async fn start_active(journal: &TestJournal, seed: u64) -> Service {
    let service = journal.start_service(seed).await;
    wait_until_async("the service is ready", async || service.ready().is_ok()).await;
    service
}

async fn take(service: &Service, key: &str, mode: Mode) -> Option<Token> {
    let spec = LockSpec {
        mode,
        ..LockSpec::exclusive(key, "ann")
    };
    match service
        .try_lock(LockRequest::new(spec, SHORT_LEASE))
        .await
        .expect("active")
    {
        TryReply::Granted(grant) => Some(grant.token),
        _ => None,
    }
}

/// Returns a journal in which two histories have each granted the key "k", and the tokens of both grants.
async fn spliced_journal(first_mode: Mode, second_mode: Mode) -> (TestJournal, [Token; 2]) {
    let journal = TestJournal::new(true);
    let service = start_active(&journal, 1).await;
    let first = take(&service, "k", first_mode).await.expect("free");
    service.shutdown(SECOND).await;

    let store = journal.start_server(2).await;
    let mut acquired = store.acquire(0).await.expect("active");
    let number = acquired.records.mark + 1;
    let mut copy = acquired.records.tickets.pop().expect("the holder").record;
    copy.ticket = TicketId(number);
    copy.order = number;
    copy.ttl = LONG_LEASE;
    copy.hold.as_mut().expect("a holder").token = Token(number);
    Arc::make_mut(&mut copy.spec).mode = second_mode;
    for claim in &mut copy.claims {
        claim.spec = Arc::clone(&copy.spec);
        claim.ttl = LONG_LEASE;
    }
    let changes = vec![Change::Mark(number), Change::PutTicket(Box::new(copy))];
    commit(&store, acquired.epoch, changes).await.expect("active");
    store.close().await;
    (journal, [first, Token(number)])
}

#[tokio::test(start_paused = true)]
async fn conflicting_holders_block_only_their_key() {
    let exclusive = Mode::Exclusive;
    for modes in [
        (exclusive, exclusive),
        (Mode::Shared, exclusive),
        (exclusive, Mode::Shared),
        (PERMIT, PERMIT),
    ] {
        let (journal, tokens) = spliced_journal(modes.0, modes.1).await;
        let service = start_active(&journal, 3).await;
        assert!(take(&service, "other", exclusive).await.is_some());
        let renewal = |token| Renew {
            key: "k".into(),
            token,
            ..Renew::default()
        };
        let renewed = service.renew_leases(tokens.map(renewal).into()).await;
        assert_eq!(renewed, Ok(vec![None, None]), "{modes:?}");

        // The block survives a restart.
        sleep(LONG_LEASE / 2).await;
        service.shutdown(SECOND).await;
        let service = start_active(&journal, 4).await;
        sleep(LONG_LEASE / 2 - 2 * SECOND).await;
        assert_eq!(take(&service, "k", modes.0).await, None, "{modes:?}");
        sleep(4 * SECOND).await;
        assert!(take(&service, "k", modes.0).await.is_some(), "{modes:?}");
    }
}
