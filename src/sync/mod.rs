//! Locks, atomics, channels, the concurrent map, tasks and threads for `store` and `service`.
//!
//! These modules must not use `parking_lot`, `dashmap`, `tokio::sync` or `std::thread` directly. With the feature
//! `shuttle`, the types of the shuttle checker replace them. At each use, the checker chooses the thread or task that
//! continues, so that tests can try many interleavings (`tools/fuzz/tests/interleavings`).

#[cfg(feature = "shuttle")]
mod checked;
#[cfg(feature = "shuttle")]
pub use checked::{
    AtomicBool, AtomicU64, AtomicUsize, DashMap, Handle, Mutex, MutexGuard, Notify, block_on, oneshot, sleep_until,
    thread, watch,
};

#[cfg(not(feature = "shuttle"))]
mod real {
    pub use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
    pub use std::thread;

    pub use parking_lot::{Mutex, MutexGuard};
    pub use tokio::runtime::Handle;
    pub use tokio::sync::{Notify, oneshot, watch};
    pub use tokio::time::sleep_until;

    /// A concurrent map. Its hash function has a fixed seed, so its keys must be numbers that the server assigns:
    /// clients could choose colliding keys.
    pub type DashMap<K, V> = dashmap::DashMap<K, V, foldhash::fast::FixedState>;

    /// Runs a future in this thread, with a runtime of its own.
    ///
    /// # Panics
    /// Panics if the operating system does not provide the file descriptors that a runtime needs.
    pub fn block_on<T>(future: impl Future<Output = T>) -> T {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(future),
            Err(error) => panic!("cannot create a runtime: {error}"),
        }
    }
}
#[cfg(not(feature = "shuttle"))]
pub use real::{
    AtomicBool, AtomicU64, AtomicUsize, DashMap, Handle, Mutex, MutexGuard, Notify, block_on, oneshot, sleep_until,
    thread, watch,
};

#[cfg(feature = "shuttle")]
pub(crate) use shuttle::sync::mpsc;
#[cfg(not(feature = "shuttle"))]
pub(crate) use std::sync::mpsc;

pub use std::sync::atomic::Ordering;
pub(crate) use ticketlock_proto::task_group::poll_woken_here;
// Tokio's mutex never blocks a thread, so it works under the shuttle checker without a replacement.
pub(crate) use tokio::sync::Mutex as AsyncMutex;
