//! Support for gateways that keep no state of their own. All of it needs feature level 2.

mod key_listing;
mod leases;
mod locations;
mod writer;

pub use locations::HostShare;
pub use writer::{Commit, LeasedWriter};

use super::Client;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::{
    AdminOp, CallKey, Expectation, GATEWAY_READS_MAX, GatewayAnswer, GatewayInfo, GatewayOp,
    GatewayRead, GatewayReply, Layout, Op, OpReply, Read, ReadReply,
};

impl Client {
    #[doc(hidden)]
    pub async fn gateway_read(&self, read: GatewayRead) -> Result<GatewayAnswer> {
        let view = self.view();
        let reply = self.read(Read::Gateway { view, read }).await?;
        expect_reply!(reply, ReadReply::Gateway(answer) => answer, "an answer for a gateway")
    }

    #[doc(hidden)]
    pub async fn gateway_request(&self, op: GatewayOp) -> Result<GatewayReply> {
        let reply = self.admin(AdminOp::Gateway(op)).await?;
        expect_reply!(reply, AdminReply::Gateway(reply) => reply, "a reply for a gateway")
    }

    /// Applies operations atomically, unless the user's call `key` was applied in the last ten minutes by any client.
    /// Returns their replies, or `None` for such a repetition. A call that fails can be made again.
    ///
    /// # Errors
    /// Those of the operations; `Changed` if an expectation does not hold.
    pub async fn mutate_once(
        &self,
        key: CallKey,
        expectations: Vec<Expectation>,
        ops: Vec<Op>,
    ) -> Result<Option<Vec<OpReply>>> {
        match self
            .mutate(Op::Once {
                key,
                expectations,
                ops,
            })
            .await?
        {
            OpReply::List(replies) => Ok(Some(replies)),
            OpReply::Nothing => Ok(None),
            _ => Err(unexpected("the results of a call")),
        }
    }

    /// Returns whether [`Client::mutate_once`] has applied the user's call `key`. Ask this when a retried call fails
    /// before it gets that far, for example because its first attempt removed the file.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn was_applied(&self, key: CallKey) -> Result<bool> {
        let reply = self.gateway_read(GatewayRead::Applied(key)).await?;
        expect_reply!(reply, GatewayAnswer::Applied(is_applied) => is_applied, "the state of a call")
    }

    /// Returns the layout of each file that has one. Only a file with extended attributes can.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn layouts(&self, inodes: &[InodeId]) -> Result<Vec<Option<Layout>>> {
        let mut all = Vec::with_capacity(inodes.len());
        for some in inodes.chunks(GATEWAY_READS_MAX) {
            match self
                .gateway_read(GatewayRead::Layouts(some.to_vec()))
                .await?
            {
                GatewayAnswer::Layouts(layouts) if layouts.len() == some.len() => {
                    all.extend(layouts)
                }
                _ => return Err(unexpected("the layouts of files")),
            }
        }
        Ok(all)
    }

    /// Returns the gateways that have announced themselves to the current leader in the last ten seconds.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn gateways(&self) -> Result<Vec<GatewayInfo>> {
        self.listed_gateways(GatewayOp::List).await
    }

    /// Announces a gateway, and returns [all of them](Client::gateways). An S3 gateway gets only itself.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is a gateway or an admin.
    pub async fn announce_gateway(&self, gateway: GatewayInfo) -> Result<Vec<GatewayInfo>> {
        self.listed_gateways(GatewayOp::Announce(gateway)).await
    }

    /// Removes a gateway from the list.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is a gateway or an admin.
    pub async fn withdraw_gateway(&self, gateway: GatewayInfo) -> Result<()> {
        self.listed_gateways(GatewayOp::Withdraw(gateway))
            .await
            .map(drop)
    }

    async fn listed_gateways(&self, op: GatewayOp) -> Result<Vec<GatewayInfo>> {
        let reply = self.gateway_request(op).await?;
        expect_reply!(reply, GatewayReply::Gateways(gateways) => gateways, "a list of gateways")
    }

    /// Returns the secret that all gateways share, for short-lived tokens. It changes when the cluster's keys are
    /// rotated.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is a gateway or an admin.
    pub async fn gateway_secret(&self) -> Result<[u8; 32]> {
        self.secret(GatewayOp::Secret).await
    }

    /// Returns a MAC of `message` that only `user` and those who may act as that user can obtain, for long-lived
    /// tokens. It changes when the user is revoked.
    ///
    /// # Errors
    /// `NotPermitted` for any other caller; `NotFound` if there is no such user.
    pub async fn sign_for_user(&self, user: &str, message: &[u8]) -> Result<[u8; 32]> {
        let user = user.to_owned();
        let message = message.to_vec();
        self.secret(GatewayOp::Sign { user, message }).await
    }

    async fn secret(&self, op: GatewayOp) -> Result<[u8; 32]> {
        let reply = self.gateway_request(op).await?;
        expect_reply!(reply, GatewayReply::Secret(secret) => secret, "a secret")
    }
}
