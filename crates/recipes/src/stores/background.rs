//! The threads that run the connections to all databases, and renew their locks, whatever the application does.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Handle, Runtime};

/// A login hashes its password thousands of times, and the renewals on other connections should not wait for that.
const THREADS: usize = 4;

/// It never ends, because a pool of the application can keep connections that were opened here.
static RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let built = Builder::new_multi_thread()
        .worker_threads(THREADS)
        .thread_name("ticketlock-store")
        .enable_all()
        .build();
    if let Err(error) = &built {
        tracing::warn!(%error, "cannot start a thread, so locks are renewed in the runtime of the application");
    }
    built.ok()
});

pub(super) fn runtime() -> Option<Handle> {
    RUNTIME.as_ref().map(|runtime| runtime.handle().clone())
}

/// Awaits `future`, and gives the sockets, timers and tasks that it creates to the threads of the databases.
pub(super) async fn adopt<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|context| {
        let _entered = RUNTIME.as_ref().map(Runtime::enter);
        future.as_mut().poll(context)
    })
    .await
}
