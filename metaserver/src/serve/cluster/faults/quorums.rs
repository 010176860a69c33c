//! Works out whether the metadata stays available without the computers of some dataservers.

use crate::controller::computers::listed;
use crate::serve::cluster::ClusterService;
use quarry_common::Result;
use quarry_common::ids::ServerId;
use quarry_metaserver_state::engine::sharding::shard_table;

/// A quorum that would end.
pub(in crate::serve::cluster) struct QuorumLoss {
    pub text: String,
    /// Whether it would hold if all other metaservers were in service.
    pub is_avoidable: bool,
}

impl ClusterService {
    /// The voters of each shard.
    pub(super) fn voters_of_shards(&self) -> Result<Vec<Vec<ServerId>>> {
        let first = self.voters().into_iter().map(|(id, _)| id).collect();
        let others = shard_table::table(&*self.kv)?.shards.into_iter().skip(1);
        Ok(std::iter::once(first)
            .chain(others.map(|shard| shard.members))
            .collect())
    }

    /// The first quorum that ends without the computers of these dataservers and racks. Those in maintenance count as
    /// down.
    pub(in crate::serve::cluster) async fn quorum_loss(
        &self,
        servers: &[ServerId],
        racks: &[String],
    ) -> Result<Option<QuorumLoss>> {
        let map = self.map();
        let beside = |id: &ServerId| {
            self.faults()
                .computers
                .metaservers_beside(&map.topology, *id)
        };
        let named = map
            .topology
            .servers
            .iter()
            .filter(|(id, server)| servers.contains(id) || racks.contains(&server.rack));
        let lost: Vec<ServerId> = named.flat_map(|(id, _)| beside(id)).collect();
        if lost.is_empty() {
            return Ok(None);
        }
        let mut absent: Vec<ServerId> = self
            .maintenance_windows()?
            .keys()
            .flat_map(beside)
            .collect();
        let members = self.metaservers().await?.into_iter();
        absent.extend(
            members
                .filter(|member| member.standing.as_ref().is_none_or(|log| log.is_new))
                .map(|member| member.id),
        );
        let loss = |(shard, voters): (usize, &Vec<ServerId>)| {
            let (lost, others): (Vec<ServerId>, Vec<ServerId>) =
                voters.iter().partition(|id| lost.contains(id));
            let (others, left): (Vec<ServerId>, Vec<ServerId>) =
                others.iter().partition(|id| absent.contains(id));
            let votes_for = |one: &ServerId| {
                left.iter()
                    .filter(|other| !self.faults().failure_reports.separate(*one, **other))
                    .count()
            };
            if lost.is_empty() || left.iter().any(|one| 2 * votes_for(one) > voters.len()) {
                return None;
            }
            let group =
                if shard == 0 { "the metaservers".to_owned() } else { format!("shard {shard}") };
            let mut text = format!(
                "{group} would have no quorum without {} on the same machine",
                listed("metaserver", &lost)
            );
            if 2 * left.len() > voters.len() {
                text += &format!(
                    ", because {} cannot reach each other",
                    listed("metaserver", &left)
                );
            } else if !others.is_empty() {
                text += &format!(
                    ", with {} down or in maintenance",
                    listed("metaserver", &others)
                );
            }
            Some(QuorumLoss {
                text,
                is_avoidable: 2 * lost.len() < voters.len(),
            })
        };
        Ok(self.voters_of_shards()?.iter().enumerate().find_map(loss))
    }
}
