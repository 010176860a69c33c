//! Prints the controller's CPU time for the events of a large site. The times are meaningful in an optimized build.

use super::*;
use quarry_common::codec;
use quarry_common::map::TOPOLOGY_LEN_MAX;
use quarry_common::wire::meta::balance::PoolBalance;

/// Prints the cost of an event, and returns the work that it took.
fn report(site: &mut Site, event: &str) -> [usize; 3] {
    site.settle();
    let work = site.work();
    let [planner, balancer, summary] = std::mem::take(&mut site.cpu).map(|time| time.as_millis());
    println!(
        "{} disks, {event}: planner {planner} ms, balancer {balancer} ms, counts {summary} ms",
        site.livenesses.len()
    );
    work
}

fn check_even(site: &Site) {
    for pool in survey_with(&site.map, &site.summary, &Space::default()) {
        let fills = || pool.disks.iter().map(|disk| disk.target_fill);
        let (least, most) = (fills().min().unwrap(), fills().max().unwrap());
        println!(
            "  pool {}: {} groups, fill from {least} to {most} thousandths",
            pool.name, pool.pg_count
        );
        assert!(most <= PoolBalance::FILL_MAX && pool.limit.is_none());
    }
    let len = codec::encode(&site.map.topology).len();
    println!("  topology: {len} bytes");
    assert!(len < TOPOLOGY_LEN_MAX);
}

#[test]
#[ignore = "slow: scripts/test.sh --long"]
fn a_large_site_is_even_and_its_events_are_cheap() {
    for hosts in [50, 500] {
        let mut site = Site::new(hosts, 12, 25, "6+3");
        site.balance(false);
        let site = &mut site.started();
        report(site, "first placement");
        check_even(site);
        (site.planner, site.summary) = Default::default();
        site.balance(false);
        let [groups, searches, _] = report(site, "new leader");
        assert_eq!(searches, 0);

        let host = site.disks_of(7);
        site.set(&host, Down);
        let [_, searches, _] = report(site, "host down");
        site.change_topology(|topology| {
            topology.disks.get_mut(&host[0]).unwrap().open_number = OpenNumber(2)
        });
        site.set(&host, Up);
        site.settle();
        while site.complete(searches.div_ceil(60)) {
            site.settle();
            site.work();
        }
        report(site, "host back, in 60 epochs");

        site.set_rack(0, Down);
        let [planned, searches, _] = report(site, "rack down");
        assert!(
            planned < groups / 2 && searches < groups / 7,
            "{planned} {searches} of {groups}"
        );
        site.set_rack(0, Up);
        site.settle();
        site.complete(usize::MAX);
        report(site, "rack back");

        site.livenesses.fill(Down);
        for rack in 0..25 {
            site.set_rack(rack, Up);
            site.settle();
        }
        while site.complete(usize::MAX) {
            site.settle();
        }
        report(site, "cold start, rack by rack");

        site.add_hosts(hosts as usize / 10);
        site.balance(false);
        report(site, "expansion by a tenth");
        check_even(site);
    }
}
