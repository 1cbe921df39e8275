//! The threads that run the connections to all databases, and renew their locks, whatever the application does.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ticketlock_input::credentials::Credentials;
use tokio::runtime::{Builder, Handle, Runtime};

/// A login hashes its password thousands of times, and the renewals on other connections should not wait for that.
const THREADS: usize = 4;
/// The interval at which credential files are reloaded between logins.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// It never ends, because a pool of the application can keep connections that were opened here.
static RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let built = Builder::new_multi_thread()
        .worker_threads(THREADS)
        .thread_name("ticketlock-store")
        .enable_all()
        .build();
    if let Err(error) = &built {
        tracing::warn!(%error, "failed to start the renewal threads; using the application's runtime instead");
    }
    built.ok()
});

pub(super) fn runtime() -> Option<Handle> {
    RUNTIME.as_ref().map(|runtime| runtime.handle().clone())
}

/// Shares the credentials, and reloads their files for as long as they are in use. Logins can be months apart, and would
/// report a broken file too late and miss a rotation.
pub(super) fn watch(credentials: Credentials) -> Arc<Credentials> {
    let credentials = Arc::new(credentials);
    let watched = Arc::downgrade(&credentials);
    if let Some(runtime) = runtime() {
        runtime.spawn(async move {
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                let Some(credentials) = watched.upgrade() else { return };
                // `reload` logs the problem.
                let _ = credentials.reload();
            }
        });
    }
    credentials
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
