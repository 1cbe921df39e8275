//! A node: the operations on shared resources, based on the lock server, the shared directory and the reference counts.

use std::fmt;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use crate::acquire::{self, ContentRequest};
use crate::client::{Guard, Outcome};
use crate::cluster::Cluster;
use crate::directory::Directory;
use crate::kind::Kind;
use crate::refcount::{
    NODE_ID_BYTES_MAX, Operation, OperationResult, RefCountManager, RefCountStorage, ReferenceCount, SkipReason,
};
use crate::{ClientConfig, Error, FileStorage, WriterBuilder, lock_key, names, node_id, permissions};

/// One of the nodes that share content. Cheap to clone. Its methods must be called in a tokio runtime with timers
/// enabled. Disk operations run on the runtime's threads for blocking tasks.
#[derive(Clone)]
pub struct Node {
    pub(crate) shared: Arc<Shared>,
    /// The id of the references that this value adds and removes: `NODE_ID` or `NODE_ID#USER`.
    reference_id: Arc<str>,
}

/// The state that all clones of a [`Node`] share.
pub(crate) struct Shared {
    /// The connection to the lock server.
    pub cluster: Cluster,
    /// The directory that contains the shared content.
    pub directory: Directory,
    /// The reference counts of the resources.
    pub counts: RefCountManager<Arc<dyn RefCountStorage>>,
    /// The storage of `counts`, for maintenance.
    pub storage: Arc<dyn RefCountStorage>,
    /// The resource kind, which is the first part of the lock keys.
    pub kind: Kind,
    /// True if another process used the same node id when this node was opened.
    is_id_shared: bool,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("node_id", &self.node_id())
            .finish_non_exhaustive()
    }
}

/// The reason why an operation was skipped. Except for [`Uncounted`](Self::Uncounted), this node now holds a reference to
/// the resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Skipped {
    /// The resource has references. The node found this in the counts, without a request to the lock server.
    Referenced(SkipReason),
    /// The resource has references that were added while this node waited for the lock. The node found them in the
    /// counts after the grant.
    ReferencedMeanwhile(SkipReason),
    /// The previous holder of the lock reported success, and the existing content was verified.
    HandedOver,
    /// The existing content has the expected digest, although there are no references and the previous holder did not
    /// report success.
    Found,
    /// The resource has references, but no more can be added. Its content can be used, but may be deleted when other
    /// nodes release their references. [`Node::remove_node`] removes the references of nodes that no longer exist.
    Uncounted(SkipReason),
}

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Referenced(reason) => write!(f, "{reason}"),
            Self::ReferencedMeanwhile(reason) => write!(f, "{reason} by the time this node acquired the lock"),
            Self::HandedOver => f.write_str("the previous lock holder wrote the content, and this node verified it"),
            Self::Found => f.write_str("the content already exists and was verified"),
            Self::Uncounted(reason) => write!(f, "{reason} (the maximum), so no reference was added for this node"),
        }
    }
}

/// The result of [`Node::lock`], except for errors.
#[derive(Debug)]
#[must_use = "dropping a `LockResult` releases its lock, if one was acquired"]
pub enum LockResult {
    /// The lock is held, and the operation has to be performed.
    Acquired(Guard),
    /// The operation is not necessary, and no lock is held. This is the node's own decision, never the server's.
    Skipped(Skipped),
}

/// Configures and opens a [`Node`].
pub struct NodeBuilder {
    config: ClientConfig,
    directory: PathBuf,
    counts: Option<Arc<dyn RefCountStorage>>,
    kind: Option<String>,
    update_requires_no_ref: bool,
}

impl fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeBuilder")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

impl NodeBuilder {
    /// Sets the storage for the reference counts. Default: files in the subdirectory `counts/`, which all nodes with
    /// the same directory share.
    #[must_use]
    pub fn counts(mut self, storage: impl RefCountStorage + 'static) -> Self {
        self.counts = Some(Arc::new(storage));
        self
    }

    /// Sets the kind of the resources, which is the first part of the lock keys: 1 to 64 bytes. All nodes that share a
    /// directory must use the same kind. Nodes with the same kind wait for each other, even if they have separate
    /// directories. Default: `layer.` and a random id that is stored in the directory, so only nodes that share it wait;
    /// `layer` for an existing directory without such an id.
    #[must_use]
    pub fn kind(mut self, kind: impl Into<String>) -> Self {
        self.kind = Some(kind.into());
        self
    }

    /// If true, an update is refused while any node holds a reference to the resource. Default: false.
    #[must_use]
    pub fn update_requires_no_ref(mut self, required: bool) -> Self {
        self.update_requires_no_ref = required;
        self
    }

    /// Opens the node, and creates the directory if it does not exist. Blocks while it accesses the disk. Sends no
    /// request to the lock server.
    ///
    /// # Errors
    /// [`Error::Argument`] if the configuration is invalid, or if this user cannot publish content in the directory;
    /// [`Error::Io`].
    pub fn open(self) -> Result<Node, Error> {
        if let Some(kind) = &self.kind {
            lock_key(kind, "any")?;
        }
        let cluster = Cluster::new(self.config)?;
        let root = std::path::absolute(&self.directory).map_err(Error::io("finding", &self.directory))?;
        let directory = Directory::open(&root, self.kind.is_none())?;
        let kind = match self.kind {
            Some(kind) => Kind::Fixed(kind),
            None => Kind::of_directory(&root)?,
        };
        let storage = match self.counts {
            Some(storage) => storage,
            None => {
                let folder = root.join("counts");
                permissions::create_directory(&folder).map_err(Error::io("creating", &folder))?;
                let storage = FileStorage::open(folder)?;
                Arc::new(storage.lock_timeout(cluster.config().request_timeout))
            }
        };
        let node_id = &cluster.config().node_id;
        let id_file = root.join("nodes").join(names::file_name(node_id));
        // The result only feeds a warning, so ignore errors, such as from a file system without locks.
        let is_id_shared = matches!(node_id::claim(id_file), Ok(false));
        Ok(Node {
            reference_id: node_id.as_str().into(),
            shared: Arc::new(Shared {
                cluster,
                directory,
                counts: RefCountManager::new(Arc::clone(&storage)).update_requires_no_ref(self.update_requires_no_ref),
                storage,
                kind,
                is_id_shared,
            }),
        })
    }
}

impl Node {
    /// Returns a builder for a node that shares content in `directory`.
    #[must_use]
    pub fn builder(config: ClientConfig, directory: impl Into<PathBuf>) -> NodeBuilder {
        NodeBuilder {
            config,
            directory: directory.into(),
            counts: None,
            kind: None,
            update_requires_no_ref: false,
        }
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn node_id(&self) -> &str {
        &self.shared.cluster.config().node_id
    }

    /// Returns true if another process used the same directory with the same node id when this node was opened. If both
    /// use the same resource, the first one that releases it also removes the reference of the other one. Programs should
    /// log a warning in this case.
    #[must_use]
    pub fn is_id_shared(&self) -> bool {
        self.shared.is_id_shared
    }

    /// Returns a node with separate references for one user of the content on this node, such as an image. Otherwise, two
    /// images that share a layer would have one reference together, and the layer could be deleted as soon as one of the
    /// images has released it.
    ///
    /// ```no_run
    /// # use ticketlock_content::{Error, Node};
    /// # async fn f(node: Node, layer: &str, content: &[u8]) -> Result<(), Error> {
    /// let image = node.on_behalf_of("app:1.2")?;
    /// let mut writer = image.pull(layer).open().await?;
    /// if writer.is_locked() {
    ///     writer.write(content)?;
    ///     writer.commit().await?;
    /// }
    /// // … the image is removed …
    /// image.release(layer).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Argument`] if the user is empty, or if it has more than 256 bytes together with the node id.
    pub fn on_behalf_of(&self, user: &str) -> Result<Self, Error> {
        let reference_id = format!("{}#{user}", self.node_id());
        if user.is_empty() || reference_id.len() > NODE_ID_BYTES_MAX {
            let limit = format!(
                "1 to {} bytes",
                NODE_ID_BYTES_MAX.saturating_sub(self.node_id().len() + 1)
            );
            return Err(Error::argument("user", format!("{} bytes", user.len()), limit));
        }
        Ok(Self {
            shared: Arc::clone(&self.shared),
            reference_id: reference_id.into(),
        })
    }

    /// Returns the id of the references that this value adds and removes: the node id, or `NODE_ID#USER` if it acts
    /// [on behalf of](Self::on_behalf_of) a user.
    #[must_use]
    pub fn reference_id(&self) -> &str {
        &self.reference_id
    }

    /// Opens the content of a resource for reading. On a local file system, the file keeps its content, even if the
    /// resource is updated or deleted. On NFS, reads can fail after another host has done that.
    ///
    /// # Errors
    /// [`Error::Io`] if there is no content, or if it cannot be opened.
    pub async fn read(&self, resource_id: &str) -> Result<File, Error> {
        let path = self.path(resource_id);
        self.run_blocking(move |_| File::open(&path).map_err(Error::io("opening", &path)))
            .await
    }

    /// Returns the key of a resource's lock, for monitoring.
    ///
    /// # Errors
    /// [`Error::Argument`] unless the resource id has 1 to 4096 bytes.
    pub fn lock_key(&self, resource_id: &str) -> Result<String, Error> {
        self.shared.kind.lock_key(resource_id)
    }

    /// Returns the path of a resource's content. The file only exists if the content does.
    #[must_use]
    pub fn path(&self, resource_id: &str) -> PathBuf {
        self.shared.directory.content_path(resource_id)
    }

    /// Makes a resource available. The first node that pulls it writes the content, and all others use the existing
    /// content. Afterwards, this node holds a reference to it.
    pub fn pull(&self, resource_id: impl Into<String>) -> WriterBuilder {
        WriterBuilder::new(self.clone(), Operation::Pull, resource_id.into())
    }

    /// Replaces the content of a resource. Its references do not change.
    pub fn update(&self, resource_id: impl Into<String>) -> WriterBuilder {
        WriterBuilder::new(self.clone(), Operation::Update, resource_id.into())
    }

    /// Deletes a resource to which no other node holds a reference. Succeeds if the resource does not exist. Order: the
    /// count is checked and removed in one atomic step before the content is deleted, and checked again while the content
    /// is hidden. So no node can add a reference to content that is about to be deleted, even if the lock is lost.
    ///
    /// If the future is dropped after the lock is granted, the delete continues in the background.
    ///
    /// # Errors
    /// [`Error::Refused`] if other nodes hold references; [`Error::Lock`], [`Error::TimedOut`] or [`Error::Counts`].
    /// After [`Error::Lost`] or [`Error::Io`], the content may still exist without a count.
    pub async fn delete(&self, resource_id: &str) -> Result<(), Error> {
        let request = ContentRequest::new(Operation::Delete, resource_id.to_owned());
        let LockResult::Acquired(guard) = acquire::lock_or_skip(self, &request).await? else {
            return Ok(());
        };
        let node = self.clone();
        // Order: a separate task holds the lock until the delete is complete, even if the caller drops the future.
        let deletion = tokio::spawn(async move {
            let done = node.remove_locked(&guard, request.resource_id).await;
            // The outcome has no digest in its note, because there is no content that the next holder could use.
            let outcome = match &done {
                Ok(()) => Outcome::success(),
                Err(error) => Outcome::failure(error.to_string()),
            };
            node.shared.cluster.unlock(guard, outcome).await;
            done
        });
        deletion.await.unwrap_or(Err(Error::Interrupted))
    }

    /// Removes the count and the content of a resource whose lock is held.
    pub(crate) async fn remove_locked(&self, guard: &Guard, resource_id: String) -> Result<(), Error> {
        acquire::ensure_held(guard).await?;
        let id = resource_id.clone();
        self.run_blocking(move |node| {
            let counts = &node.shared.counts;
            Ok(counts.update_ref_count(Operation::Delete, &id, node.reference_id(), OperationResult::Success)?)
        })
        .await?;
        acquire::ensure_held(guard).await?;
        let token = guard.fencing_token();
        let is_removed = self.run_blocking(move |node| {
            let is_unused = || Ok(node.shared.counts.get_ref_count(&resource_id)?.is_empty());
            node.shared.directory.remove_if(&resource_id, token, is_unused)
        });
        if is_removed.await? {
            Ok(())
        } else {
            // Another node has added a reference. That requires the lock, so this node must have lost it.
            Err(Error::Lost { reason: None })
        }
    }

    /// Releases this node's reference, and returns the remaining references. The content is not deleted, even if there
    /// are none.
    ///
    /// # Errors
    /// [`Error::Counts`] if the count cannot be changed.
    pub async fn release(&self, resource_id: &str) -> Result<ReferenceCount, Error> {
        let id = resource_id.to_owned();
        self.run_blocking(move |node| Ok(node.shared.counts.release(&id, node.reference_id())?))
            .await
    }

    /// Returns the references to a resource.
    ///
    /// # Errors
    /// [`Error::Counts`] if the count cannot be read.
    pub async fn references(&self, resource_id: &str) -> Result<ReferenceCount, Error> {
        let id = resource_id.to_owned();
        self.run_blocking(move |node| Ok(node.shared.counts.get_ref_count(&id)?))
            .await
    }

    /// Acquires the lock of a resource if the operation is necessary, for callers that do not use a
    /// [`Writer`](crate::Writer). The caller must update the count after the operation.
    ///
    /// # Errors
    /// [`Error::Refused`], [`Error::Lock`], [`Error::TimedOut`], [`Error::Counts`] or [`Error::Io`].
    pub async fn lock(&self, operation: Operation, resource_id: &str) -> Result<LockResult, Error> {
        acquire::lock_or_skip(self, &ContentRequest::new(operation, resource_id.to_owned())).await
    }

    /// Runs a blocking operation on a thread for blocking tasks.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let node = self.clone();
        let done = tokio::task::spawn_blocking(move || work(&node)).await;
        done.unwrap_or(Err(Error::Interrupted))
    }
}
