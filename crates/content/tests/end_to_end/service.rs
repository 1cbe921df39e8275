//! Tests of the reference count service: the storage contract, nodes that use the service, invalid requests and
//! failures.

use std::net::SocketAddr;
use std::sync::Arc;

use test_support::ports::free_port;
use test_support::server::listen;
use ticketlock_content::refcount::{
    MemoryStorage, NODE_ID_BYTES_MAX, Operation, OperationResult, REFERENCES_MAX, RESOURCE_ID_BYTES_MAX,
    RefCountManager, RefCountStorage, ReferenceCount, StorageError, contract,
};
use ticketlock_content::service::v1::ref_count_service_client::RefCountServiceClient;
use ticketlock_content::service::v1::{
    DeleteRefCountRequest, GetRefCountRequest, GetRefCountResponse, SetRefCountRequest,
};
use ticketlock_content::service::{self, RemoteStorage};
use ticketlock_content::{FileStorage, Node, Skipped};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::environment::{TEST_TIMEOUT, TestEnvironment, entries, key, layer, nodes, write};

/// Starts a service of counts, which ends with the runtime of the test, and returns its URL.
async fn start_service(storage: impl RefCountStorage + 'static) -> String {
    let (listener, address) = listen().await;
    tokio::spawn(service::serve(storage, listener, std::future::pending()));
    url(address)
}

fn url(address: SocketAddr) -> String {
    format!("http://{address}")
}

fn remote_storage(url: &str) -> RemoteStorage {
    RemoteStorage::new(url).expect("a valid URL")
}

async fn channel(url: &str) -> Channel {
    let endpoint = Endpoint::from_shared(url.to_owned()).expect("an address");
    endpoint.connect().await.expect("connected")
}

/// Runs blocking code on a separate thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("no panic")
}

/// Goal: a remote storage passes the test suite with a separate connection for each handle, if the service stores the
/// counts in files.
#[tokio::test(flavor = "multi_thread")]
async fn remote_storage_passes_contract() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let url = start_service(FileStorage::open(folder.path()).expect("opened")).await;
    blocking(move || contract::check_storage(|| remote_storage(&url))).await;
    let mut left = entries(folder.path());
    left.sort();
    assert_eq!(left, ["lock", "reserve"], "no records are left behind");
}

/// Goal: a remote storage works if it is called on a plain thread, in a task or in a runtime with one thread. It can
/// also be dropped there.
#[test]
fn remote_storage_works_on_any_thread() {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime")
    };
    let (url_sender, url_receiver) = std::sync::mpsc::channel();
    let (stop, stopped) = oneshot::channel::<()>();
    let serving = std::thread::spawn(move || {
        runtime().block_on(async {
            url_sender
                .send(start_service(MemoryStorage::new()).await)
                .expect("the test waits");
            // The sender is dropped to stop the service.
            let _ = stopped.await;
        });
    });
    let url = url_receiver.recv().expect("the service has started");
    let check = |node: &str| {
        let storage = remote_storage(&url);
        let counts = RefCountManager::new(storage.clone());
        counts
            .update_ref_count(Operation::Pull, "r", node, OperationResult::Success)
            .expect("counted");
        drop(counts);
        assert!(storage.get_ref_count("r").expect("read").contains(node), "{node}");
    };
    check("a thread");
    runtime().block_on(async { check("a task") });
    let storage = runtime().block_on(async { remote_storage(&url) });
    assert_eq!(
        storage.get_ref_count("r").expect("read").count(),
        2,
        "a storage must work after the runtime in which it was created has shut down"
    );
    drop(stop);
    serving.join().expect("no panic");
}

/// Opens a pull in a separate task.
fn spawn_pull(node: &Node, resource_id: &str) -> JoinHandle<ticketlock_content::Writer> {
    let opening = node.pull(resource_id).open();
    tokio::spawn(async move { opening.await.expect("opened") })
}

/// Goal: if two nodes with counts in the service pull a layer concurrently, it is downloaded once and both hold a
/// reference. A third node sends no request to the lock server. Any client can read the references, and a delete is
/// refused until only the deleting node holds one.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_share_counts_through_service() {
    let env = TestEnvironment::new().await;
    let folder = tempfile::tempdir().expect("a temporary directory");
    let url = start_service(FileStorage::open(folder.path()).expect("opened")).await;
    let node = |name: &str| env.builder(name).counts(remote_storage(&url)).open().expect("opened");
    let (id, bytes) = layer("one");
    let (a, b) = (node("node-a"), node("node-b"));
    let mut first = a.pull(&id).open().await.expect("opened");
    let second = spawn_pull(&b, &id);
    env.wait_for_waiters(&key(&id), 1).await;
    write(&mut first, &bytes).await;
    let second = second.await.expect("completed after the wait");
    let why = second.why_skipped();
    assert!(matches!(why, Some(Skipped::ReferencedMeanwhile(_))), "{why:?}");
    assert_eq!(nodes(&a, &id).await, ["node-a", "node-b"]);

    let before = env.client_metrics().await;
    let third = node("node-c").pull(&id).open().await.expect("opened");
    assert!(matches!(third.why_skipped(), Some(Skipped::Referenced(_))), "{third:?}");
    assert_eq!(
        env.client_metrics().await,
        before,
        "a skipped pull must not send requests (left: after, right: before)"
    );
    let mut client = RefCountServiceClient::new(channel(&url).await);
    let request = GetRefCountRequest {
        resource_id: id.clone(),
    };
    let response = client.get_ref_count(request).await.expect("answered").into_inner();
    assert_eq!(
        (response.count, response.nodes.join(" ").as_str()),
        (3, "node-a node-b node-c")
    );

    assert!(
        !env.directory.path().join("counts").exists(),
        "the shared directory must not contain counts"
    );
    b.delete(&id).await.expect_err("other nodes hold references");
    for node in ["node-b", "node-c"].map(node) {
        node.release(&id).await.expect("released");
    }
    a.delete(&id).await.expect("no other references");
    assert!(nodes(&b, &id).await.is_empty());
}

/// Goal: the lock server does not implement the reference count service, and reflection lists no service for counts.
#[tokio::test(flavor = "multi_thread")]
async fn lock_server_has_no_refcount_service() {
    let env = TestEnvironment::new().await;
    let channel = channel(&env.url).await;
    let mut client = RefCountServiceClient::new(channel.clone());
    let resource_id = "r".to_owned();
    let results = [
        client
            .get_ref_count(GetRefCountRequest {
                resource_id: resource_id.clone(),
            })
            .await
            .map(drop),
        client
            .set_ref_count(SetRefCountRequest {
                resource_id: resource_id.clone(),
                ..Default::default()
            })
            .await
            .map(drop),
        client
            .delete_ref_count(DeleteRefCountRequest {
                resource_id,
                ..Default::default()
            })
            .await
            .map(drop),
    ];
    for result in results {
        assert_eq!(result.expect_err("unknown service").code(), Code::Unimplemented);
    }
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let responses = ServerReflectionClient::new(channel)
        .server_reflection_info(tokio_stream::once(request))
        .await;
    let response = responses.expect("open").into_inner().message().await.expect("answered");
    let Some(MessageResponse::ListServicesResponse(list)) = response.and_then(|it| it.message_response) else {
        panic!("expected a list of services")
    };
    let names: Vec<String> = list.service.into_iter().map(|it| it.name).collect();
    assert!(names.iter().any(|it| it == "ticketlock.v1.LockService"), "{names:?}");
    assert!(!names.iter().any(|it| it.to_lowercase().contains("count")), "{names:?}");
}

/// Goal: an invalid request is rejected before it reaches the storage. The error contains the field, the problem and
/// the limit.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_rejected() {
    let storage = Arc::new(MemoryStorage::new());
    let url = start_service(Arc::clone(&storage)).await;
    let mut client = RefCountServiceClient::new(channel(&url).await);
    let check = |result: Result<(), Status>, message: &str| {
        let status = result.expect_err(message);
        assert_eq!((status.code(), status.message()), (Code::InvalidArgument, message));
    };
    let long = "x".repeat(RESOURCE_ID_BYTES_MAX + 1);
    for (resource_id, length) in [(String::new(), 0), (long, RESOURCE_ID_BYTES_MAX + 1)] {
        let message = format!("resource_id: expected 1 to 4096 bytes, got {length}");
        let (expected_nodes, new_nodes) = (Vec::new(), vec!["a".to_owned()]);
        let request = GetRefCountRequest {
            resource_id: resource_id.clone(),
        };
        check(client.get_ref_count(request).await.map(drop), &message);
        let request = DeleteRefCountRequest {
            resource_id: resource_id.clone(),
            expected_nodes: Vec::new(),
        };
        check(client.delete_ref_count(request).await.map(drop), &message);
        let request = SetRefCountRequest {
            resource_id,
            expected_nodes,
            new_nodes,
        };
        check(client.set_ref_count(request).await.map(drop), &message);
    }
    let many: Vec<String> = (0..=REFERENCES_MAX).map(|it| it.to_string()).collect();
    let invalid_lists = [
        (
            vec!["a".to_owned(), String::new()],
            "[1]: expected 1 to 256 bytes, got 0",
        ),
        (
            vec!["x".repeat(NODE_ID_BYTES_MAX + 1)],
            "[0]: expected 1 to 256 bytes, got 257",
        ),
        (many, ": expected at most 10000 nodes, got 10001"),
    ];
    for (list, message) in invalid_lists {
        let resource_id = || "r".to_owned();
        let request = SetRefCountRequest {
            resource_id: resource_id(),
            new_nodes: list.clone(),
            ..Default::default()
        };
        check(
            client.set_ref_count(request).await.map(drop),
            &format!("new_nodes{message}"),
        );
        let request = SetRefCountRequest {
            resource_id: resource_id(),
            expected_nodes: list.clone(),
            new_nodes: Vec::new(),
        };
        check(
            client.set_ref_count(request).await.map(drop),
            &format!("expected_nodes{message}"),
        );
        let request = DeleteRefCountRequest {
            resource_id: resource_id(),
            expected_nodes: list,
        };
        check(
            client.delete_ref_count(request).await.map(drop),
            &format!("expected_nodes{message}"),
        );
    }
    assert!(storage.get_ref_count("r").expect("read").is_empty());
}

/// Goal: a remote storage cannot be created with an invalid URL.
#[test]
fn invalid_urls_are_rejected() {
    for url in ["", "127.0.0.1:8477", "ftp://127.0.0.1:8477", "http://"] {
        let message = RemoteStorage::new(url).expect_err(url).to_string();
        assert_eq!(message, format!("url: expected http://HOST:PORT, got {url:?}"));
    }
}

/// A `GetRefCountRequest` whose resource id does not have to be valid UTF-8.
#[derive(Clone, PartialEq, prost::Message)]
struct RawGetRequest {
    #[prost(bytes = "vec", tag = "1")]
    resource_id: Vec<u8>,
}

/// Goal: a resource id that is not valid UTF-8 is rejected.
#[tokio::test(flavor = "multi_thread")]
async fn resource_id_must_be_utf8() {
    let url = start_service(MemoryStorage::new()).await;
    let mut client = tonic::client::Grpc::new(channel(&url).await);
    client.ready().await.expect("ready");
    let path = PathAndQuery::from_static("/ticketlock.refcount.v1.RefCountService/GetRefCount");
    let request = tonic::Request::new(RawGetRequest {
        resource_id: vec![0xff],
    });
    let codec = ticketlock_proto::codec::Codec::<RawGetRequest, GetRefCountResponse>::default();
    let status = client.unary(request, path, codec).await.expect_err("not valid UTF-8");
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().contains("resource_id"), "{status:?}");
}

/// Goal: a record of the maximum size fits into a message, and can be replaced in one call.
#[tokio::test(flavor = "multi_thread")]
async fn largest_record_fits_into_message() {
    let url = start_service(MemoryStorage::new()).await;
    blocking(move || {
        let storage = remote_storage(&url);
        let id = "r".repeat(RESOURCE_ID_BYTES_MAX);
        let record_of = |letter: char| -> ReferenceCount {
            let node = |it| format!("{it:05}{}", letter.to_string().repeat(NODE_ID_BYTES_MAX - 5));
            (0..REFERENCES_MAX).map(node).collect()
        };
        let (first, second) = (record_of('x'), record_of('y'));
        storage
            .set_ref_count(&id, &ReferenceCount::new(), &first)
            .expect("created");
        storage.set_ref_count(&id, &first, &second).expect("changed");
        assert_eq!(storage.get_ref_count(&id).expect("read"), second);
    })
    .await;
}

/// Goal: if the service is unreachable or its storage is damaged, a call returns an error and never a count. The
/// storage works again when the service is available again.
#[tokio::test(flavor = "multi_thread")]
async fn service_failures_are_reported() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let storage = remote_storage(&url(address));
    let read = |storage: &RemoteStorage| {
        let storage = storage.clone();
        blocking(move || storage.get_ref_count("r"))
    };
    let unreachable = read(&storage).await.expect_err("an unreachable service");
    assert!(matches!(unreachable, StorageError::Failed { .. }), "{unreachable:?}");
    let message = unreachable.to_string();
    assert!(
        message.contains(&format!("reading a reference count at {}", url(address))),
        "{message}"
    );

    let listener = tokio::net::TcpListener::bind(address).await.expect("the same port");
    let (stop, stopped) = oneshot::channel::<()>();
    let shutdown = async move {
        // The sender is dropped to stop the service.
        let _ = stopped.await;
    };
    let files = FileStorage::open(folder.path()).expect("opened");
    let serving = tokio::spawn(service::serve(files, listener, shutdown));
    assert!(read(&storage).await.expect("the service is available again").is_empty());
    std::fs::write(folder.path().join("n-r"), "no record").expect("written");
    let damaged = read(&storage).await.expect_err("not a record");
    assert!(matches!(damaged, StorageError::Corrupt { .. }), "{damaged:?}");
    drop(stop);
    let served = tokio::time::timeout(TEST_TIMEOUT, serving)
        .await
        .expect("a graceful shutdown");
    served.expect("no panic").expect("served");
}
