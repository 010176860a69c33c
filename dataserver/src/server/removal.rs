//! Notices that a disk is removed from the cluster while its dataserver runs.

use crate::node::Node;
use quarry_common::ids::DiskId;
use std::sync::Arc;

/// Waits until `disk` leaves the cluster map for good.
pub(super) async fn wait(node: &Node, disk: DiskId) {
    let mut maps = node.membership.changes();
    // The map of a restored cluster may lack the disk for a while, which is no removal.
    let mut seen_in = None;
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        let incarnation = Some(map.epoch.incarnation());
        if map.topology.disks.contains_key(&disk) {
            seen_in = incarnation;
        } else if seen_in == incarnation {
            return;
        }
        // The sender lives as long as the node.
        maps.changed().await.ok();
    }
}
