//! Brings the dataservers into a restored cluster's incarnation.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::shards::map_copy::Request;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::wire::meta::CommittedChunk;
use quarry_common::wire::meta::recovery::{Incarnation, Orders, REFERENCED_CHUNKS_MAX};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::recovery::Change;
use quarry_metaserver_state::machine::command::Action;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// The leader's response to the incarnation that a dataserver has followed.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Accept,
    /// An earlier restore has used this cluster's number, or a higher one.
    Renumber(u16),
    /// A later restore has replaced this cluster.
    Refuse,
}

fn judge(own: Incarnation, known: Option<Incarnation>) -> Verdict {
    match known {
        Some(known) if known.restored_at > own.restored_at => Verdict::Refuse,
        Some(known) if known.restored_at < own.restored_at && known.number >= own.number => {
            Verdict::Renumber(known.number.saturating_add(1))
        }
        Some(_) | None => Verdict::Accept,
    }
}

impl ClusterService {
    pub(super) async fn follow(&self, peer: &Peer, known: Option<Incarnation>) -> Result<Orders> {
        let server = peer.dataserver()?;
        match judge(self.last_restore()?.incarnation, known) {
            Verdict::Accept => {}
            Verdict::Renumber(number) => {
                tracing::warn!(
                    "dataserver {server} has followed an earlier restore: continuing as incarnation {number}"
                );
                self.change_map(Action::Recovery(Change::Renumber(number)))
                    .await?;
            }
            Verdict::Refuse => {
                let text = format!(
                    "dataserver {server} follows a later restore of the metadata: stop this metaserver, or check its \
                     clock and restore again"
                );
                self.health().handle_introduced(
                    server,
                    Some(text.clone()),
                    std::time::Instant::now(),
                );
                return Err(Error::new(Code::Unreachable, text));
            }
        }
        let restore = self.last_restore()?;
        peer.incarnation
            .store(restore.incarnation.number, Ordering::Release);
        let map = self.map();
        let own = map.disks_of(server).map(|(disk, _)| disk);
        Ok(Orders {
            incarnation: restore.incarnation,
            held: restore.held,
            new_disks_from: restore.new_disks_from,
            searched: own.filter(|disk| restore.searched.contains(disk)).collect(),
        })
    }

    /// A dataserver reports only on its own disks, and only after a restore.
    pub(super) fn check_searcher(&self, peer: &Peer, disk: DiskId) -> Result<()> {
        let server = peer.dataserver()?;
        self.last_restore()?;
        if self.map().disk(disk)?.0.server == server {
            return Ok(());
        }
        let text = format!("disk {disk} does not belong to dataserver {server}");
        Err(Error::new(Code::NotMember, text))
    }

    /// Which of these chunks are referenced. Fails if one of their shards is silent.
    pub(super) async fn referenced_of(
        &self,
        peer: &Peer,
        chunks: &[(PoolId, ChunkId)],
    ) -> Result<Vec<Option<CommittedChunk>>> {
        peer.dataserver()?;
        if chunks.len() > REFERENCED_CHUNKS_MAX {
            let text = format!(
                "too many chunks in one request: {}, the limit is {REFERENCED_CHUNKS_MAX}",
                chunks.len()
            );
            return Err(Error::malformed(text));
        }
        let mut referenced = BTreeMap::new();
        let replies = self.ask_owners::<Vec<(PoolId, CommittedChunk)>>(chunks, Request::Referenced);
        for reply in replies.await? {
            for (pool, committed) in reply? {
                referenced.insert((pool, committed.chunk), committed);
            }
        }
        let committed = chunks.iter().map(|chunk| referenced.get(chunk).copied());
        Ok(committed.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::time::Nanos;

    #[test]
    fn the_later_restore_wins_and_takes_the_higher_number() {
        let at = |number, time| Incarnation {
            number,
            restored_at: Nanos(time),
        };
        for (known, verdict) in [
            (None, Verdict::Accept),
            (Some(at(1, 10)), Verdict::Accept),
            (Some(at(2, 20)), Verdict::Accept),
            (Some(at(1, 20)), Verdict::Accept),
            (Some(at(2, 10)), Verdict::Renumber(3)),
            (Some(at(7, 10)), Verdict::Renumber(8)),
            (Some(at(1, 30)), Verdict::Refuse),
        ] {
            assert_eq!(judge(at(2, 20), known), verdict, "{known:?}");
        }
    }
}
