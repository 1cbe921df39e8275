//! Tests of guarded objects with a real server, and of the detection of stores without conditional writes.
//!
//! The server is Azurite, which compares the ETag and writes in one step; the S3 servers of moto and s3s do not. Two of
//! its versions from the same millisecond have the same ETag once in 30,000 times. The tests have their own HTTP
//! client, because `deny.toml` forbids the cryptography library that the client of `object_store` needs.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error as StoreError, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
};
use ticketlock_fencing::object::{FencedObject, RECORD_LENGTH, check_store};
use ticketlock_fencing::{Error, Fence};
use tokio::task::JoinSet;

use crate::azure;
use crate::servers::Azurite;

const WRITERS: u64 = 16;
const ROUNDS: usize = 20;

fn exclusive(token: u64) -> Fence {
    Fence::exclusive(token).expect("valid")
}

async fn azurite() -> (Azurite, Arc<dyn ObjectStore>) {
    let server = Azurite::start();
    azure::create_container(&server.address).await;
    let store = azure::store(&server.address);
    (server, store)
}

/// Writes concurrently with the same condition, and returns the number of accepted writes. All other writes must fail
/// because of their condition.
async fn count_accepted_writes(store: &Arc<dyn ObjectStore>, path: &Path, mode: &PutMode) -> usize {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let (store, path, mode) = (Arc::clone(store), path.clone(), mode.clone());
        writers.spawn(async move {
            let content = PutPayload::from(format!("of writer {writer}"));
            store.put_opts(&path, content, mode.into()).await
        });
    }
    let results = writers.join_all().await;
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        let is_conflict = matches!(
            error,
            StoreError::Precondition { .. } | StoreError::AlreadyExists { .. }
        );
        assert!(is_conflict, "{error}");
    }
    results.iter().filter(|result| result.is_ok()).count()
}

/// Goal: the server is suitable for the other tests, because it accepts exactly one of several concurrent conditional
/// writes.
pub async fn conditional_writes_are_atomic() {
    let (_server, store) = azurite().await;
    let path = Path::from("raced");
    for round in 0..ROUNDS {
        assert_eq!(
            count_accepted_writes(&store, &path, &PutMode::Create).await,
            1,
            "creations, round {round}"
        );
        for change in 0..3 {
            let meta = store.head(&path).await.expect("an existing object");
            let seen = PutMode::Update(object_store::UpdateVersion {
                e_tag: meta.e_tag,
                version: meta.version,
            });
            assert_eq!(
                count_accepted_writes(&store, &path, &seen).await,
                1,
                "updates, round {round}.{change}"
            );
        }
        store.delete(&path).await.expect("removed");
    }
    check_store(store.as_ref(), &Path::from("scratch"))
        .await
        .expect("the store supports conditional writes");
    assert!(
        store.head(&Path::from("scratch")).await.is_err(),
        "the test object must be removed"
    );
}

/// Goal: the adapter rejects older tokens on that server.
pub async fn objects_reject_older_tokens() {
    let (_server, store) = azurite().await;
    check_concurrent_writers(&store).await;
    check_read_records_fence(&store).await;
    check_shared_holders(&store).await;
    check_unguarded_object(&store).await;
}

/// Goal: if several holders write concurrently, the content of the newest holder remains, regardless of the order of
/// requests.
async fn check_concurrent_writers(store: &Arc<dyn ObjectStore>) {
    for round in 0..ROUNDS {
        let object = FencedObject::new(Arc::clone(store), Path::from(format!("many/{round}")));
        let mut writers = JoinSet::new();
        for token in 1..=WRITERS {
            let object = object.clone();
            writers.spawn(async move { object.write(exclusive(token), token.to_string().into()).await });
        }
        for written in writers.join_all().await {
            assert!(matches!(written, Ok(()) | Err(Error::Stale { .. })), "{written:?}");
        }
        let content = object.read(exclusive(WRITERS)).await.expect("the newest");
        assert_eq!(content, WRITERS.to_string(), "round {round}");
    }
}

/// Goal: after a holder has read an object, an older holder cannot change it, even if the object did not exist.
async fn check_read_records_fence(store: &Arc<dyn ObjectStore>) {
    let path = Path::from("read");
    let object = FencedObject::new(Arc::clone(store), path.clone());
    assert_eq!(object.read(exclusive(3)).await.expect("first"), "");
    check_refused(object.write(exclusive(2), "late".into()).await, 3, 2);
    object.write(exclusive(3), "three".into()).await.expect("again");
    assert_eq!(object.read(exclusive(5)).await.expect("newer"), "three");
    check_refused(object.write(exclusive(4), "late".into()).await, 5, 4);
    check_refused(object.read(exclusive(4)).await.map(drop), 5, 4);
    let bytes = store
        .get(&path)
        .await
        .expect("an existing object")
        .bytes()
        .await
        .expect("read");
    assert_eq!(bytes.slice(usize::try_from(RECORD_LENGTH).expect("small")..), "three");
}

/// Goal: shared holders can all write until a later exclusive holder accesses the object.
async fn check_shared_holders(store: &Arc<dyn ObjectStore>) {
    let object = FencedObject::new(Arc::clone(store), Path::from("shared"));
    // At the time of the third grant, the first holder has unlocked.
    let [first, second, third] =
        [(5, 5), (6, 5), (7, 6)].map(|(token, lowest)| Fence::new(token, lowest).expect("valid"));
    for fence in [second, first, third, second] {
        object
            .write(fence, fence.token().to_string().into())
            .await
            .expect("valid");
    }
    check_refused(object.write(first, "late".into()).await, 6, 5);
    object.read(exclusive(8)).await.expect("newer");
    check_refused(object.write(second, "late".into()).await, 8, 6);
}

/// Goal: an object without a record is neither overwritten nor returned as content, until it is adopted.
async fn check_unguarded_object(store: &Arc<dyn ObjectStore>) {
    let path = Path::from("foreign");
    let content = "content of another application that is longer than a record";
    store.put(&path, content.into()).await.expect("put");
    let object = FencedObject::new(Arc::clone(store), path.clone());
    let refused = object.write(exclusive(9), "mine".into()).await.expect_err("no record");
    assert!(
        matches!(&refused, Error::NoRecord { resource } if resource == "foreign"),
        "{refused}"
    );
    assert!(matches!(object.read(exclusive(9)).await, Err(Error::NoRecord { .. })));
    let kept = store
        .get(&path)
        .await
        .expect("an existing object")
        .bytes()
        .await
        .expect("read");
    assert_eq!(kept, content);
    object.adopt(exclusive(9)).await.expect("adopted");
    check_refused(object.adopt(exclusive(8)).await, 9, 8);
    check_refused(object.write(exclusive(8), "late".into()).await, 9, 8);
    assert_eq!(object.read(exclusive(9)).await.expect("kept"), content);
}

/// Goal: a store that accepts conditions but ignores them is detected.
pub async fn store_without_conditional_writes_is_detected() {
    check_store(&InMemory::new(), &Path::from("scratch"))
        .await
        .expect("the store supports conditional writes");
    let store = StoreIgnoringConditions(InMemory::new());
    let error = check_store(&store, &Path::from("scratch"))
        .await
        .expect_err("the store ignores conditions");
    assert!(matches!(error, Error::NoPreconditions { .. }), "{error}");
    let left = store.0.list(None).count().await;
    assert_eq!(left, 0, "the test object must be removed");
}

/// Goal: several services can check the same store at the same time.
pub async fn store_can_be_checked_concurrently() {
    let store = Arc::new(InMemory::new());
    let mut services = JoinSet::new();
    for _ in 0..WRITERS {
        let store = Arc::clone(&store);
        services.spawn(async move {
            for _ in 0..1_000 {
                check_store(store.as_ref(), &Path::from("scratch"))
                    .await
                    .expect("suitable");
            }
        });
    }
    services.join_all().await;
    let left = store.list_with_delimiter(None).await.expect("listed");
    assert!(left.objects.is_empty() && left.common_prefixes.is_empty(), "{left:?}");
}

#[track_caller]
fn check_refused(result: Result<(), Error>, seen: u64, given: u64) {
    let expected = Error::Stale { seen, given }.to_string();
    assert_eq!(result.expect_err("older").to_string(), expected);
}

/// A store that ignores the conditions of writes, as some servers do.
#[derive(Debug)]
struct StoreIgnoringConditions(InMemory);

impl fmt::Display for StoreIgnoringConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("store that ignores conditions")
    }
}

#[async_trait]
impl ObjectStore for StoreIgnoringConditions {
    async fn put_opts(&self, path: &Path, bytes: PutPayload, _: PutOptions) -> object_store::Result<PutResult> {
        self.0.put_opts(path, bytes, PutMode::Overwrite.into()).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> object_store::Result<Box<dyn MultipartUpload>> {
        self.0.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> object_store::Result<GetResult> {
        self.0.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, object_store::Result<Path>>,
    ) -> BoxStream<'static, object_store::Result<Path>> {
        self.0.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.0.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> object_store::Result<ListResult> {
        self.0.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> object_store::Result<()> {
        self.0.copy_opts(from, to, options).await
    }
}
