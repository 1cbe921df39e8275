//! Runs work under the locks of several keys.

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
    /// As [`LockBuilder::run`], with the locks of several keys. It acquires them in the order of their bytes, as the
    /// clients of all languages do, so their callers cannot deadlock each other. A repeated key is locked once.
    /// Free keys take one round trip together, as with [`lock_many`](Self::lock_many).
    ///
    /// `options` configures each request, and [`timeout`](LockBuilder::timeout) or [`wait`](LockBuilder::wait) is one
    /// limit for all of them. The loss of any lock ends the wait, or tells the work to stop. An empty list of keys is
    /// an error.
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
                let problem = "keys: the list is empty, so no lock would protect the work; name at least one key";
                return Err(RunError::NotBegun(Error::Argument(problem.to_owned())));
            }
            let work = |guards, stop| work(keys.into_iter().zip(guards).collect(), stop);
            attempt(&caller, requests, work).await.conclude()
        })
    }
}
