//! Where a request came from. [`Event`] cannot gain a field, so an origin is stored as text in its `detail`,
//! where older clients show it too.

use std::fmt;
use std::ops::Range;

use super::{Event, MAX_TEXT, action};

/// The longest value, in bytes.
const MAX_VALUE: usize = 64;

/// The way by which a request reached the cluster. A field is empty if it is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Origin {
    /// Such as `mount` or `s3`, as the client states it.
    pub protocol: String,
    /// The id of the access key, as the gateway states it.
    pub access_key: String,
    /// The user's IP address. The node has seen it, unless there is a `gateway`, which then states it.
    pub address: String,
    /// The gateway's IP address, as the node has seen it.
    pub gateway: String,
}

impl Origin {
    /// The reverse of `to_string`. It skips what is malformed.
    pub fn parse(text: &str) -> Origin {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".:-_".contains(&byte);
        let mut origin = Origin::default();
        for (name, value) in text.split(' ').filter_map(|pair| pair.split_once('=')) {
            let field = match name {
                "protocol" => &mut origin.protocol,
                "key" => &mut origin.access_key,
                "address" => &mut origin.address,
                "gateway" => &mut origin.gateway,
                _ => continue,
            };
            if value.len() <= MAX_VALUE && value.bytes().all(is_plain) {
                *field = value.into();
            }
        }
        origin
    }

    /// Adds the address of the connection to a client's statement, which cannot hide it.
    #[must_use]
    pub fn seen_from(mut self, peer: String) -> Origin {
        if self.protocol.is_empty() {
            self.protocol = "native".into();
        }
        match self.address.is_empty() {
            true => Origin { address: peer, gateway: String::new(), ..self },
            false => Origin { gateway: peer, ..self },
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "protocol={}", self.protocol)?;
        for (name, value) in [("key", &self.access_key), ("address", &self.address), ("gateway", &self.gateway)] {
            if !value.is_empty() {
                write!(f, " {name}={value}")?;
            }
        }
        Ok(())
    }
}

impl Event {
    /// Adds the text of an [`Origin`], if events with this action have one.
    #[must_use]
    pub fn with_origin(mut self, origin: &str) -> Event {
        if origin.is_empty() {
            return self;
        }

        if self.ends_with_origin() {
            let suffix = format!(" [{origin}]");
            self.detail.truncate(self.detail.floor_char_boundary(MAX_TEXT.saturating_sub(suffix.len())));
            self.detail.push_str(&suffix);
        } else if self.is_change() {
            self.detail = format!("[{origin}] {}", self.detail);
        }
        self
    }

    /// Removes the origin from `detail`, and returns it.
    pub fn take_origin(&mut self) -> Origin {
        let range = self.origin_range().unwrap_or_default();
        let text: String = self.detail.drain(range).collect();
        Origin::parse(text.trim_matches([' ', '[', ']']))
    }

    pub(super) fn origin_range(&self) -> Option<Range<usize>> {
        if self.ends_with_origin() {
            self.detail.rfind(" [protocol=").map(|start| start..self.detail.len())
        } else if self.is_change() && self.detail.starts_with("[protocol=") {
            self.detail.find("] ").map(|end| 0..end + 2)
        } else {
            None
        }
    }

    /// A user's words must not pass for an origin. Other changes may end in some, and so begin with their origin. A
    /// search consists of them, and has none.
    fn ends_with_origin(&self) -> bool {
        const CHANGES: [&str; 5] =
            ["release-published", "release-retired", "release-deleted", "alias-set", "alias-removed"];
        if self.is_change() { CHANGES.contains(&self.action.as_str()) } else { self.action != action::SEARCH }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_survives_a_long_detail_and_always_has_the_peer() {
        let origin = Origin::parse("protocol=s3 key=a]b address=::1 gateway=10.0.0.9").seen_from("10.0.0.1".into());
        assert_eq!(origin.to_string(), "protocol=s3 address=::1 gateway=10.0.0.1");

        let event = Event { action: action::READ.into(), detail: "é".repeat(MAX_TEXT), ..Event::default() };
        let mut event = event.with_origin(&origin.to_string()).bounded();
        assert_eq!(Event { action: action::SEARCH.into(), ..event.clone() }.take_origin(), Origin::default());
        assert_eq!(event.take_origin(), origin);
        assert!(event.detail.ends_with('é'));
    }

    #[test]
    fn a_reason_does_not_pass_for_an_origin() {
        let detail = "request 1: why [protocol=s3]".into();
        let plain = Event { action: "access-requested".into(), detail, ..Event::default() };
        for (origin, protocol) in [("", ""), ("protocol=console", "console")] {
            let mut event = plain.clone().with_origin(origin);
            assert_eq!(event.take_origin().protocol, protocol);
            assert_eq!(event, plain);
        }
    }
}
