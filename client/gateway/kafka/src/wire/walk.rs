//! Checks that a request holds everything that it announces, without allocating. Pure.

use bytes::Buf;

use self::Field::{Array, Blob, Fixed, List, Since, Str, Until};

/// The elements of all arrays of one request, and its tagged fields.
pub(super) const MAX_ELEMENTS: usize = 100_000;

pub(super) enum Field {
    Fixed(usize),
    Str,
    Blob,
    /// Of structures.
    Array(&'static [Field]),
    /// Of plain values.
    List(&'static Field),
    Since(i16, &'static Field),
    Until(i16, &'static Field),
}

/// How a request is encoded.
#[derive(Clone, Copy)]
pub(super) struct Form {
    pub(super) version: i16,
    /// Lengths are variable integers, and each structure ends with tagged fields.
    pub(super) is_flexible: bool,
}

struct Walker<'a> {
    form: Form,
    rest: &'a [u8],
    elements_left: usize,
}

/// Walks a header and a body. `None` if they are cut short, or have too many elements.
pub(super) fn request(bytes: &[u8], form: Form, fields: &[Field]) -> Option<()> {
    // The client's id never has a flexible length.
    let mut walker = Walker { form: Form { is_flexible: false, ..form }, rest: bytes, elements_left: MAX_ELEMENTS };
    walker.structure(&[Fixed(8), Str])?;
    walker.form = form;
    walker.structure(&[])?;
    walker.structure(fields)
}

impl Walker<'_> {
    fn structure(&mut self, fields: &[Field]) -> Option<()> {
        fields.iter().try_for_each(|field| self.field(field))?;
        if !self.form.is_flexible {
            return Some(());
        }

        let tags = self.varint()?;
        self.repeat(tags, |walker| {
            let _tag = walker.varint()?;
            let len = walker.varint()?;
            walker.skip(len)
        })
    }

    fn field(&mut self, field: &Field) -> Option<()> {
        match field {
            Fixed(len) => self.skip(*len),
            Str => self.length(2).and_then(|len| self.skip(len)),
            Blob => self.length(4).and_then(|len| self.skip(len)),
            Array(fields) => self.length(4).and_then(|count| self.repeat(count, |walker| walker.structure(fields))),
            List(element) => self.length(4).and_then(|count| self.repeat(count, |walker| walker.field(element))),
            Since(first, _) if self.form.version < *first => Some(()),
            Until(last, _) if self.form.version > *last => Some(()),
            Since(_, field) | Until(_, field) => self.field(field),
        }
    }

    fn repeat(&mut self, count: usize, step: impl Fn(&mut Self) -> Option<()>) -> Option<()> {
        self.elements_left = self.elements_left.checked_sub(count)?;
        (0..count).try_for_each(|_| step(self))
    }

    /// A negative length is null, or left to the decoder to refuse.
    fn length(&mut self, width: usize) -> Option<usize> {
        match (self.form.is_flexible, width) {
            (true, _) => Some(self.varint()?.saturating_sub(1)),
            (false, 2) => Some(self.rest.try_get_i16().ok()?.max(0) as usize),
            (false, _) => Some(self.rest.try_get_i32().ok()?.max(0) as usize),
        }
    }

    /// Of at most four bytes, which is enough for any request.
    fn varint(&mut self) -> Option<usize> {
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.rest.try_get_u8().ok()?;
            value |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn skip(&mut self, len: usize) -> Option<()> {
        self.rest.split_off(..len).map(drop)
    }
}

/// Appends a structure in which every array has two elements.
pub(super) fn sample(fields: &[Field], form: Form, out: &mut Vec<u8>) {
    fields.iter().for_each(|field| sample_field(field, form, out));
    if form.is_flexible {
        out.push(0);
    }
}

fn sample_field(field: &Field, form: Form, out: &mut Vec<u8>) {
    let two = |width: usize| if form.is_flexible { vec![3] } else { 2i32.to_be_bytes()[4 - width..].to_vec() };
    match field {
        Fixed(len) => out.resize(out.len() + len, 0),
        Str => out.extend(two(2).iter().chain(b"ab")),
        Blob => out.extend(two(4).iter().chain(b"\xff\xff")),
        Array(fields) => {
            out.extend(two(4));
            (0..2).for_each(|_| sample(fields, form, out));
        }
        List(element) => {
            out.extend(two(4));
            (0..2).for_each(|_| sample_field(element, form, out));
        }
        Since(first, _) if form.version < *first => {}
        Until(last, _) if form.version > *last => {}
        Since(_, field) | Until(_, field) => sample_field(field, form, out),
    }
}
