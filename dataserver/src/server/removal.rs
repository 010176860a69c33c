//! Ends the background work on a disk that is removed from the cluster while its dataserver runs.

use crate::disk::Disk;
use crate::node::Node;
use quarry_common::map::DiskState;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Returns a token that is cancelled with `stop`, or when `disk` leaves the cluster map for good.
pub(super) fn until_removed(
    node: &Node,
    disk: &Disk,
    stop: &CancellationToken,
    tasks: &TaskTracker,
) -> CancellationToken {
    let (token, mut maps) = (stop.child_token(), node.membership.changes());
    let (id, path, removed) = (disk.identity().disk, disk.path().to_owned(), token.clone());
    let watch = async move {
        // Only a disk that was being drained is removed. The map of a restored cluster may lack others for a while.
        let mut was_leaving = false;
        loop {
            let state = maps
                .borrow_and_update()
                .topology
                .disks
                .get(&id)
                .map(|disk| disk.state);
            match state {
                Some(state) => was_leaving = state != DiskState::In,
                None if was_leaving => break,
                None => {}
            }
            if maps.changed().await.is_err() {
                return;
            }
        }
        tracing::warn!(
            "disk {id} was removed from the cluster: take {} out of this dataserver's configuration and restart it",
            path.display()
        );
        removed.cancel();
    };
    tasks.spawn(stop.clone().run_until_cancelled_owned(watch));
    token
}
