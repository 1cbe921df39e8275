//! The client of the reference count service: a storage that sends every call to the service.
//!
//! Applications call a storage, which blocks, from different threads: from their own, from a runtime's thread for
//! blocking tasks (as a [`Writer`](crate::Writer) does), or even from an asynchronous task. A tokio runtime panics if
//! it has to block on some of these threads, and the caller's runtime may shut down while another clone of the storage
//! is in use. Therefore each storage runs its calls on its own runtime in its own thread, and callers wait on a
//! standard channel, which is allowed on every thread.

use std::fmt;
use std::future::Future;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use super::v1::ref_count_service_client::RefCountServiceClient;
use super::v1::{DeleteRefCountRequest, GetRefCountRequest, ListResourcesRequest, SetRefCountRequest};
use super::{MESSAGE_BYTES_MAX, ServiceError};
use crate::refcount::{RefCountStorage, ReferenceCount, StorageError};

/// Bound: the timeout for one connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Bound: the timeout for one call, including the connection attempt.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Stores reference counts in a service that runs [`serve`](super::serve). Cheap to clone. Clones share one connection,
/// which is opened by the first call, and again after a disconnect. A call blocks its thread for at most 15 s, so
/// asynchronous code must make it on a thread for blocking tasks. Calls are not retried: if a response is lost, only
/// the caller can find out if its change was applied. The changes of
/// [`RefCountManager`](crate::refcount::RefCountManager) are safe to repeat.
#[derive(Clone)]
pub struct RemoteStorage {
    /// The URL of the service, for error messages.
    url: Arc<str>,
    client: RefCountServiceClient<Channel>,
    /// The runtime that executes the calls.
    runtime: Handle,
    /// Stops the runtime's thread when the last clone is dropped.
    _stop: Arc<oneshot::Sender<()>>,
}

impl fmt::Debug for RemoteStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteStorage")
            .field("url", &self.url)
            .finish_non_exhaustive()
    }
}

impl RemoteStorage {
    /// Creates a storage that uses the service at `url`, `http://HOST:PORT`. Starts a thread, but sends nothing before
    /// the first call.
    ///
    /// # Errors
    /// [`ServiceError::Url`] or [`ServiceError::Thread`].
    pub fn new(url: &str) -> Result<Self, ServiceError> {
        let is_http =
            |endpoint: &Endpoint| endpoint.uri().scheme_str() == Some("http") && endpoint.uri().host().is_some();
        let endpoint = Endpoint::from_shared(url.to_owned()).ok().filter(is_http);
        let endpoint = endpoint.ok_or_else(|| ServiceError::Url { url: url.to_owned() })?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(CALL_TIMEOUT)
            .tcp_nodelay(true);
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(ServiceError::Thread)?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        // The runtime is also dropped on this thread, because dropping it within an asynchronous task would panic.
        let run = move || {
            // This always returns an error, because the sender is dropped and never sends a value.
            let _ = runtime.block_on(stopped);
        };
        thread::Builder::new()
            .name("counts".to_owned())
            .spawn(run)
            .map_err(ServiceError::Thread)?;
        let channel = {
            let _runtime_context = handle.enter();
            endpoint.connect_lazy()
        };
        let client = RefCountServiceClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Self {
            url: url.into(),
            client,
            runtime: handle,
            _stop: Arc::new(stop),
        })
    }

    /// Runs a call on the runtime, and blocks until it has returned.
    fn call<T, F>(&self, what: &str, call: impl FnOnce(RefCountServiceClient<Channel>) -> F) -> Result<T, StorageError>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let (response_sender, response_receiver) = mpsc::sync_channel(1);
        let response = call(self.client.clone());
        self.runtime.spawn(async move {
            // The timeout of the endpoint only applies until the headers of the response arrive.
            let bounded = tokio::time::timeout(CONNECT_TIMEOUT + CALL_TIMEOUT, response).await;
            let timed_out = |_| {
                Err(Status::deadline_exceeded(
                    "the reference count service did not respond in time",
                ))
            };
            // The caller waits for this below, so the receiver still exists.
            let _ = response_sender.send(bounded.unwrap_or_else(timed_out));
        });
        // The thread runs as long as this storage exists, so a response always arrives.
        let status = match response_receiver.recv() {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("internal error: the thread that updates reference counts has exited"),
        };
        Err(match status.code() {
            Code::DataLoss => StorageError::Corrupt {
                place: self.url.to_string(),
                problem: status.message().to_owned(),
            },
            _ => StorageError::Failed {
                what: format!("{what} at {}", self.url),
                source: Box::new(status),
            },
        })
    }
}

/// Returns a conflict if the service has not applied the change.
fn check_changed(changed: bool) -> Result<(), StorageError> {
    if changed { Ok(()) } else { Err(StorageError::Conflict) }
}

fn node_ids(count: &ReferenceCount) -> Vec<String> {
    count.nodes().map(str::to_owned).collect()
}

impl RefCountStorage for RemoteStorage {
    fn get_ref_count(&self, resource_id: &str) -> Result<ReferenceCount, StorageError> {
        let resource_id = resource_id.to_owned();
        let request = GetRefCountRequest { resource_id };
        let response = self.call("reading a reference count", |mut client| async move {
            client.get_ref_count(request).await
        })?;
        Ok(response.nodes.into_iter().collect())
    }

    fn set_ref_count(
        &self,
        resource_id: &str,
        expected: &ReferenceCount,
        new: &ReferenceCount,
    ) -> Result<(), StorageError> {
        let request = SetRefCountRequest {
            resource_id: resource_id.to_owned(),
            expected_nodes: node_ids(expected),
            new_nodes: node_ids(new),
        };
        let response = self.call("updating a reference count", |mut client| async move {
            client.set_ref_count(request).await
        })?;
        check_changed(response.changed)
    }

    fn delete_ref_count(&self, resource_id: &str, expected: &ReferenceCount) -> Result<(), StorageError> {
        let request = DeleteRefCountRequest {
            resource_id: resource_id.to_owned(),
            expected_nodes: node_ids(expected),
        };
        let response = self.call("removing a reference count", |mut client| async move {
            client.delete_ref_count(request).await
        })?;
        check_changed(response.changed)
    }

    fn resource_ids(&self) -> Result<Vec<String>, StorageError> {
        let mut ids = Vec::<String>::new();
        loop {
            let after = ids.last().cloned().unwrap_or_default();
            let request = ListResourcesRequest { after };
            let page = self.call("listing resources", |mut client| async move {
                client.list_resources(request).await
            })?;
            if page.resource_ids.is_empty() {
                return Ok(ids);
            }
            ids.extend(page.resource_ids);
        }
    }
}
