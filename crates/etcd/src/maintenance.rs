//! Requests about the cluster itself: its space, its members and their versions.

use std::sync::atomic::Ordering;

use crate::messages::{
    Alarm, AlarmRequest, AlarmResponse, CompactionRequest, DEACTIVATE, Empty, HashRequest, MemberListResponse, NO_SPACE,
};
use crate::{Cause, Client, Error, MemberStatus, TxnRequest, cause_of};

const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";

impl Client {
    /// Asks etcd to forget all versions of keys that were replaced before this revision. Other users of the cluster are also affected.
    ///
    /// # Errors
    /// If etcd did not respond, or refused the request.
    pub async fn compact(&self, revision: i64) -> Result<(), Error> {
        let compacted: Result<Empty, Error> = self
            .unary("/etcdserverpb.KV/Compact", CompactionRequest { revision })
            .await;
        compacted.map(|_| ())
    }

    /// Like [`compact`](Self::compact), but also succeeds if this revision is already compacted.
    ///
    /// # Errors
    /// If etcd did not respond, or rejected the request.
    pub async fn compact_unless_done(&self, revision: i64) -> Result<(), Error> {
        match self.compact(revision).await {
            Err(error) if cause_of(&error.to_string()) == Some(Cause::Compacted) => Ok(()),
            result => result,
        }
    }

    /// Compacts to the current revision. Succeeds if that is already compacted.
    ///
    /// # Errors
    /// If etcd did not respond, or rejected the request.
    pub async fn compact_all(&self) -> Result<(), Error> {
        let revision = self.txn(TxnRequest::default()).await?.revision();
        self.compact_unless_done(revision).await
    }

    /// Checks that this user has the `root` role, or that authentication is disabled.
    ///
    /// It asks for the hash of a future revision, which needs the same role as defragmenting and costs nothing. Listing
    /// roles would not do, because etcd 3.4 skips that permission check while it is full.
    ///
    /// # Errors
    /// If etcd did not respond, or rejected the request.
    pub async fn check_root_role(&self) -> Result<(), Error> {
        let request = HashRequest { revision: i64::MAX };
        match self.unary("/etcdserverpb.Maintenance/HashKV", request).await {
            Ok(Empty {}) => Ok(()),
            Err(error) if cause_of(&error.to_string()) == Some(Cause::FutureRevision) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Frees the space of all keys that were deleted or replaced, and lets the cluster accept writes again after it was full. Each member
    /// does not respond while it does this.
    ///
    /// # Errors
    /// If etcd did not respond, or refused the request.
    pub async fn free_space(&self) -> Result<(), Error> {
        self.compact_all().await?;
        let current = &self.shared.current_member;
        for _ in &self.shared.members {
            let number = current.load(Ordering::Relaxed);
            let _: Result<Empty, Error> = self.unary("/etcdserverpb.Maintenance/Defragment", Empty {}).await;
            let _ = current.compare_exchange(number, number + 1, Ordering::Relaxed, Ordering::Relaxed);
        }
        let found: AlarmResponse = self.unary(ALARM, AlarmRequest::default()).await?;
        for Alarm { member, alarm } in found.alarms {
            if alarm != NO_SPACE {
                continue;
            }
            let end = AlarmRequest {
                action: DEACTIVATE,
                member,
                alarm,
            };
            self.unary::<_, AlarmResponse>(ALARM, end).await?;
        }
        Ok(())
    }

    /// Returns the state of the current member.
    ///
    /// # Errors
    /// If etcd did not respond, or refused the request.
    pub async fn status(&self) -> Result<MemberStatus, Error> {
        self.unary("/etcdserverpb.Maintenance/Status", Empty {}).await
    }

    /// Returns the number of members of the cluster.
    ///
    /// # Errors
    /// If etcd did not respond, or refused the request.
    pub async fn member_count(&self) -> Result<usize, Error> {
        let list: MemberListResponse = self.unary(MEMBER_LIST, Empty {}).await?;
        Ok(list.members.len())
    }

    /// Returns the number of members that count towards a quorum, which excludes learners.
    ///
    /// # Errors
    /// If etcd did not respond, or rejected the request.
    pub async fn voter_count(&self) -> Result<usize, Error> {
        let list: MemberListResponse = self.unary(MEMBER_LIST, Empty {}).await?;
        Ok(list.members.iter().filter(|member| !member.is_learner).count())
    }
}
