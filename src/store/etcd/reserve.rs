//! Keeps space in the cluster, so that locks can still be released after it has reached its quota.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ticketlock_etcd::{Client, Config, DeleteRangeRequest, Error, Operation, TxnRequest};
use ticketlock_input::credentials::Credentials;
use ticketlock_input::lookup::KnownStore;

use super::compaction::record_compaction;
use super::requests::{driver_error, exists, if_permitted, put_key};
use crate::store::journal::DriverError;
use crate::store::maintenance::Maintenance;
use crate::sync::{AtomicBool, AtomicU64, Handle, Ordering};

/// The reserve consists of keys with 1 MiB each, because etcd refuses larger ones.
const PARTS: u64 = 4;
const PART_BYTES: usize = 1024 * 1024;
/// Locks are accepted again if this much space is free.
const FREE_BYTES_MIN: u64 = 2 * PARTS * PART_BYTES as u64;
/// The time that each member of the cluster may need to free its space.
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reserve of one server. It is deleted when the cluster is full, and created again when there is space.
#[derive(Clone)]
pub(super) struct Reserve {
    config: Config,
    credentials: Arc<Credentials>,
    store: Arc<KnownStore>,
    /// The start of its keys.
    keys: String,
    /// False if only the operator may free the space of the cluster.
    frees_space: bool,
    maintenance: Maintenance,
    state: Arc<ReserveState>,
}

struct ReserveState {
    /// Kept for all changes, because it remembers which member responds.
    client: OnceLock<Client>,
    exists: AtomicBool,
    /// True while a task changes the reserve.
    is_changing: AtomicBool,
    /// The size at which the cluster was full, or zero if this server has not freed its space.
    full_bytes: AtomicU64,
}

impl Reserve {
    pub(super) fn new(
        config: &Config,
        credentials: &Arc<Credentials>,
        store: Arc<KnownStore>,
        prefix: &str,
        frees_space: bool,
        maintenance: Maintenance,
    ) -> Self {
        Self {
            config: Config {
                response_timeout: Some(FREE_SPACE_TIMEOUT),
                ..config.clone()
            },
            credentials: Arc::clone(credentials),
            store,
            keys: format!("{prefix}reserve/"),
            frees_space,
            maintenance,
            state: Arc::new(ReserveState {
                client: OnceLock::new(),
                exists: AtomicBool::new(true),
                is_changing: AtomicBool::new(false),
                full_bytes: AtomicU64::new(0),
            }),
        }
    }

    pub(super) fn exists(&self) -> bool {
        self.state.exists.load(Ordering::Relaxed)
    }

    /// Creates the reserve if there is space for it.
    pub(super) async fn create(&self, client: &Client) -> Result<(), Error> {
        let last = format!("{}{}", self.keys, PARTS - 1);
        let request = TxnRequest {
            compare: vec![exists(last.into())],
            ..TxnRequest::default()
        };
        let mut created = Ok(());
        if !client.txn(request).await?.succeeded {
            created = self.write(client).await;
        }
        let is_full = created
            .as_ref()
            .is_err_and(|error| driver_error(error) == DriverError::Full);
        self.state.exists.store(!is_full, Ordering::Relaxed);
        if is_full { Ok(()) } else { created }
    }

    async fn write(&self, client: &Client) -> Result<(), Error> {
        for part in 0..PARTS {
            let key = format!("{}{part}", self.keys).into();
            let request = TxnRequest {
                success: vec![put_key(key, vec![0; PART_BYTES])],
                ..TxnRequest::default()
            };
            client.txn(request).await?;
        }
        Ok(())
    }

    /// Creates the reserve again if another server has deleted it.
    pub(super) fn check(&self) {
        self.change(|reserve, client| async move { reserve.create(&client).await });
    }

    /// Deletes the reserve of a full cluster, and lets it accept writes again. If only an operator can do the latter,
    /// the reserve stays in place.
    pub(super) fn release(&self) {
        self.state.exists.store(false, Ordering::Relaxed);
        self.change(|reserve, client| async move {
            if !reserve.frees_space {
                return Ok(());
            }
            // Defragmenting and clearing the alarm take the root role, even in versions where any user may compact.
            if if_permitted(client.check_root_role().await)?.is_none() {
                reserve.state.full_bytes.store(0, Ordering::Relaxed);
                record_compaction(&reserve.maintenance, &client.compact_all().await);
                return Ok(());
            }
            let status = client.status().await?;
            reserve.state.full_bytes.store(to_bytes(status.size), Ordering::Relaxed);

            tracing::warn!("etcd has reached its space quota; compacting and defragmenting it");
            let delete = DeleteRangeRequest {
                key: reserve.keys.clone().into(),
                range_end: format!("{}9", reserve.keys).into(),
            };
            let request = TxnRequest {
                success: vec![Operation::DeleteRange(delete).into()],
                ..TxnRequest::default()
            };
            client.txn(request).await?;
            client.free_space().await
        });
    }

    /// Creates the reserve again if there is space.
    pub(super) fn restore(&self) {
        self.change(|reserve, client| async move {
            // Without a known size, it was an operator who freed the space.
            let full_bytes = reserve.state.full_bytes.load(Ordering::Relaxed);
            if full_bytes > 0 {
                // Deleted keys need space until their history is compacted.
                let compacted = client.compact_all().await;
                record_compaction(&reserve.maintenance, &compacted);
                compacted?;

                let status = client.status().await?;
                if to_bytes(status.used) + FREE_BYTES_MIN > full_bytes {
                    return Ok(());
                }
                if to_bytes(status.size) + FREE_BYTES_MIN > full_bytes {
                    client.free_space().await?;
                }
            }
            reserve.create(&client).await
        });
    }

    /// Runs a change in the background, unless there is one already. The writer must not wait for it.
    fn change<F>(&self, change: impl Fn(Self, Client) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), Error>> + Send,
    {
        let reserve = self.clone();
        if reserve.state.is_changing.swap(true, Ordering::Relaxed) {
            return;
        }

        Handle::current().spawn(async move {
            let changed = async {
                let client = match reserve.state.client.get() {
                    Some(client) => client.clone(),
                    None => {
                        let credentials = Arc::clone(&reserve.credentials);
                        let store = Some(Arc::clone(&reserve.store));
                        let client = Client::with_credentials(reserve.config.clone(), credentials, store)?;
                        reserve.state.client.get_or_init(|| client).clone()
                    }
                };
                client.try_members(|| change(reserve.clone(), client.clone())).await
            };
            if let Err(error) = changed.await {
                tracing::error!(
                    %error,
                    "failed to reclaim or reserve space in etcd; check its space quota and the etcd user's permissions"
                );
            }
            reserve.state.is_changing.store(false, Ordering::Relaxed);
        });
    }
}

fn to_bytes(size: i64) -> u64 {
    u64::try_from(size).unwrap_or(0)
}
