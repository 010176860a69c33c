//! Decides whether a cluster that is starting accepts writes.

use quarry_common::wire::meta::{Liveness, Status};

/// Describes the first unmet condition for readiness of a cluster with this many dataservers, if any.
pub fn missing(status: &Status, dataservers: usize) -> Option<String> {
    let heard = status
        .servers
        .iter()
        .filter(|server| server.heard_ms_ago.is_some() || server.disks.is_empty());
    if heard.count() < dataservers {
        return Some("not all dataservers have registered".into());
    }
    let mut disks = status.servers.iter().flat_map(|server| &server.disks);
    if !disks.any(|disk| disk.serves == Liveness::Up) {
        return Some("no disk is up".into());
    }
    let unplaced = |(id, pool, counts): &(
        _,
        quarry_common::map::Pool,
        quarry_common::wire::meta::admin::PgCounts,
    )| {
        let placed = counts.clean + counts.crowded + counts.degraded;
        (counts.unwritable > 0 || placed == 0)
            .then(|| format!("pool {id} '{}' accepts no writes yet", pool.name))
    };
    // Clients write to the first pool.
    match status.pools.first() {
        None => Some("no pool exists yet".into()),
        Some(first) => unplaced(first),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::healthy;

    #[test]
    fn ready_needs_all_dataservers_and_writable_pools() {
        let mut status = healthy().report;
        assert_eq!(missing(&status, 1), None);
        status.pools[0].2.unwritable = 1;
        assert!(missing(&status, 1).unwrap().contains("no writes"));
        status.servers[0].heard_ms_ago = None;
        assert!(missing(&status, 1).unwrap().contains("registered"));
    }
}
