//! Parsers for the values of the flags. Each accepts surrounding whitespace.

use quarry_command::parse::address::Address;
use quarry_hdfs::Network;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};

/// The port that HDFS clients use if an address has none.
const PORT: u16 = 8020;

/// The default name of the cluster in Hadoop's configuration.
pub const NAME_SERVICE: &str = "quarry";

/// Removes what surrounds a value that was pasted from a file or a URL.
fn bare(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    match text.strip_prefix("hdfs://") {
        Some(authority) => authority.trim_end_matches('/'),
        None => text,
    }
}

/// Parses `HOST:PORT`, `IP` or `PORT`. A port alone is on the loopback interface.
pub fn listen(text: &str) -> Result<SocketAddr, String> {
    let text = bare(text);
    if let Ok(port) = text.parse::<u16>() {
        return Ok((Ipv4Addr::LOCALHOST, port).into());
    }
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok((ip, PORT).into());
    }
    let expected = "expected HOST:PORT, such as 127.0.0.1:8020 or 0.0.0.0:8020";
    let found = text.to_socket_addrs();
    let found = found.map_err(|error| format!("{error}: {expected}"))?;
    // Hadoop's scripts make Java prefer IPv4.
    let first = found.min_by_key(SocketAddr::is_ipv6);
    first.ok_or_else(|| expected.to_owned())
}

/// Parses the `HOST[:PORT]` of a gateway into `HOST:PORT`.
pub fn gateway(text: &str) -> Result<String, String> {
    let address = Address::parse(bare(text), PORT).map_err(|error| error.to_string())?;
    Ok(address.text())
}

/// Checks `HOST[:PORT]`, without adding a port.
pub fn advertised(text: &str) -> Result<String, String> {
    gateway(text).map(|_| bare(text).to_owned())
}

/// Parses the name of a host in the cluster map.
pub fn host(text: &str) -> Result<String, &'static str> {
    match bare(text) {
        "" => Err("expected a host name"),
        name => Ok(name.to_owned()),
    }
}

/// Parses an IP address or a network in CIDR notation.
pub fn network(text: &str) -> Result<Network, String> {
    let parsed = bare(text).parse::<Network>();
    parsed.map_err(|error| error.to_string())
}

/// Parses a name service, which Java must accept as the host of a URI.
pub fn name_service(text: &str) -> Result<String, &'static str> {
    let name = bare(text);
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && !name.ends_with('-')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    if is_valid {
        Ok(name.to_owned())
    } else {
        Err("expected a letter followed by letters, digits and hyphens, such as quarry-2")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_address_listens_beyond_loopback() {
        let parsed = |text| listen(text).map(|address| address.to_string()).ok();
        assert_eq!(parsed(" 9000\r").as_deref(), Some("127.0.0.1:9000"));
        assert_eq!(parsed("0.0.0.0").as_deref(), Some("0.0.0.0:8020"));
        assert_eq!(parsed("[::1]:0").as_deref(), Some("[::1]:0"));
        for bad in ["", "70000", "127.0.0.1:70000", "127.0.0.1:x"] {
            assert_eq!(parsed(bad), None, "{bad}");
        }
    }

    #[test]
    fn pasted_addresses_work_like_clean_ones() {
        for text in ["node-1", " node-1:8020\r\n", "hdfs://node-1:8020/"] {
            assert_eq!(gateway(text).as_deref(), Ok("node-1:8020"), "{text}");
        }
        assert_eq!(advertised(" node-1 ").as_deref(), Ok("node-1"));
        for bad in ["", "0.0.0.0:8020", "node-1:0", "a b"] {
            assert!(gateway(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_name_service_is_a_valid_host_of_a_uri() {
        assert_eq!(name_service("hdfs://prod-2/").as_deref(), Ok("prod-2"));
        for bad in ["", "a_b", "a.b", "a,b", "a:1", "2", "a-", "<a>"] {
            assert!(name_service(bad).is_err(), "{bad}");
        }
    }
}
