//! Fuzzes the core codec: records, commands, replies, cluster maps, keys and mirror frames.

use weft_core::fuzzing;
use weft_core::limits::{MAX_NAME, MAX_XATTR_NAME};
use weft_core::name::{Name, XattrName};

use super::alloc_limit::with_alloc_limit;

/// The encoding is canonical: input that decodes encodes to the same bytes.
pub fn body(data: &[u8]) {
    for (what, bytes) in with_alloc_limit(data.len(), || fuzzing::again(data)) {
        assert_eq!(&bytes[..], data, "a {what} is encoded in two ways");
    }
    fuzzing::take_key_apart(data);
    if let Ok(name) = Name::parse(data.to_vec()) {
        assert_eq!(name.as_bytes(), data);
        assert!((1..=MAX_NAME).contains(&data.len()) && !data.contains(&b'/') && !data.contains(&0));
        assert!(data != b"." && data != b"..");
    }
    if let Ok(name) = XattrName::parse(data.to_vec()) {
        assert_eq!(name.as_bytes(), data);
        assert!((1..=MAX_XATTR_NAME).contains(&data.len()) && !data.contains(&0));
    }
}
