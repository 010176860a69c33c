//! Ends the background work on a disk that is removed from the cluster while its dataserver runs.

use crate::disk::Disk;
use crate::node::Node;
use std::sync::Arc;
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
    let (id, disk, removed) = (disk.identity().disk, disk.clone(), token.clone());
    let watch = async move {
        // The map of a restored cluster may lack the disk for a while, which is no removal.
        let mut seen_in = None;
        loop {
            let map = Arc::clone(&maps.borrow_and_update());
            let incarnation = Some(map.epoch.incarnation());
            if map.topology.disks.contains_key(&id) {
                seen_in = incarnation;
            } else if seen_in == incarnation {
                break;
            }
            if maps.changed().await.is_err() {
                return;
            }
        }
        // If a restore brings the disk back into the map, it must not count as up without its background work.
        disk.take_out_of_service(format!(
            "disk {id} was removed from the cluster: take {} out of this dataserver's configuration and restart it",
            disk.path().display()
        ));
        removed.cancel();
    };
    tasks.spawn(stop.clone().run_until_cancelled_owned(watch));
    token
}
