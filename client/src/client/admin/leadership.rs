//! Transfers the leadership of the metaservers.

use crate::client::Client;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::{AdminOp, MetaserverStatus};

/// The limit on attempts to transfer leadership. It stops a successor that keeps losing the election from pausing the
/// clients again and again.
const ATTEMPTS: usize = 3;

impl Client {
    /// Makes the metaserver `to` the leader, or else the follower with the longest log, and returns it once it leads.
    /// Clients wait for about a second meanwhile.
    ///
    /// # Errors
    /// `NotFound` if there is no such metaserver; `Busy` if it is down, has not caught up or loses the election;
    /// `NotPermitted` unless the caller is an administrator; `NotSupported` if it or the leader runs the first release.
    pub async fn transfer_leader(&self, to: Option<ServerId>) -> Result<ServerId> {
        let successor = match to {
            Some(id) => id,
            None => best_follower(&self.metaservers().await?)?,
        };
        for _ in 0..ATTEMPTS {
            let AdminReply::Done = self.admin(AdminOp::TransferLeader(successor)).await? else {
                return Err(unexpected("confirmation of the transfer"));
            };
            let all = self.metaservers().await?;
            if all.iter().any(|one| one.leads && one.id == successor) {
                return Ok(successor);
            }
        }
        let text = format!(
            "metaserver {successor} did not win the election, and another one leads: check its log and its \
             connections to the other metaservers"
        );
        Err(Error::new(Code::Busy, text))
    }
}

fn best_follower(metaservers: &[MetaserverStatus]) -> Result<ServerId> {
    let followers = metaservers.iter().filter(|one| one.votes && !one.leads);
    let fit = followers.filter_map(|one| {
        let progress = one.standing.as_ref().filter(|progress| !progress.is_new)?;
        Some((progress.last_log, one.id))
    });
    fit.max().map(|(_, id)| id).ok_or_else(|| {
        let text = "cannot transfer the leadership: no other metaserver is running and up to date; \
                    start one, or add one with 'quarry metaserver add'";
        Error::new(Code::Busy, text)
    })
}
