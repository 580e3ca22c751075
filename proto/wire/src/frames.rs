//! gRPC messages whose data is not copied.
//!
//! tonic copies a message into one buffer to encode it, and again to decode it. Protobuf fields may come in any order,
//! so a sender here encodes all other fields, and sends the data as the last one, directly from its own buffer. That
//! also gives the data an HTTP/2 frame of its own, which the receiver can keep.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tonic::Status;

/// A message in two parts: everything before the contents of the bytes field `field`, and those. The field must be
/// empty in `message`.
pub(crate) fn with_data(message: &impl Message, field: u32, data: Bytes) -> [Bytes; 2] {
    let mut fields = message.encode_to_vec();
    encode_key(field, WireType::LengthDelimited, &mut fields);
    encode_varint(data.len() as u64, &mut fields);

    // The gRPC message prefix: the compression flag (off) and the length.
    let mut head = vec![0];
    head.put_u32((fields.len() + data.len()) as u32);
    head.extend(fields);
    [head.into(), data]
}

/// Decodes all messages of a body. A bytes field that lies within one of its buffers shares that buffer.
pub(crate) fn decode_all<M: Message + Default>(mut body: impl Buf) -> Result<Vec<M>, Status> {
    let no_prefix = || Status::internal("a message has no valid prefix");

    let mut messages = Vec::new();
    while body.has_remaining() {
        let Ok(0) = body.try_get_u8() else { return Err(no_prefix()) };
        let Ok(len) = body.try_get_u32() else { return Err(no_prefix()) };
        if len as usize > body.remaining() {
            return Err(Status::internal("a message is cut short"));
        }

        let message = M::decode((&mut body).take(len as usize));
        messages.push(message.map_err(|error| Status::internal(error.to_string()))?);
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::pb::GetPiece;

    fn body_of(piece: &GetPiece) -> [Bytes; 2] {
        with_data(&GetPiece { data: Bytes::new(), ..piece.clone() }, 2, piece.data.clone())
    }

    #[test]
    fn data_in_a_buffer_of_its_own_is_not_copied() {
        let piece = GetPiece { offset: 4096, data: vec![7; 70_000].into(), sums: vec![1, 2], ..GetPiece::default() };
        let [head, data] = body_of(&piece);

        let decoded: Vec<GetPiece> = decode_all(head.chain(data)).unwrap();
        assert_eq!(decoded[0].data.as_ptr(), piece.data.as_ptr());
        assert_eq!(decoded, [piece]);
    }

    proptest! {
        #[test]
        fn a_body_decodes_wherever_it_is_split_and_fails_if_it_is_cut(
            pieces in vec((any::<u32>(), vec(any::<u8>(), 1..300)), 1..4),
            at in any::<prop::sample::Index>(),
        ) {
            let piece = |(offset, data): (u32, Vec<u8>)| GetPiece { offset, data: data.into(), ..GetPiece::default() };
            let pieces: Vec<GetPiece> = pieces.into_iter().map(piece).collect();
            let body: Bytes = pieces.iter().flat_map(body_of).flatten().collect();
            let at = at.index(body.len());

            prop_assert_eq!(&decode_all::<GetPiece>(body.slice(..at).chain(body.slice(at..))).unwrap(), &pieces);
            if let Ok(some) = decode_all::<GetPiece>(body.slice(..at)) {
                prop_assert!(some.len() < pieces.len() && pieces.starts_with(&some));
            }
        }

        #[test]
        fn arbitrary_messages_do_not_panic(len in 0u32..40, rest in vec(any::<u8>(), 0..40)) {
            let body = [&[0][..], &len.to_be_bytes(), &rest].concat();
            let decoded = decode_all::<GetPiece>(&body[..]);
            prop_assert!(decoded.is_err() || len as usize <= rest.len());
        }
    }
}
