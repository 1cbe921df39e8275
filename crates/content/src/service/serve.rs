//! The server of the reference count service. It validates requests and passes them on to a storage.

use std::future::Future;
use std::sync::Arc;

use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use super::v1::ref_count_service_server::{RefCountService, RefCountServiceServer};
use super::v1::{
    DeleteRefCountRequest, DeleteRefCountResponse, GetRefCountRequest, GetRefCountResponse, ListResourcesRequest,
    ListResourcesResponse, SetRefCountRequest, SetRefCountResponse,
};
use super::{MESSAGE_BYTES_MAX, ServiceError};
use crate::refcount::{
    NODE_ID_BYTES_MAX, REFERENCES_MAX, RESOURCE_ID_BYTES_MAX, RefCountStorage, ReferenceCount, StorageError,
};

/// Bound: the maximum number of concurrent calls of one connection. Further calls wait.
const CALLS_MAX: usize = 64;
/// Bound: the maximum number of resource ids in one response, which is then smaller than the maximum message.
const PAGE_IDS_MAX: usize = 1_000;

/// Makes the counts of this storage available until `shutdown` completes and all running calls are answered. Must be
/// called in a tokio runtime with timers and I/O enabled. The storage is called on the runtime's threads for blocking
/// tasks. If the returned future is dropped, the server stops immediately: running changes may or may not be applied,
/// and their clients receive no response.
///
/// # Errors
/// [`ServiceError::Serve`] if the server fails.
pub async fn serve(
    storage: impl RefCountStorage + 'static,
    listener: TcpListener,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServiceError> {
    let service = RefCountServiceServer::new(StorageService(Arc::new(storage)))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    Server::builder()
        .concurrency_limit_per_connection(CALLS_MAX)
        .add_service(service)
        .serve_with_incoming_shutdown(incoming, shutdown)
        .await
        .map_err(ServiceError::Serve)
}

/// Implements the generated service trait for a storage.
struct StorageService<S>(Arc<S>);

impl<S: RefCountStorage + 'static> StorageService<S> {
    /// Calls the storage on a thread for blocking tasks.
    async fn run_blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&S) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, Status> {
        let storage = Arc::clone(&self.0);
        match tokio::task::spawn_blocking(move || call(&storage)).await {
            Ok(result) => result.map_err(to_status),
            Err(error) => Err(Status::unavailable(format!(
                "the storage call did not complete: {error}"
            ))),
        }
    }

    /// Applies a change. Returns false if the record was not equal to the expected one.
    async fn change(&self, call: impl FnOnce(&S) -> Result<(), StorageError> + Send + 'static) -> Result<bool, Status> {
        self.run_blocking(|storage| match call(storage) {
            Ok(()) => Ok(true),
            Err(StorageError::Conflict) => Ok(false),
            Err(error) => Err(error),
        })
        .await
    }
}

#[tonic::async_trait]
impl<S: RefCountStorage + 'static> RefCountService for StorageService<S> {
    async fn get_ref_count(
        &self,
        request: Request<GetRefCountRequest>,
    ) -> Result<Response<GetRefCountResponse>, Status> {
        let GetRefCountRequest { resource_id } = request.into_inner();
        check_resource_id(&resource_id)?;
        let record = self
            .run_blocking(move |storage| storage.get_ref_count(&resource_id))
            .await?;
        Ok(Response::new(GetRefCountResponse {
            count: u32::try_from(record.count()).unwrap_or(u32::MAX),
            nodes: record.nodes().map(str::to_owned).collect(),
        }))
    }

    async fn set_ref_count(
        &self,
        request: Request<SetRefCountRequest>,
    ) -> Result<Response<SetRefCountResponse>, Status> {
        let SetRefCountRequest {
            resource_id,
            expected_nodes,
            new_nodes,
        } = request.into_inner();
        check_resource_id(&resource_id)?;
        let expected = parse_record("expected_nodes", expected_nodes)?;
        let new = parse_record("new_nodes", new_nodes)?;
        let changed = self
            .change(move |storage| storage.set_ref_count(&resource_id, &expected, &new))
            .await?;
        Ok(Response::new(SetRefCountResponse { changed }))
    }

    async fn delete_ref_count(
        &self,
        request: Request<DeleteRefCountRequest>,
    ) -> Result<Response<DeleteRefCountResponse>, Status> {
        let DeleteRefCountRequest {
            resource_id,
            expected_nodes,
        } = request.into_inner();
        check_resource_id(&resource_id)?;
        let expected = parse_record("expected_nodes", expected_nodes)?;
        let changed = self
            .change(move |storage| storage.delete_ref_count(&resource_id, &expected))
            .await?;
        Ok(Response::new(DeleteRefCountResponse { changed }))
    }

    async fn list_resources(
        &self,
        request: Request<ListResourcesRequest>,
    ) -> Result<Response<ListResourcesResponse>, Status> {
        let ListResourcesRequest { after } = request.into_inner();
        let mut resource_ids = self.run_blocking(S::resource_ids).await?;
        resource_ids.retain(|id| *id > after);
        resource_ids.sort_unstable();
        resource_ids.truncate(PAGE_IDS_MAX);
        Ok(Response::new(ListResourcesResponse { resource_ids }))
    }
}

fn check_resource_id(resource_id: &str) -> Result<(), Status> {
    check_length("resource_id", resource_id, RESOURCE_ID_BYTES_MAX)
}

/// Validates a list of node ids and converts it to a record.
fn parse_record(field: &str, nodes: Vec<String>) -> Result<ReferenceCount, Status> {
    let count = nodes.len();
    if count > REFERENCES_MAX {
        let message = format!("{field}: expected at most {REFERENCES_MAX} nodes, got {count}");
        return Err(Status::invalid_argument(message));
    }
    for (index, node) in nodes.iter().enumerate() {
        check_length(&format!("{field}[{index}]"), node, NODE_ID_BYTES_MAX)?;
    }
    Ok(nodes.into_iter().collect())
}

fn check_length(field: &str, name: &str, limit: usize) -> Result<(), Status> {
    let length = name.len();
    if (1..=limit).contains(&length) {
        return Ok(());
    }
    let message = format!("{field}: expected 1 to {limit} bytes, got {length}");
    Err(Status::invalid_argument(message))
}

/// Converts the error of a storage to a gRPC status.
fn to_status(error: StorageError) -> Status {
    let message = error.to_string();
    match error {
        StorageError::Corrupt { .. } => Status::data_loss(message),
        _ => Status::unavailable(message),
    }
}
