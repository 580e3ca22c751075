//! The reader, the writer, and the [`Code`] trait of encodable types.

use bytes::{BufMut, Bytes, BytesMut};

/// A decoding error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// Written by another, probably newer, version.
    #[error("unknown format version {found}: this build reads version {known}")]
    Version {
        /// The version byte.
        found: u8,
        /// The version that this build supports.
        known: u8,
    },
    /// The input ends in the middle of a value.
    #[error("unexpected end of input")]
    Short,
    /// Bytes are left over after the value.
    #[error("{0} trailing bytes")]
    Trailing(usize),
    /// An unknown tag.
    #[error("unknown tag {tag} for {of}")]
    Tag {
        /// The type being decoded.
        of: &'static str,
        /// The tag.
        tag: u8,
    },
    /// A value violates an invariant of its type.
    #[error("invalid {0}")]
    Invalid(&'static str),
}

/// An output buffer for encoding.
#[derive(Default)]
pub(crate) struct Writer(BytesMut);

impl Writer {
    pub(crate) fn new() -> Writer {
        Writer(BytesMut::with_capacity(128))
    }

    /// Appends one byte.
    pub(crate) fn u8(&mut self, value: u8) {
        self.0.put_u8(value);
    }

    /// Appends bytes without a length prefix.
    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.0.put_slice(bytes);
    }

    /// Appends a length prefix.
    pub(crate) fn count(&mut self, count: usize) {
        let count = u32::try_from(count).expect("limits keep every list and byte string far below 4 GiB");
        self.0.put_u32(count);
    }

    /// Returns the encoded bytes.
    pub(crate) fn finish(self) -> Bytes {
        self.0.freeze()
    }
}

/// A cursor that decodes values from a byte slice.
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader(bytes)
    }

    /// Takes one byte.
    ///
    /// # Errors
    /// [`CodecError::Short`].
    pub(crate) fn u8(&mut self) -> Result<u8, CodecError> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    /// Returns the next byte without consuming it.
    pub(crate) fn peek(&self) -> Option<u8> {
        self.0.first().copied()
    }

    /// Takes `N` bytes.
    ///
    /// # Errors
    /// [`CodecError::Short`].
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], CodecError> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(CodecError::Short)?;
        self.0 = rest;
        Ok(*head)
    }

    /// Takes `len` bytes.
    ///
    /// # Errors
    /// [`CodecError::Short`].
    pub(crate) fn raw(&mut self, len: usize) -> Result<&'a [u8], CodecError> {
        let (head, rest) = self.0.split_at_checked(len).ok_or(CodecError::Short)?;
        self.0 = rest;
        Ok(head)
    }

    /// Takes a length prefix. Every item occupies at least one byte, so a length greater than the remaining input is
    /// rejected here, before any allocation.
    ///
    /// # Errors
    /// [`CodecError::Short`].
    pub(crate) fn count(&mut self) -> Result<usize, CodecError> {
        let count = u32::from_be_bytes(self.array()?) as usize;
        if count > self.0.len() { Err(CodecError::Short) } else { Ok(count) }
    }

    /// Checks that the input is exhausted.
    ///
    /// # Errors
    /// [`CodecError::Trailing`].
    pub(crate) fn end(&self) -> Result<(), CodecError> {
        if self.0.is_empty() { Ok(()) } else { Err(CodecError::Trailing(self.0.len())) }
    }
}

/// An encodable type. An encoding is at least one byte long, so the input length bounds memory use.
pub(crate) trait Code: Sized {
    /// Encodes the value.
    fn put(&self, out: &mut Writer);

    /// Decodes a value.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are not an output of [`Code::put`].
    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError>;

    /// Generates a random value.
    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self;

    /// At least one value of each variant.
    #[cfg(test)]
    fn each(rng: &mut super::tests::Rng) -> Vec<Self> {
        vec![Self::any(rng)]
    }
}

/// An enum whose encoding starts with a tag byte.
pub(crate) trait Tagged {
    /// The tag of this variant.
    fn tag(&self) -> u8;
}

impl<const N: usize> Code for [u8; N] {
    fn put(&self, out: &mut Writer) {
        out.raw(self);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        from.array()
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        std::array::from_fn(|_| u8::any(rng))
    }
}

macro_rules! code_int {
    ($($int:ty),*) => {$(
        impl Code for $int {
            fn put(&self, out: &mut Writer) {
                out.raw(&self.to_be_bytes());
            }

            fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
                Ok(<$int>::from_be_bytes(from.array()?))
            }

            #[cfg(test)]
            fn any(rng: &mut super::tests::Rng) -> Self {
                rng.number() as $int
            }
        }
    )*};
}

code_int!(u8, u16, u32, u64, i64);

impl Code for bool {
    fn put(&self, out: &mut Writer) {
        out.u8(u8::from(*self));
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        match from.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            tag => Err(CodecError::Tag { of: "bool", tag }),
        }
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        rng.below(2) == 1
    }
}

impl Code for Bytes {
    fn put(&self, out: &mut Writer) {
        out.count(self.len());
        out.raw(self);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let len = from.count()?;
        Ok(Bytes::copy_from_slice(from.raw(len)?))
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        rng.bytes(12)
    }
}

impl Code for String {
    fn put(&self, out: &mut Writer) {
        out.count(self.len());
        out.raw(self.as_bytes());
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let len = from.count()?;
        let text = std::str::from_utf8(from.raw(len)?).map_err(|_| CodecError::Invalid("text"))?;
        Ok(text.to_owned())
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        format!("text {}", rng.below(1000))
    }
}

impl<T: Code> Code for Option<T> {
    fn put(&self, out: &mut Writer) {
        match self {
            None => out.u8(0),
            Some(value) => {
                out.u8(1);
                value.put(out);
            }
        }
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(if bool::take(from)? { Some(T::take(from)?) } else { None })
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        (rng.below(2) == 1).then(|| T::any(rng))
    }
}

/// Encoded as the boxed value.
impl<T: Code> Code for Box<T> {
    fn put(&self, out: &mut Writer) {
        (**self).put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Box::new(T::take(from)?))
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        Box::new(T::any(rng))
    }
}

impl<T: Code> Code for Vec<T> {
    fn put(&self, out: &mut Writer) {
        out.count(self.len());
        for item in self {
            item.put(out);
        }
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let count = from.count()?;
        let mut items = Vec::with_capacity(count.min(1024));
        for _ in 0..count {
            items.push(T::take(from)?);
        }
        Ok(items)
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        (0..rng.below(3)).map(|_| T::any(rng)).collect()
    }
}

impl<A: Code, B: Code> Code for (A, B) {
    fn put(&self, out: &mut Writer) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok((A::take(from)?, B::take(from)?))
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        (A::any(rng), B::any(rng))
    }
}

/// Implements [`Code`] for newtypes, which are encoded as the inner value.
macro_rules! code_new {
    ($($name:ident),* $(,)?) => {$(
        impl $crate::codec::wire::Code for $name {
            fn put(&self, out: &mut $crate::codec::wire::Writer) {
                self.0.put(out);
            }

            fn take(
                from: &mut $crate::codec::wire::Reader<'_>,
            ) -> Result<Self, $crate::codec::wire::CodecError> {
                Ok($name($crate::codec::wire::Code::take(from)?))
            }

            #[cfg(test)]
            fn any(rng: &mut $crate::codec::tests::Rng) -> Self {
                $name($crate::codec::wire::Code::any(rng))
            }
        }
    )*};
}

/// Implements [`Code`] for a struct. The field order given here defines the format.
macro_rules! code_struct {
    ($name:ident { $($field:ident),* $(,)? }) => {
        impl $crate::codec::wire::Code for $name {
            fn put(&self, out: &mut $crate::codec::wire::Writer) {
                let $name { $($field),* } = self;
                $( $field.put(out); )*
            }

            fn take(
                from: &mut $crate::codec::wire::Reader<'_>,
            ) -> Result<Self, $crate::codec::wire::CodecError> {
                $( let $field = $crate::codec::wire::Code::take(from)?; )*
                Ok($name { $($field),* })
            }

            #[cfg(test)]
            fn any(rng: &mut $crate::codec::tests::Rng) -> Self {
                $name { $($field: $crate::codec::wire::Code::any(rng)),* }
            }
        }
    };
}

/// Implements [`Code`] for an enum: the tag given here, then the fields.
///
/// `and TAG => constructor(accessor)` adds a case that has a tag and a text, but no variant of its own.
macro_rules! code_enum {
    ($name:ident {
        $( $tag:literal => $variant:ident $( { $($field:ident),* $(,)? } )? $( ( $($item:ident),* ) )? ),* $(,)?
    } $( and $case_tag:literal => $constructor:ident($accessor:ident) )?) => {
        impl $crate::codec::wire::Tagged for $name {
            fn tag(&self) -> u8 {
                match self {
                    $( _ if self.$accessor().is_some() => $case_tag, )?
                    $( $name::$variant { .. } => $tag, )*
                }
            }
        }

        impl $crate::codec::wire::Code for $name {
            fn put(&self, out: &mut $crate::codec::wire::Writer) {
                $( if let Some(text) = self.$accessor() {
                    out.u8($case_tag);
                    return text.to_string().put(out);
                } )?
                match self {
                    $( $name::$variant $( { $($field),* } )? $( ( $($item),* ) )? => {
                        out.u8($tag);
                        $( $( $field.put(out); )* )?
                        $( $( $item.put(out); )* )?
                    } )*
                }
            }

            fn take(
                from: &mut $crate::codec::wire::Reader<'_>,
            ) -> Result<Self, $crate::codec::wire::CodecError> {
                match from.u8()? {
                    $( $tag => {
                        $( $( let $field = $crate::codec::wire::Code::take(from)?; )* )?
                        $( $( let $item = $crate::codec::wire::Code::take(from)?; )* )?
                        Ok($name::$variant $( { $($field),* } )? $( ( $($item),* ) )?)
                    } )*
                    $( $case_tag => $crate::codec::wire::Code::take(from).map($name::$constructor), )?
                    tag => Err($crate::codec::wire::CodecError::Tag { of: stringify!($name), tag }),
                }
            }

            #[cfg(test)]
            fn any(rng: &mut $crate::codec::tests::Rng) -> Self {
                let mut each = <$name as $crate::codec::wire::Code>::each(rng);
                let at = rng.below(each.len() as u64) as usize;
                each.swap_remove(at)
            }

            #[cfg(test)]
            #[allow(unused_variables, reason = "an enum without fields does not use the RNG")]
            fn each(rng: &mut $crate::codec::tests::Rng) -> Vec<Self> {
                vec![ $( {
                    $( $( let $field = $crate::codec::wire::Code::any(rng); )* )?
                    $( $( let $item = $crate::codec::wire::Code::any(rng); )* )?
                    $name::$variant $( { $($field),* } )? $( ( $($item),* ) )?
                }, )* $( $name::$constructor($crate::codec::wire::Code::any(rng)) )? ]
            }
        }
    };
}

pub(crate) use {code_enum, code_new, code_struct};
