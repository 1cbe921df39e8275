//! Keeps the status records of a journal's servers under `servers/` in its key prefix.

use ticketlock_etcd::{DeleteRangeRequest, KeyValue, Operation, RequestOp, TxnRequest};

use super::EtcdDriver;
use super::requests::{driver_error, put_key};
use crate::store::BoxFuture;
use crate::store::roster::{RECORDS_MAX, StatusTable, TableError};

impl EtcdDriver {
    fn status_key(&self, name: &str) -> Vec<u8> {
        format!("{}servers/{name}", self.prefix).into()
    }

    async fn write_status(&self, operation: RequestOp) -> Result<(), TableError> {
        let request = TxnRequest {
            success: vec![operation],
            ..TxnRequest::default()
        };
        let client = self.client()?;
        let written = client.try_members(|| client.txn(request.clone())).await;
        written.map(drop).map_err(|error| driver_error(&error).into())
    }
}

impl StatusTable for EtcdDriver {
    fn put<'a>(&'a self, name: &'a str, status: &'a str) -> BoxFuture<'a, Result<(), TableError>> {
        Box::pin(self.write_status(put_key(self.status_key(name), status.into())))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<(String, String)>, TableError>> {
        Box::pin(async {
            let start = self.status_key("");
            // `0` is the character after `/`.
            let end = format!("{}servers0", self.prefix);
            let found = self.range(start.clone(), end.into(), RECORDS_MAX).await?;

            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let record = |KeyValue { key, value, .. }| (text(key.get(start.len()..).unwrap_or_default()), text(&value));
            Ok(found.into_iter().map(record).collect())
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), TableError>> {
        let request = DeleteRangeRequest {
            key: self.status_key(name),
            range_end: Vec::new(),
        };
        Box::pin(self.write_status(Operation::DeleteRange(request).into()))
    }
}
