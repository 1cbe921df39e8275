//! The event stream of a key watch. It applies backpressure to snapshots: the next page is requested only after the
//! client has read the previous events.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;

use crate::service::shard::{SNAPSHOT_PAGE_KEYS, Shards, WatchEvent, Watcher, WatcherPoll, count_of};
use crate::status::ApiError;
use crate::store::{Failover, OpenStream};

/// Bound: waiters per key in a snapshot.
const WAITERS_MAX: usize = 100;

/// The event stream of a key watch. It ends with the `Draining` error when the server shuts down.
pub struct WatchStream {
    shards: Arc<Shards>,
    watcher: Arc<Watcher>,
    /// The rate-limiting delay that must elapse before the next snapshot page is read.
    page_delay: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    _open: Option<OpenStream>,
}

impl WatchStream {
    pub(in crate::service) fn open(shards: &Arc<Shards>, prefix: Arc<str>) -> Self {
        let context = &shards.context;
        let events_max = context.limits.load().watch_events_max;
        let watcher = Watcher::new(context.next_id(), prefix, events_max, shards.iter().len());
        for shard in shards.iter() {
            shard.add_watcher(&watcher);
        }
        Self {
            shards: Arc::clone(shards),
            watcher,
            page_delay: None,
            _open: context.failover.as_ref().map(Failover::open_stream),
        }
    }

    /// Reads the next snapshot page, which the watcher receives once that state is committed. Delays the following page
    /// if reads exceed the server's read rate limit.
    fn request_page(&mut self, shard: u32, snapshot_number: u64, after: Option<&str>) {
        let watcher = Arc::clone(&self.watcher);
        let mut count = 0;
        self.shards.get(shard).read(
            |rules, now| {
                let page = rules.list(&self.watcher.prefix, after, SNAPSHOT_PAGE_KEYS, WAITERS_MAX, now);
                count = count_of(&page);
                page
            },
            // Errors can be ignored, because the shard starts a new snapshot as soon as it is available again.
            move |page| {
                if let Ok((views, position)) = page {
                    watcher.add_page(shard, snapshot_number, position, &views);
                }
            },
        );
        let clock = self.shards.context.clock;
        let next_read = self.shards.context.next_read(count);
        if next_read > clock.now() {
            self.page_delay = Some(Box::pin(async move { clock.sleep_until(next_read).await }));
        }
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchEvent, ApiError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(page_delay) = &mut this.page_delay
                && page_delay.as_mut().poll(context).is_ready()
            {
                this.page_delay = None;
            }
            let may_read = this.page_delay.is_none();
            match this.watcher.poll(context, may_read) {
                WatcherPoll::Item(item) => return Poll::Ready(item),
                WatcherPoll::Pending => return Poll::Pending,
                WatcherPoll::RequestPage {
                    shard,
                    snapshot_number,
                    after,
                } => this.request_page(shard, snapshot_number, after.as_deref()),
            }
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        for shard in self.shards.iter() {
            shard.remove_watcher(&self.watcher);
        }
    }
}
