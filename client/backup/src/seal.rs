//! Compression and authenticated encryption.
//!
//! Each sealed value has its own key, derived from a random salt, so the nonce can be constant. Its label is
//! authenticated, so an object cannot pass for another.

use std::num::NonZeroU32;

use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hkdf, pbkdf2};
use zeroize::Zeroizing;

use crate::key::Key;

const SALT_BYTES: usize = 32;
const INFO: &[u8] = b"weft backup 1";
const PLAIN: u8 = 0;
const ZSTD: u8 = 1;
const LEVEL: i32 = 3;
/// Large data is compressed only if a sample of this size shrinks.
const SAMPLE_BYTES: usize = 16 << 10;

/// Seals and opens values under one 256-bit key.
#[derive(Clone)]
pub(crate) struct Sealer(Zeroizing<[u8; 32]>);

impl Sealer {
    pub(crate) fn new(key: [u8; 32]) -> Sealer {
        Sealer(Zeroizing::new(key))
    }

    /// A key file may hold a passphrase, so guessing it is made slow.
    pub(crate) fn from_key(key: &Key, salt: &[u8], rounds: NonZeroU32) -> Sealer {
        let mut derived = Zeroizing::new([0; 32]);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, salt, &key.0, &mut *derived);
        Sealer(derived)
    }

    pub(crate) fn seal(&self, label: &str, data: &[u8]) -> Bytes {
        let compressed = compress(data);
        let salt = random::<SALT_BYTES>();

        let body = compressed.as_deref().unwrap_or(data);
        let mut sealed = Vec::with_capacity(SALT_BYTES + 1 + body.len() + AES_256_GCM.tag_len());
        sealed.extend_from_slice(&salt);
        sealed.push(if compressed.is_some() { ZSTD } else { PLAIN });
        sealed.extend_from_slice(body);

        let tag = self.cipher(&salt).seal_in_place_separate_tag(nonce(), Aad::from(label), &mut sealed[SALT_BYTES..]);
        sealed.extend_from_slice(tag.expect("values are far below AES-GCM's limit").as_ref());
        sealed.into()
    }

    /// `None` unless `sealed` is a result of [`Sealer::seal`] with this key and label.
    pub(crate) fn open(&self, label: &str, sealed: Bytes) -> Option<Bytes> {
        let mut sealed = Vec::from(sealed);
        let (salt, body) = sealed.split_at_mut_checked(SALT_BYTES)?;
        let len = self.cipher(salt).open_in_place(nonce(), Aad::from(label), body).ok()?.len();

        let opened = Bytes::from(sealed).slice(SALT_BYTES..SALT_BYTES + len);
        match *opened.first()? {
            PLAIN => Some(opened.slice(1..)),
            ZSTD => {
                let len = zstd::zstd_safe::get_frame_content_size(&opened[1..]).ok()??;
                zstd::bulk::decompress(&opened[1..], usize::try_from(len).ok()?).ok().map(Bytes::from)
            }
            _ => None,
        }
    }

    /// Identifies the key, and reveals nothing of it.
    pub(crate) fn fingerprint(&self) -> u64 {
        let tag = ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &*self.0), b"fingerprint");
        xxhash_rust::xxh3::xxh3_64(tag.as_ref())
    }

    fn cipher(&self, salt: &[u8]) -> LessSafeKey {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&*self.0);
        LessSafeKey::new(UnboundKey::from(secret.expand(&[INFO], &AES_256_GCM).expect("HKDF yields 32 bytes")))
    }
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// `None` if it does not pay.
fn compress(data: &[u8]) -> Option<Vec<u8>> {
    let shrinks =
        |data: &[u8]| zstd::bulk::compress(data, LEVEL).ok().filter(|small| small.len() < data.len() - data.len() / 32);
    if data.len() >= 16 * SAMPLE_BYTES {
        let sample = |quarter: usize| &data[quarter * data.len() / 4..][..SAMPLE_BYTES];
        (0..4).find_map(|quarter| shrinks(sample(quarter)))?;
    }
    shrinks(data)
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel supplies random bytes");
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_the_same_bytes_key_and_label_open(data in prop::collection::vec(0u8..4, 0..2000), at: usize, cut: usize) {
            let sealer = Sealer::new([1; 32]);
            let sealed = sealer.seal("a", &data);
            prop_assert_eq!(sealer.open("a", sealed.clone()), Some(data.into()));
            prop_assert_eq!(sealer.open("b", sealed.clone()), None);
            prop_assert_eq!(Sealer::new([2; 32]).open("a", sealed.clone()), None);
            prop_assert_eq!(sealer.open("a", sealed.slice(..cut % sealed.len())), None);

            let mut flipped = sealed.to_vec();
            flipped[at % sealed.len()] ^= 1;
            prop_assert_eq!(sealer.open("a", flipped.into()), None);
        }
    }

    #[test]
    fn data_is_compressed_even_behind_a_random_header() {
        let data = [&random::<65536>()[..], &[0; 1 << 20]].concat();
        assert!(Sealer::new([1; 32]).seal("a", &data).len() < 70_000);
    }
}
