//! Finds and creates the journals of all partitions, each of which has its own prefix of keys.

use ticketlock_core::partition::DEFAULT_PARTITION;

use super::EtcdDriver;
use crate::store::journal::{ASSIGNMENT_MARK, DriverError, Journals, Partition};

/// The journals in a cluster.
#[derive(Clone)]
pub(super) struct Prefixes {
    pub(super) url: String,
    pub(super) partition: String,
}

impl Journals for Prefixes {
    type Driver = EtcdDriver;

    fn partition(&self) -> &str {
        &self.partition
    }

    fn driver(&self, name: &str) -> Result<EtcdDriver, DriverError> {
        EtcdDriver::of(&self.url, Some(name))
    }

    async fn create(&self, name: &str, first_entry: &[u8]) -> Result<bool, DriverError> {
        let driver = self.driver(name)?;
        // A server has checked the cluster before it creates the assignment.
        if name != ASSIGNMENT_MARK {
            driver.check_cluster().await?;
        }
        driver.create(first_entry).await
    }

    async fn names(&self) -> Result<Vec<String>, DriverError> {
        let (root, mut names) = (self.driver("")?, Vec::new());
        let start = format!("{}partition/", root.prefix);
        // `0` is the character after `/`.
        let (mut next, end) = (start.clone(), format!("{}partition0", root.prefix));
        while let Some((key, _)) = root.range(next.into(), end.clone().into(), 1).await?.pop() {
            let rest = String::from_utf8_lossy(key.get(start.len()..).unwrap_or_default());
            let name = rest.split('/').next().unwrap_or_default();
            next = format!("{start}{name}0");
            names.extend(Partition::check_name(name).is_ok().then(|| name.to_owned()));
        }
        let mut existing = Vec::new();
        for name in names
            .into_iter()
            .chain([DEFAULT_PARTITION, ASSIGNMENT_MARK].map(str::to_owned))
        {
            existing.extend(self.driver(&name)?.read_newest().await?.map(|_| name));
        }
        Ok(existing)
    }
}
