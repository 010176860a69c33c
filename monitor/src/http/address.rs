//! Parses the address of a listener.

use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};

/// Parses `IP:PORT` or `HOST:PORT`, also in the form of a URL. A port alone means the loopback address, and `:PORT` all
/// IPv4 addresses.
///
/// # Errors
/// A message that shows the accepted forms.
pub fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    let typed = text.trim().trim_matches(['"', '\'']).trim();
    let url = typed.strip_prefix("http://");
    let bare = match url.or_else(|| typed.strip_prefix("https://")) {
        Some(rest) => rest.split_once('/').map_or(rest, |(address, _)| address),
        None => typed,
    };
    if let Ok(port) = bare.parse::<u16>() {
        return Ok((Ipv4Addr::LOCALHOST, port).into());
    }
    if let Some(Ok(port)) = bare.strip_prefix(':').map(str::parse::<u16>) {
        return Ok((Ipv4Addr::UNSPECIFIED, port).into());
    }
    let found = bare.to_socket_addrs().ok();
    let address = found.and_then(|found| found.min_by_key(SocketAddr::is_ipv6));
    address.ok_or_else(|| {
        format!(
            "invalid address '{}': expected IP:PORT or a resolvable HOST:PORT, such as \
             127.0.0.1:9410, or :9410 for all addresses",
            text.escape_debug()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_accepted_as_people_type_them() {
        for (text, address) in [
            ("9410", "127.0.0.1:9410"),
            (":9410", "0.0.0.0:9410"),
            (" '127.0.0.2:9410'\r\n", "127.0.0.2:9410"),
            ("[::1]:9410", "[::1]:9410"),
            ("http://127.0.0.1:9410/metrics", "127.0.0.1:9410"),
        ] {
            assert_eq!(parse_listen(text).unwrap().to_string(), address);
        }
        for text in ["", "127.0.0.1", "99999", "127.0.0.1:99999", "on"] {
            assert!(
                parse_listen(text).unwrap_err().contains("IP:PORT"),
                "{text}"
            );
        }
    }
}
