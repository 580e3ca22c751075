//! The address of a client behind trusted reverse proxies.
//!
//! Each proxy appends its peer to `X-Forwarded-For`. The client is the last entry that is no trusted proxy; it may have
//! written the earlier ones itself.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use http::HeaderMap;

/// An IP address, or a range in CIDR notation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Network {
    address: IpAddr,
    host_bits: u32,
}

/// An extension of each request: the other end of its connection, which may be a proxy.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct DirectPeer {
    /// Its address.
    pub address: SocketAddr,
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Network, String> {
        let invalid = || String::from("give an IP address, or a range such as 10.0.0.0/24");
        let mut parts = text.trim().splitn(2, '/');
        let Some(Ok(address)) = parts.next().map(str::parse::<IpAddr>) else { return Err(invalid()) };

        let width: u32 = if address.is_ipv4() { 32 } else { 128 };
        match parts.next().map_or(Ok(width), str::parse::<u32>) {
            Ok(prefix) if prefix <= width => Ok(Network { address, host_bits: width - prefix }),
            _ => Err(invalid()),
        }
    }
}

impl Network {
    fn contains(&self, address: IpAddr) -> bool {
        (bits(self.address) ^ bits(address)).leading_zeros() + self.host_bits >= u128::BITS
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// A proxy that names no valid address counts as the client.
pub(crate) fn client(trusted: &[Network], peer: SocketAddr, headers: &HeaderMap) -> SocketAddr {
    let mut nearest = peer;
    for line in headers.get_all("x-forwarded-for").iter().rev() {
        for entry in String::from_utf8_lossy(line.as_bytes()).rsplit(',').map(str::trim) {
            let bare = entry.trim_matches(['[', ']']).parse::<IpAddr>().map(|address| SocketAddr::new(address, 0));
            match bare.or_else(|_| entry.parse::<SocketAddr>()) {
                Ok(further) if trusted.iter().any(|network| network.contains(nearest.ip())) => nearest = further,
                _ => return nearest,
            }
        }
    }
    nearest
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn only_trusted_proxies_name_the_client() {
        let trusted = ["10.0.0.0/24", "::1"].map(|text| text.parse::<Network>().unwrap());
        let seen = |peer: &str, lines: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append("x-forwarded-for", HeaderValue::from_static(line));
            }
            client(&trusted, SocketAddr::new(peer.parse().unwrap(), 1), &headers).ip().to_string()
        };

        assert_eq!(seen("10.0.1.1", &["192.0.2.1"]), "10.0.1.1");
        assert_eq!(seen("10.0.0.1", &[]), "10.0.0.1");
        assert_eq!(seen("10.0.0.1", &["192.0.2.1, unknown"]), "10.0.0.1");
        assert_eq!(seen("::ffff:10.0.0.1", &["192.0.2.9, 192.0.2.1:80", "10.0.0.255"]), "192.0.2.1");
        assert_eq!(seen("::1", &["[2001:db8::1]:80"]), "2001:db8::1");
        for text in ["", "proxy", "10.0.0.0/33", "10.0.0.0/"] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
