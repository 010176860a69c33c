//! Reads and changes a cluster's record of a mirror, and with it the right to write to the target.

use super::refuse;
use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::mirror::{Mirror, MirrorChange, Mirrors, Target};
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{AdminOp, Caller};

pub(super) const TAKEN_OVER: &str = "the mirror was promoted, or another process has taken it over";

/// Lists the mirrors to and from a cluster.
///
/// # Errors
/// `NotSupported` below feature level 3.
pub async fn list(client: &Client) -> Result<Mirrors> {
    let reply = client.admin(AdminOp::Mirrors).await?;
    expect_reply!(reply, AdminReply::Mirrors(mirrors) => mirrors, "a list of mirrors")
}

/// Replaces a record by a function of it and of the cluster's time, and starts again if it changed meanwhile.
pub(super) async fn update(
    client: &Client,
    id: u64,
    change: impl Fn(Option<Mirror>, Nanos) -> Result<Option<Mirror>>,
) -> Result<Option<Mirror>> {
    loop {
        let Mirrors { now, all } = list(client).await?;
        let old = all.into_iter().find(|mirror| mirror.id() == id);
        let expected = old.as_ref().map(|old| old.serial);
        let serial = expected.map_or(0, |serial| serial + 1);
        let record = change(old, now)?.map(|new| Mirror { serial, ..new });
        let change = MirrorChange {
            id,
            expected,
            record: record.clone(),
        };
        match client.admin(AdminOp::ChangeMirror(Box::new(change))).await {
            Err(error) if error.code == Code::Changed => {}
            reply => return reply.map(|_| record),
        }
    }
}

/// A superuser who owns new files as `uid` and `gid`.
pub(super) fn superuser(uid: Uid, gid: Gid) -> Caller {
    Caller {
        uid,
        gids: vec![gid],
        superuser: true,
        opened: Vec::new(),
    }
}

/// Writes to the target of a mirror, for as long as its token is in the record.
#[derive(Clone)]
pub(super) struct Writer {
    pub client: Client,
    pub id: u64,
    pub dir: InodeId,
    pub token: u64,
    /// Whether it promotes the target, so that no later round can repair a file.
    pub is_promoting: bool,
}

impl Writer {
    /// A writer with a new token.
    pub fn new(client: &Client, id: u64, dir: InodeId) -> Writer {
        let mut writer = Writer {
            client: client.clone(),
            id,
            dir,
            token: rand::random(),
            is_promoting: false,
        };
        writer.client = writer.owned_by(Uid(0), Gid(0));
        writer
    }

    /// A client whose new files have this owner.
    pub fn owned_by(&self, uid: Uid, gid: Gid) -> Client {
        let mut caller = superuser(uid, gid);
        caller.add_claim(Claim::Mirror(self.token));
        self.client.act_as(caller)
    }

    /// Splits a record, unless another writer has replaced this one.
    pub fn check(&self, record: Option<Mirror>) -> Result<(Mirror, Target)> {
        match record.and_then(|mut record| record.target.take().map(|target| (record, target))) {
            Some((record, target)) if target.token == self.token => Ok((record, target)),
            _ => refuse(TAKEN_OVER),
        }
    }

    /// Replaces the token, so that no request that is still in flight can take effect.
    pub async fn renew(&mut self) -> Result<()> {
        let next = Writer::new(&self.client, self.id, self.dir);
        self.update(|_, state| state.token = next.token).await?;
        *self = next;
        Ok(())
    }

    pub async fn update(&self, change: impl Fn(&mut Mirror, &mut Target)) -> Result<()> {
        let checked = |record, _| {
            let (mut record, mut target) = self.check(record)?;
            change(&mut record, &mut target);
            record.target = Some(target);
            Ok(Some(record))
        };
        update(&self.client, self.id, checked).await.map(drop)
    }
}
