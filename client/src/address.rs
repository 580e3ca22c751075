//! Node addresses as people write them.

use weft_proto::link::{DEFAULT_PORT, with_port};

/// Why a text is not the address of a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The host or the port is missing or invalid.
    #[error("expected HOST:PORT, such as 127.0.0.1:7400, or HOST for port {DEFAULT_PORT}")]
    Malformed,
    /// A URL whose scheme is neither `http` nor `https`.
    #[error("a node's address cannot have the scheme `{0}://`: give HOST:PORT")]
    Scheme(String),
    /// A path, query or fragment follows the port.
    #[error("a node's address cannot have a path or a query: remove `{0}`")]
    Path(String),
    /// A user name precedes the host.
    #[error("a node's address cannot have a user name, since the credential names the user: give HOST:PORT")]
    User,
}

/// Normalises `HOST`, `HOST:PORT`, or an `http` or `https` URL of either, to `host:port`. The default port is 7400.
///
/// The scheme has no effect: a connection uses TLS if it has a credential.
pub fn parse_address(text: &str) -> Result<String, AddressError> {
    let text = text.trim();
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    if !scheme.eq_ignore_ascii_case("http") && !scheme.eq_ignore_ascii_case("https") {
        return Err(AddressError::Scheme(scheme.into()));
    }

    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    if authority.contains('@') {
        return Err(AddressError::User);
    }
    if !path.trim_start_matches('/').is_empty() {
        return Err(AddressError::Path(path.into()));
    }

    let addr = with_port(authority, DEFAULT_PORT).to_ascii_lowercase();
    match addr.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse().is_ok_and(|port: u16| port != 0) => Ok(addr),
        _ => Err(AddressError::Malformed),
    }
}

/// Parses a comma-separated list, which may have empty items but must have an address.
pub(crate) fn parse_list(list: &str) -> Result<Vec<String>, AddressError> {
    let items = list.split(',').filter(|item| !item.trim().is_empty());
    let addrs = items.map(parse_address).collect::<Result<Vec<_>, _>>()?;
    if addrs.is_empty() { Err(AddressError::Malformed) } else { Ok(addrs) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_the_same_as_its_host_and_port() {
        for text in ["a:1", "http://a:1", "https://a:1", "HTTP://A:1", "Https://a:1/", " http://a:1/ ", "a:1/"] {
            assert_eq!(parse_address(text).as_deref(), Ok("a:1"), "{text}");
        }

        let list = parse_list("https://a , http://[::1]/ ,b:2,").expect("valid");
        assert_eq!(list, ["a:7400", "[::1]:7400", "b:2"]);
    }

    #[test]
    fn the_error_names_the_part_that_is_wrong() {
        for (text, error) in [
            ("http://a:1/Data/x", AddressError::Path("/Data/x".into())),
            ("a/data", AddressError::Path("/data".into())),
            ("http://a:1?x=1", AddressError::Path("?x=1".into())),
            ("s3://a:1", AddressError::Scheme("s3".into())),
            ("http://anna@a:1", AddressError::User),
            ("http://", AddressError::Malformed),
            ("http://a:/", AddressError::Malformed),
        ] {
            assert_eq!(parse_address(text), Err(error), "{text}");
        }
    }
}
