//! Encoding of inodes and attributes, with their optional extension.
//!
//! The high bit of the kind byte is set if an [`Extension`] follows the last field. An inode without one therefore has
//! the same encoding as in format 5, including inside replies and mirror pages.

use super::wire::{Code, CodecError, Reader, Tagged, Writer, code_enum, code_struct};
use crate::namespace::inode::{Attr, Digest, Extension, Inode, Kind};

const EXTENDED: u8 = 0x80;

code_struct!(Extension { flags, labels, digest });
code_enum!(Digest { 1 => Sha256(bytes), 2 => Md5 { sum, parts } });

/// Like `code_struct!`, for a struct that also has `kind` and `extension`: the fields before `kind`, and those after
/// it.
macro_rules! code_extensible {
    ($name:ident { $($before:ident),* } kind { $($after:ident),* }) => {
        impl Code for $name {
            fn put(&self, out: &mut Writer) {
                let $name { $($before,)* kind, $($after,)* extension } = self;
                let extension = extension.as_ref().filter(|extension| !extension.is_empty());
                $( $before.put(out); )*
                out.u8(kind.tag() | if extension.is_some() { EXTENDED } else { 0 });
                $( $after.put(out); )*
                if let Some(extension) = extension {
                    extension.put(out);
                }
            }

            fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
                $( let $before = Code::take(from)?; )*
                let tag = from.u8()?;
                let kind = Kind::take(&mut Reader::new(&[tag & !EXTENDED]))?;
                $( let $after = Code::take(from)?; )*
                let extension = if tag & EXTENDED == 0 { None } else { Some(take_extension(from)?) };
                Ok($name { $($before,)* kind, $($after,)* extension })
            }

            #[cfg(test)]
            fn any(rng: &mut super::tests::Rng) -> Self {
                let extension = Option::<Box<Extension>>::any(rng).filter(|extension| extension.is_valid());
                $name { $($before: Code::any(rng),)* kind: Code::any(rng), $($after: Code::any(rng),)* extension }
            }
        }
    };
}

code_extensible!(Inode {} kind {
    mode, uid, gid, nlink, size, allocated, small, rdev, atime, mtime, ctime, btime, xattr_list, generation, cut_at,
    version, parent, target, acl, default_acl
});
code_extensible!(Attr { volume, ino } kind {
    mode, uid, gid, nlink, size, allocated, rdev, atime, mtime, ctime, btime, generation, version, parent, acl,
    default_acl, xattr_list
});

fn take_extension(from: &mut Reader<'_>) -> Result<Box<Extension>, CodecError> {
    let extension = Extension::take(from)?;
    if extension.is_valid() { Ok(Box::new(extension)) } else { Err(CodecError::Invalid("inode extension")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::tests::Rng;
    use crate::codec::{decode, encode};
    use crate::limits::{MAX_LABELS, MAX_NAME};

    fn with(extension: Option<Extension>) -> Inode {
        Inode { extension: extension.map(Box::new), ..Code::any(&mut Rng::new(1)) }
    }

    #[test]
    fn an_extension_sets_one_bit_and_follows_the_last_field() {
        let extension = Extension { flags: 5, labels: vec!["pii".into()], digest: Some(Digest::Sha256([7; 32])) };
        let mut expected = encode(&with(None)).to_vec();
        expected[1] |= 0x80;
        expected.extend([0, 0, 0, 5, 0, 0, 0, 1, 0, 0, 0, 3, b'p', b'i', b'i', 1, 1].iter().chain(&[7; 32]));
        let inode = with(Some(extension));
        assert_eq!(encode(&inode), expected);
        assert_eq!(decode(&expected), Ok(inode));
    }

    #[test]
    fn an_empty_extension_is_not_written() {
        assert_eq!(encode(&with(Some(Extension::default()))), encode(&with(None)));
    }

    #[test]
    fn labels_beyond_the_limits_do_not_decode() {
        for labels in [vec!["a".into(); MAX_LABELS + 1], vec!["a".repeat(MAX_NAME + 1)], vec![String::new()]] {
            let bytes = encode(&with(Some(Extension { labels, ..Extension::default() })));
            assert_eq!(decode::<Inode>(&bytes), Err(CodecError::Invalid("inode extension")));
        }
    }
}
