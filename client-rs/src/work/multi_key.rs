//! Multi-key locking for the callback API: `run_many`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::attempt::attempt;
use super::error::RunError;
use super::run::Run;
use super::stop::Stop;
use crate::Error;
use crate::client::Client;
use crate::lock::LockBuilder;
use crate::lock::guard::Guard;

impl Client {
    /// Runs the `work` callback while holding the locks on all `keys`. This is the multi-key form of
    /// [`LockBuilder::run`].
    ///
    /// Keys are deduplicated and acquired in byte order, as in the clients for all other languages, so multi-key calls
    /// cannot deadlock each other. An empty list is rejected. The keys and the client's other locks count toward the
    /// server's per-session limit, 10,000 locks by default.
    ///
    /// `options` configures each request, but [`timeout`](LockBuilder::timeout) and [`wait`](LockBuilder::wait) apply
    /// across all keys. Losing any lock aborts the acquisition or cancels the callback.
    ///
    /// Uncontended keys are batched as in [`lock_many`](Self::lock_many). Ten keys typically take one round trip, but
    /// 100 keys that contain UUIDs take 5 to 19, and 500 take 45 or more.
    ///
    /// ```no_run
    /// use ticketlock_client::SplitErrors as _;
    ///
    /// # async fn transfer(_from: u64, _to: u64) -> std::io::Result<()> { Ok(()) }
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let run = client.run_many(["accounts/7", "accounts/3"], |lock| lock, async |locks, _stop| {
    ///     transfer(locks["accounts/7"].fencing_token(), locks["accounts/3"].fencing_token()).await
    /// });
    /// run.await.split_errors()??;
    /// # Ok(()) }
    /// ```
    pub fn run_many<T, E, F>(
        &self,
        keys: impl IntoIterator<Item = impl Into<String>>,
        options: impl Fn(LockBuilder) -> LockBuilder,
        work: impl FnOnce(BTreeMap<String, Arc<Guard>>, Stop) -> F + Send + 'static,
    ) -> Run<T, E>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Send + 'static,
        E: Send + 'static,
    {
        let keys: BTreeSet<String> = keys.into_iter().map(Into::into).collect();
        let requests = Vec::from_iter(keys.iter().map(|key| options(self.lock(key))));
        Run::new(Arc::clone(&self.inner), |caller| async move {
            if keys.is_empty() {
                let problem = "keys: the list is empty; pass at least one key";
                return Err(RunError::NotBegun(Error::Argument(problem.to_owned())));
            }
            let work = |guards, stop| work(keys.into_iter().zip(guards).collect(), stop);
            attempt(&caller, requests, work).await.conclude()
        })
    }
}
