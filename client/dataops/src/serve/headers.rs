//! What a proxy does to headers (RFC 9110, section 7.6, and RFC 7239). Pure.

use std::net::IpAddr;

use http::{HeaderMap, HeaderValue, header};

/// Those that describe one connection. hyper handles `Transfer-Encoding`.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "expect",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "upgrade",
];

pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed: Vec<String> = listed.flat_map(|value| value.split(',')).map(|name| name.trim().to_string()).collect();
    for name in listed.iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Tells the model server where a request came from. What earlier proxies have said stays in front.
pub(super) fn add_forwarding(headers: &mut HeaderMap, peer: IpAddr, is_tls: bool) {
    let scheme = if is_tls { "https" } else { "http" };
    let node = match peer.to_canonical() {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("\"[{ip}]\""),
    };

    extend(headers, "via", "1.1 weft");
    extend(headers, "forwarded", &format!("for={node};proto={scheme}"));
    extend(headers, "x-forwarded-for", &peer.to_canonical().to_string());
    headers.entry("x-forwarded-proto").or_insert(HeaderValue::from_static(scheme));
}

/// In one line, since many servers read only the first of several.
fn extend(headers: &mut HeaderMap, name: &'static str, item: &str) {
    let items: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).chain([item.as_bytes()]).collect();
    let value = HeaderValue::from_bytes(&items.join(&b", "[..])).expect("each item is a valid value");
    headers.insert(name, value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_for_a_proxy_stay_behind_and_the_caller_is_named() {
        let given = [("connection", "x-a"), ("x-a", "1"), ("proxy-authorization", "Basic x"), ("via", "1.1 lb")];
        let pair = |(name, value)| (header::HeaderName::from_static(name), HeaderValue::from_static(value));
        let mut headers: HeaderMap = given.into_iter().map(pair).collect();

        remove_hop_by_hop(&mut headers);
        assert_eq!(headers.len(), 1);
        add_forwarding(&mut headers, "::1".parse().unwrap(), true);
        assert_eq!([&headers["via"], &headers["forwarded"]], ["1.1 lb, 1.1 weft", "for=\"[::1]\";proto=https"]);
    }
}
