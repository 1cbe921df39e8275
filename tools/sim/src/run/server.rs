//! The process of a simulated server.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use ticketlock::internals::config::AdminAccess;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::grpc::Server;
use ticketlock::internals::service::{Clock, IdSource};
use ticketlock::internals::store::journal::{JournalOptions, JournalStore, StoreIdentity};
use ticketlock::internals::store::{MemoryStore, Store};
use ticketlock_core::sharding::ShardCount;
use ticketlock_verify::Random;
use tokio::sync::Notify;

use super::SharedState;
use crate::journal::SimJournal;
use crate::net::{SimListener, server_url};

/// The state of one server, which outlives its process.
#[derive(Default)]
pub(super) struct ServerState {
    /// The journal of the current process.
    pub(super) journal: RefCell<Option<SimJournal>>,
    /// True if the process has exited by itself, and must be started again.
    pub(super) has_exited: AtomicBool,
    /// Triggers a graceful shutdown.
    pub(super) shutdown: Arc<Notify>,
}

/// The process of the server. The simulation calls this function again for each restart.
pub(super) async fn run_server(shared: Rc<SharedState>, number: u32) -> turmoil::Result {
    let server = shared.server(number);
    let ids = IdSource::seeded(shared.random.next_u64());
    let shards = ShardCount::new(4).context("a power of two")?;
    if shared.uses_memory_store {
        let store = MemoryStore::new(ids.draw_id(), shards, 1_000_000);
        return serve(&shared, server, Arc::new(store), ids, shards, std::future::pending()).await;
    }
    let identity = StoreIdentity {
        store_id: ids.draw_id(),
        shards,
        base: 1_000_000 << 20,
    };
    let random = Random::new(shared.random.next_u64());
    let journal = SimJournal::power_on(
        number,
        shared.server_count() > 1,
        &shared.journal_state,
        identity,
        random,
    );
    *server.journal.borrow_mut() = Some(journal.clone());
    let options = JournalOptions {
        name: "simulated",
        durability: "kept in the simulation",
        address: server_url(number),
        unix_seconds: || 1_000_000,
        has_thread: false,
    };
    let store = match JournalStore::start(None, journal, options, Clock::new(), ids.clone()).await {
        Ok(store) => store,
        // The journal failed while the store was being opened. The server must be started again.
        Err(_) if !shared.is_stopping.load(Ordering::SeqCst) => {
            server.has_exited.store(true, Ordering::SeqCst);
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    let failed = store.failed();
    serve(&shared, server, Arc::new(store), ids, shards, failed).await
}

/// Serves until a graceful shutdown, or until `failed` reports a failure of the store.
async fn serve(
    shared: &SharedState,
    server_state: &ServerState,
    store: Arc<dyn Store>,
    ids: IdSource,
    shards: ShardCount,
    failed: impl Future<Output = String>,
) -> turmoil::Result {
    let config = ServerConfig {
        shards,
        metrics: false,
        admin: AdminAccess::AllClients,
        keepalive_interval: Duration::from_secs(2),
        keepalive_timeout: Duration::from_secs(1),
        ..ServerConfig::default()
    };
    let server = match Server::start(store, config, ids).await {
        Ok(server) => server,
        // The disk failed during the start. The server must be started again.
        Err(_) if !shared.is_stopping.load(Ordering::SeqCst) => {
            server_state.has_exited.store(true, Ordering::SeqCst);
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    let shutdown = Arc::clone(&server_state.shutdown);
    let serving = server.run(
        SimListener::bind().await?,
        None,
        async move { shutdown.notified().await },
    );
    tokio::select! {
        biased;
        _ = failed => {}
        result = serving => result?,
    }
    server_state.has_exited.store(true, Ordering::SeqCst);
    // The process has ended. Do nothing until the harness starts the next one.
    std::future::pending().await
}
