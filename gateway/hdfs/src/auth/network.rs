//! Ranges of IP addresses.

use quarry_common::{Code, Error, typed};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// A range of IP addresses, written as `10.0.0.0/8`, or as a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix_len: u32,
}

/// Returns an address as a number, and its width in bits.
fn bits(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_bits().into(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}

impl Network {
    /// Returns the loopback networks of IPv4 and IPv6.
    pub fn loopback() -> Vec<Network> {
        let networks: [(IpAddr, u32); 2] = [
            (Ipv4Addr::new(127, 0, 0, 0).into(), 8),
            (Ipv6Addr::LOCALHOST.into(), 128),
        ];
        let network = |(address, prefix_len)| Network {
            address,
            prefix_len,
        };
        networks.map(network).into()
    }

    /// Returns whether the network includes an address. An IPv4-mapped address counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        let (own, width) = bits(self.address);
        let (other, other_width) = bits(address.to_canonical());
        let differing = (own ^ other).checked_shr(width - self.prefix_len);
        width == other_width && differing.unwrap_or(0) == 0
    }
}

impl FromStr for Network {
    type Err = Error;

    fn from_str(text: &str) -> Result<Network, Error> {
        let clean = typed::clean(text);
        let parse = |text: &str| {
            let (address, prefix_len) = match text.split_once('/') {
                Some((address, len)) => (address, Some(len.trim().parse().ok()?)),
                None => (text, None),
            };
            let address = address.trim().trim_matches(['[', ']']);
            let address = address.parse::<IpAddr>().ok()?.to_canonical();
            let (_, width) = bits(address);
            let prefix_len = prefix_len.unwrap_or(width);
            (prefix_len <= width).then_some(Network {
                address,
                prefix_len,
            })
        };
        parse(&clean).ok_or_else(|| {
            let text = format!(
                "invalid network '{clean}': expected an IP address with an optional prefix length, such as 10.0.0.0/8"
            );
            Error::new(Code::Configuration, text)
        })
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_contains_exactly_the_addresses_with_its_prefix() {
        for (network, address, expected) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            (" 10.0.0.0/8\r\n", "::ffff:10.0.0.1", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("10.0.0.0/8", "::a00:1", false),
            ("10.1.2.3", "10.1.2.3", true),
            ("10.1.2.3", "10.1.2.2", false),
            ("0.0.0.0/0", "10.1.2.3", true),
            ("::/0", "fd00::1", true),
            ("::/0", "10.1.2.3", false),
            ("fd00::/16", "fd01::", false),
        ] {
            let parsed: Network = network.parse().unwrap();
            let found = parsed.contains(address.parse().unwrap());
            assert_eq!(found, expected, "{address} in {network}");
            assert_eq!(parsed.to_string().parse::<Network>().unwrap(), parsed);
        }
        for text in ["", "10.0.0.0/33", "10.0.0.0/", "10/8", "::/129", "host"] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
