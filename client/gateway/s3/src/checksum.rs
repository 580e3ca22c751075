//! The checksums of objects and their parts. Pure.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crc_fast::CrcAlgorithm;
use http::HeaderMap;
use s3s::crypto::{self, Checksum as _};
use s3s::{S3Result, s3_error};
use serde::{Deserialize, Serialize};

use crate::body::text;

/// Base64 checksums by their header, such as `x-amz-checksum-crc32`. One of checksums ends in `-` and their number.
pub(crate) type Checksums = BTreeMap<String, String>;

const PREFIX: &str = "x-amz-checksum-";
pub(crate) const TYPE: &str = "x-amz-checksum-type";
const COMPOSITE: &str = "COMPOSITE";
const FULL_OBJECT: &str = "FULL_OBJECT";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64nvme,
    Sha1,
    Sha256,
    Sha512,
    Md5,
}

/// What a multipart upload was begun with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Declared {
    pub(crate) algorithm: Algorithm,
    /// The object's checksum is one of its parts' checksums, and not of its bytes.
    pub(crate) is_composite: bool,
}

pub(crate) enum Hasher {
    Crc(Box<crc_fast::Digest>, usize),
    Sha(Box<ring::digest::Context>),
    Md5(crypto::Md5),
}

impl Algorithm {
    const ALL: [Algorithm; 7] = [
        Algorithm::Crc32,
        Algorithm::Crc32c,
        Algorithm::Crc64nvme,
        Algorithm::Sha1,
        Algorithm::Sha256,
        Algorithm::Sha512,
        Algorithm::Md5,
    ];

    pub(crate) fn name(self) -> &'static str {
        ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256", "SHA512", "MD5"][self as usize]
    }

    pub(crate) fn header(self) -> String {
        format!("{PREFIX}{}", self.name().to_lowercase())
    }

    fn parse(name: &str) -> S3Result<Algorithm> {
        let known = Algorithm::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name));
        known.ok_or_else(|| s3_error!(NotImplemented, "the checksum {name} is not supported: use a CRC or SHA-256"))
    }

    /// `None` if it is not the header of a checksum.
    pub(crate) fn of_header(header: &str) -> Option<S3Result<Algorithm>> {
        header.strip_prefix(PREFIX).filter(|name| !["algorithm", "mode", "type"].contains(name)).map(Algorithm::parse)
    }

    /// The one that a request asks the gateway to compute.
    pub(crate) fn asked(headers: &HeaderMap) -> S3Result<Option<Algorithm>> {
        text(headers, "x-amz-checksum-algorithm").map(|name| Algorithm::parse(&name)).transpose()
    }

    fn crc(self) -> Option<(CrcAlgorithm, usize)> {
        match self {
            Algorithm::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
            Algorithm::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
            Algorithm::Crc64nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
            _ => None,
        }
    }

    pub(crate) fn hasher(self) -> Hasher {
        let sha = |algorithm| Hasher::Sha(Box::new(ring::digest::Context::new(algorithm)));
        match (self, self.crc()) {
            (_, Some((crc, width))) => Hasher::Crc(Box::new(crc_fast::Digest::new(crc)), width),
            (Algorithm::Sha1, _) => sha(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY),
            (Algorithm::Sha256, _) => sha(&ring::digest::SHA256),
            (Algorithm::Sha512, _) => sha(&ring::digest::SHA512),
            _ => Hasher::Md5(crypto::Md5::new()),
        }
    }

    pub(crate) fn of_nothing(self) -> String {
        self.hasher().finish()
    }

    /// The checksum of the parts' checksums.
    pub(crate) fn composite(self, sums: &[String]) -> String {
        let mut hasher = self.hasher();
        hasher.update(&concatenate(sums));
        format!("{}-{}", hasher.finish(), sums.len())
    }

    /// That of all bytes, from the checksum and size of each part. Only CRCs allow this.
    pub(crate) fn combined(self, sums: &[String], sizes: &[u64]) -> Option<String> {
        let (crc, width) = self.crc()?;
        let number = |sum: &String| {
            concatenate(std::slice::from_ref(sum)).iter().fold(0, |all, byte| all << 8 | u64::from(*byte))
        };
        let parts = sums.iter().map(number).zip(sizes).filter(|(_, size)| **size > 0);
        let all = parts.fold(0, |all, (sum, size)| crc_fast::checksum_combine(crc, all, sum, *size));
        Some(STANDARD.encode(&all.to_be_bytes()[8 - width..]))
    }
}

/// The bytes of checksums, one after the other.
pub(crate) fn concatenate(sums: &[String]) -> Vec<u8> {
    sums.iter().flat_map(|sum| STANDARD.decode(sum).unwrap_or_default()).collect()
}

/// The type of an object's checksums, as S3 names it.
pub(crate) fn type_of(checksums: &Checksums) -> Option<&'static str> {
    checksums.values().next().map(|sum| if sum.contains('-') { COMPOSITE } else { FULL_OBJECT })
}

impl Declared {
    pub(crate) fn of(headers: &HeaderMap) -> S3Result<Option<Declared>> {
        let kind = text(headers, TYPE).map(|kind| kind.to_uppercase());
        let Some(algorithm) = Algorithm::asked(headers)? else {
            return kind.map_or(Ok(None), |_| Err(s3_error!(InvalidRequest, "{TYPE} needs x-amz-checksum-algorithm")));
        };

        let is_composite = match (algorithm, kind.as_deref()) {
            // The XML of `s3s` has no place for them.
            (Algorithm::Sha512 | Algorithm::Md5, _) => {
                return Err(s3_error!(NotImplemented, "a multipart upload takes a CRC, SHA-1 or SHA-256"));
            }
            (Algorithm::Crc64nvme, None) => false,
            (_, None | Some(COMPOSITE)) if algorithm != Algorithm::Crc64nvme => true,
            (_, Some(FULL_OBJECT)) if algorithm.crc().is_some() => false,
            _ => return Err(s3_error!(InvalidRequest, "{} cannot have this {TYPE}", algorithm.name())),
        };
        Ok(Some(Declared { algorithm, is_composite }))
    }

    pub(crate) fn type_name(self) -> &'static str {
        if self.is_composite { COMPOSITE } else { FULL_OBJECT }
    }
}

impl Hasher {
    pub(crate) fn update(&mut self, data: &[u8]) {
        match self {
            Hasher::Crc(digest, _) => digest.update(data),
            Hasher::Sha(context) => context.update(data),
            Hasher::Md5(md5) => md5.update(data),
        }
    }

    pub(crate) fn finish(self) -> String {
        match self {
            Hasher::Crc(digest, width) => STANDARD.encode(&digest.finalize().to_be_bytes()[8 - width..]),
            Hasher::Sha(context) => STANDARD.encode(context.finish()),
            Hasher::Md5(md5) => STANDARD.encode(md5.finalize()),
        }
    }
}

/// The checksums in a request's headers.
pub(crate) fn given(headers: &HeaderMap) -> S3Result<BTreeMap<Algorithm, String>> {
    let parse = |name: &str| {
        Some(Algorithm::of_header(name)?.map(|algorithm| (algorithm, text(headers, name).unwrap_or_default())))
    };
    headers.keys().filter_map(|name| parse(name.as_str())).collect()
}

/// Computes the checksums that a request names.
pub(crate) struct Verifier(BTreeMap<Algorithm, (Hasher, Expected)>);

enum Expected {
    Value(String),
    Trailer,
    Anything,
}

impl Verifier {
    pub(crate) fn new(headers: &HeaderMap) -> S3Result<Verifier> {
        let trailers = text(headers, "x-amz-trailer").unwrap_or_default().to_lowercase();
        let trailers = trailers.split(',').filter_map(|name| Algorithm::of_header(name.trim()));
        let mut expected =
            trailers.map(|algorithm| Ok((algorithm?, Expected::Trailer))).collect::<S3Result<Vec<_>>>()?;
        expected.extend(given(headers)?.into_iter().map(|(algorithm, sum)| (algorithm, Expected::Value(sum))));

        Ok(Verifier(expected.into_iter().map(|(algorithm, sum)| (algorithm, (algorithm.hasher(), sum))).collect()))
    }

    /// Computes this one too.
    pub(crate) fn add(&mut self, algorithm: Algorithm) {
        self.0.entry(algorithm).or_insert_with(|| (algorithm.hasher(), Expected::Anything));
    }

    pub(crate) fn update(&mut self, data: &[u8]) {
        self.0.values_mut().for_each(|(hasher, _)| hasher.update(data));
    }

    pub(crate) fn finish(self, trailers: &HeaderMap) -> S3Result<Checksums> {
        let mut all = Checksums::new();
        for (algorithm, (hasher, expected)) in self.0 {
            let header = algorithm.header();
            let sum = hasher.finish();
            let is_right = match expected {
                Expected::Value(given) => given == sum,
                Expected::Trailer => text(trailers, &header).as_ref() == Some(&sum),
                Expected::Anything => true,
            };
            if !is_right {
                return Err(s3_error!(BadDigest, "the body does not match {header}"));
            }
            all.insert(header, sum);
        }
        Ok(all)
    }
}

/// Moves checksums between [`Checksums`] and the five fields that many types of `s3s` have for them.
macro_rules! with_checksums {
    ($value:expr, $checksums:expr) => {{
        let mut value = $value;
        let sum = |name: &str| $checksums.get(&format!("x-amz-checksum-{name}")).cloned();
        value.checksum_crc32 = sum("crc32");
        value.checksum_crc32c = sum("crc32c");
        value.checksum_crc64nvme = sum("crc64nvme");
        value.checksum_sha1 = sum("sha1");
        value.checksum_sha256 = sum("sha256");
        value
    }};
}
pub(crate) use with_checksums;

/// The checksums that a request to complete an upload lists for a part.
pub(crate) fn listed(part: &s3s::dto::CompletedPart) -> impl Iterator<Item = (Algorithm, &String)> {
    let sums = [
        &part.checksum_crc32,
        &part.checksum_crc32c,
        &part.checksum_crc64nvme,
        &part.checksum_sha1,
        &part.checksum_sha256,
    ];
    Algorithm::ALL
        .into_iter()
        .zip(sums)
        .filter_map(|(algorithm, sum)| Some((algorithm, sum.as_ref().filter(|sum| !sum.is_empty())?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(algorithm: Algorithm, data: &str) -> String {
        let mut hasher = algorithm.hasher();
        hasher.update(data.as_bytes());
        hasher.finish()
    }

    #[test]
    fn crcs_have_their_check_values_and_combine() {
        let checks =
            [(Algorithm::Crc32, "y/Q5Jg=="), (Algorithm::Crc32c, "4waSgw=="), (Algorithm::Crc64nvme, "rosUhgp5mIg=")];
        for (algorithm, check) in checks {
            let parts = ["1234", "56789", ""].map(|part| sum(algorithm, part));
            assert_eq!(sum(algorithm, "123456789"), check);
            assert_eq!(algorithm.combined(&parts, &[4, 5, 0]).unwrap(), check);
        }
    }

    #[test]
    fn a_checksum_is_verified_or_refused() {
        let verify = |name: &str, value: String| {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
            Verifier::new(&headers).and_then(|verifier| verifier.finish(&HeaderMap::new())).is_ok()
        };
        for algorithm in Algorithm::ALL {
            assert!(
                verify(&algorithm.header(), algorithm.of_nothing())
                    && !verify(&algorithm.header(), sum(algorithm, "x"))
            );
        }
        assert!(
            !verify("x-amz-checksum-xxhash64", "AAAA".into())
                && !verify("x-amz-trailer", "x-amz-checksum-crc32".into())
        );
    }
}
