//! The real disk budgets and the real conversion queue, against model disks of 150 MB/s and 8 ms.
//!
//! Each test runs for seconds or minutes of virtual time, and prints its rates extrapolated to days.

mod disks;
mod jobs;

use disks::Site;
use jobs::{convert, fill};
use std::time::Duration;

const LIGHT: u64 = 10;
const HEAVY: u64 = 100;
const MINUTE: Duration = Duration::from_secs(60);

fn site(hosts: usize, load: u64) -> Site {
    Site {
        hosts,
        disks_per_host: 12,
        is_one_machine: false,
        load,
        idle_hosts: 0,
    }
}

fn check_filling(hosts: usize) {
    let rates = fill(site(hosts, LIGHT), 1, MINUTE / 2);
    let days = 95.0 / rates.terabytes_per_day;
    println!("{hosts} hosts, light load: 95 TB fill in {days:.1} days");
    assert!(days <= 3.0);
}

fn check_conversion(hosts: usize, hung_host: Option<usize>, time: Duration) {
    let rates = convert(site(hosts, LIGHT), hung_host, time);
    let (each, hung) = (
        rates.terabytes_per_day / hosts as f64,
        hung_host.iter().count(),
    );
    println!(
        "{hosts} hosts ({hung} hung), light load: {each:.1} TB converted per host and day, clients keep {:.2}",
        rates.client_ratio
    );
    assert!(each >= 2.0);
}

/// Half of the hosts are new, so that moves concern nearly every disk.
fn check_clients(site: Site, time: Duration) {
    for (work, rates) in [
        ("moves", fill(site, site.hosts / 2, time)),
        ("conversion", convert(site, None, time)),
    ] {
        let (ratio, each) = (
            rates.client_ratio,
            rates.terabytes_per_day / site.hosts as f64,
        );
        println!(
            "{site:?}: clients keep {ratio:.2} beside {work} of {each:.3} TB per host and day"
        );
        assert!(ratio >= 0.8 && each > 0.0);
    }
}

#[test]
fn a_new_host_fills_in_three_days_beside_light_load() {
    check_filling(20);
    check_filling(200);
}

#[test]
fn conversion_does_two_terabytes_per_host_and_day() {
    check_conversion(20, None, MINUTE);
    check_conversion(200, None, MINUTE / 6);
}

#[test]
fn a_hung_host_holds_up_only_its_own_conversions() {
    // Long enough for its chunks to fill the queue.
    check_conversion(20, Some(3), 6 * MINUTE);
}

#[test]
fn clients_keep_most_of_their_rate_at_any_load() {
    for load in [30, 50, HEAVY] {
        check_clients(site(10, load), MINUTE);
    }
}

#[test]
fn idle_disks_yield_to_the_clients_of_their_sources() {
    check_clients(
        Site {
            idle_hosts: 5,
            ..site(10, HEAVY)
        },
        MINUTE,
    );
}

#[test]
fn disks_on_one_device_yield_to_the_clients_of_all() {
    for disks_per_host in [1, 10] {
        check_clients(
            Site {
                disks_per_host,
                is_one_machine: true,
                ..site(10, HEAVY)
            },
            30 * MINUTE,
        );
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn the_rates_hold_on_a_large_site() {
        check_filling(500);
        check_conversion(500, None, MINUTE / 3);
        check_clients(site(100, HEAVY), MINUTE);
    }
}
