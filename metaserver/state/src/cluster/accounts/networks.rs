//! Compares the networks of two proxy rules.

use std::net::IpAddr;

/// Returns the address family and the bits of a network's prefix, or `None` if it is malformed.
fn prefix(network: &str) -> Option<String> {
    let mut parts = network.splitn(2, '/');
    let mut bits = match parts.next()?.parse::<IpAddr>().ok()?.to_canonical() {
        IpAddr::V4(address) => format!("4{:032b}", address.to_bits()),
        IpAddr::V6(address) => format!("6{:0128b}", address.to_bits()),
    };
    if let Some(len) = parts.next() {
        bits.truncate(1 + usize::from(len.parse::<u8>().ok()?));
    }
    Some(bits)
}

/// Whether each of the `old` networks lies within a `new` one. An empty list stands for all addresses.
pub(super) fn covers(new: &[String], old: &[String]) -> bool {
    let prefixes = |networks: &[String]| match networks {
        [] => vec!["4".to_owned(), "6".to_owned()],
        _ => networks.iter().filter_map(|text| prefix(text)).collect(),
    };
    let (new, old) = (prefixes(new), prefixes(old));
    old.iter()
        .all(|old| new.iter().any(|new| old.starts_with(new)))
}
