//! Acquires, renews and ends write leases.

use crate::client::Client;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::Result;
use quarry_common::ids::{InodeId, Uid, Version};
use quarry_common::wire::meta::{
    Attr, CallKey, GatewayAnswer, GatewayOp, GatewayRead, GatewayReply, Layout, LeaseOp, NewMode,
    Op, OpReply, WriteLease,
};
use std::time::Duration;

impl Client {
    /// Creates an empty file with a write lease for `holder`. With `replace`, an existing file is unlinked in the same
    /// step. Repeating `call` while the lease lasts returns the same file and lease.
    ///
    /// # Errors
    /// `Exists`, `AccessDenied`.
    pub async fn create_leased(
        &self,
        (parent, name): (InodeId, &[u8]),
        mode: impl Into<NewMode>,
        replace: bool,
        layout: Option<Layout>,
        (holder, call): (&str, CallKey),
    ) -> Result<(Attr, WriteLease)> {
        let name = name.to_vec();
        let mode = mode.into();
        let holder = holder.to_owned();
        self.leased(LeaseOp::Create {
            parent,
            name,
            mode,
            replace,
            layout,
            holder,
            call,
        })
        .await
    }

    /// Acquires the write lease of a file. Repeating `call` while the lease lasts returns the same lease.
    ///
    /// # Errors
    /// `Busy` if the file is leased, even to the same holder; `AccessDenied`.
    pub async fn acquire_lease(
        &self,
        inode: InodeId,
        (holder, call): (&str, CallKey),
    ) -> Result<(Attr, WriteLease)> {
        let holder = holder.to_owned();
        self.leased(LeaseOp::Acquire {
            inode,
            holder,
            call,
        })
        .await
    }

    async fn leased(&self, op: LeaseOp) -> Result<(Attr, WriteLease)> {
        let reply = self.mutate(Op::Lease(op)).await?;
        expect_reply!(reply, OpReply::Leased { attr, lease } => (attr, *lease), "a write lease")
    }

    /// Ends the user's own lease.
    ///
    /// # Errors
    /// `Stale` if it has already ended, or the file was removed.
    pub async fn release_lease(&self, inode: InodeId, generation: Version) -> Result<Attr> {
        self.ended(LeaseOp::Release { inode, generation }).await
    }

    /// Ends the file's lease if it has one, or only the one of `generation`. Its holder can commit nothing afterwards,
    /// so the returned length is final.
    ///
    /// # Errors
    /// `AccessDenied` unless the user may write the file.
    pub async fn revoke_lease(&self, inode: InodeId, generation: Option<Version>) -> Result<Attr> {
        self.ended(LeaseOp::Revoke { inode, generation }).await
    }

    async fn ended(&self, op: LeaseOp) -> Result<Attr> {
        let reply = self.mutate(Op::Lease(op)).await?;
        expect_reply!(reply, OpReply::Attr(attr) => attr, "attributes")
    }

    /// Returns the write lease of a file.
    ///
    /// # Errors
    /// `Stale` if the file is gone.
    pub async fn write_lease(&self, inode: InodeId) -> Result<Option<WriteLease>> {
        let reply = self.gateway_read(GatewayRead::Lease(inode)).await?;
        expect_reply!(reply, GatewayAnswer::Lease(lease) => lease, "a write lease")
    }

    /// Like [`Client::write_lease`], before the holder starts a block. A file without a stored layout has blocks of
    /// `default_len` bytes.
    ///
    /// # Errors
    /// `QuotaExceeded` if a quota has no space for a whole block; `Stale` if the file is gone.
    pub async fn write_lease_for_block(
        &self,
        inode: InodeId,
        default_len: u64,
    ) -> Result<Option<WriteLease>> {
        let read = GatewayRead::LeaseForBlock { inode, default_len };
        let reply = self.gateway_read(read).await?;
        expect_reply!(reply, GatewayAnswer::Lease(lease) => lease, "a write lease")
    }

    /// Reports that a holder of leases is alive. This writes nothing to the log.
    ///
    /// # Errors
    /// `NotPermitted` unless the user of the client file is a gateway or an admin.
    pub async fn renew_leases(&self, uid: Uid, holder: &str) -> Result<()> {
        let holder = holder.to_owned();
        self.gateway_request(GatewayOp::Renew { uid, holder })
            .await
            .map(drop)
    }

    /// Returns the time since a lease was acquired or renewed, or since the leader changed if that is less. Leases do
    /// not expire by themselves: the caller decides when to revoke one.
    ///
    /// # Errors
    /// `NotPermitted` unless the user of the client file is a gateway or an admin.
    pub async fn lease_idle_time(&self, lease: &WriteLease) -> Result<Duration> {
        match self.gateway_request(GatewayOp::Idle(lease.clone())).await? {
            GatewayReply::Idle { milliseconds } => Ok(Duration::from_millis(milliseconds)),
            _ => Err(unexpected("the idle time of a lease")),
        }
    }
}
