//! Keeps the status records of a journal's servers under `servers/` in its key prefix.

use ticketlock_etcd::{DeleteRangeRequest, KeyValue, Operation, RequestOp, TxnRequest};

use super::EtcdDriver;
use super::requests::{driver_error, put_key};
use crate::store::BoxFuture;
use crate::store::journal::DriverError;
use crate::store::roster::{RECORDS_MAX, StatusTable};

/// Has a driver of its own, so that its failures never move the journal's requests to another member.
pub(super) struct ServerKeys(pub(super) EtcdDriver);

impl ServerKeys {
    fn key(&self, name: &str) -> Vec<u8> {
        format!("{}servers/{name}", self.0.prefix).into()
    }

    async fn write(&self, operation: RequestOp) -> Result<(), DriverError> {
        let request = TxnRequest {
            success: vec![operation],
            ..TxnRequest::default()
        };
        let client = self.0.client()?;
        let written = client.try_members(|| client.txn(request.clone())).await;
        written.map(drop).map_err(|error| driver_error(&error))
    }
}

impl StatusTable for ServerKeys {
    fn put<'a>(&'a self, name: &'a str, status: &'a str) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(self.write(put_key(self.key(name), status.into())))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<(String, String)>, DriverError>> {
        Box::pin(async {
            let start = self.key("");
            // `0` is the character after `/`.
            let end = format!("{}servers0", self.0.prefix);
            let found = self.0.range(start.clone(), end.into(), RECORDS_MAX).await?;

            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let record = |KeyValue { key, value, .. }| (text(key.get(start.len()..).unwrap_or_default()), text(&value));
            Ok(found.into_iter().map(record).collect())
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), DriverError>> {
        let request = DeleteRangeRequest {
            key: self.key(name),
            range_end: Vec::new(),
        };
        Box::pin(self.write(Operation::DeleteRange(request).into()))
    }
}
