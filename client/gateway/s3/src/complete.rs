//! Completing a multipart upload: its checksums, and joining its parts by sharing their chunks.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use http::HeaderMap;
use s3s::crypto::{Checksum, Md5};
use s3s::dto::CompletedPart;
use s3s::{S3Result, s3_error};
use weft_client::fs::Fs;
use weft_client::{Attr, Baseline, Digest, File};

use crate::body::text;
use crate::checksum::{self, Algorithm, Checksums};
use crate::error::{OrS3, is_over_quota};
use crate::metadata::{Metadata, digest, etag};
use crate::multipart::Upload;
use crate::pins::{Pins, Stored};
use crate::read::{Audit, checksum_of};
use crate::write::{Precondition, Unnamed, copy_bytes};

const MIN_PART_BYTES: u64 = 5 << 20;
const CONCURRENCY: usize = 8;
const MOVE_BYTES: u64 = 8 << 20;

/// A stored part, with the checksums that are known of it.
struct Part {
    stored: Stored,
    checksums: Checksums,
}

impl Upload<'_> {
    /// `headers` may have a condition, and the size and a checksum of the whole object. `own` is the gateway's
    /// identity.
    pub(crate) async fn complete(
        &self,
        own: &Fs,
        listed: &[CompletedPart],
        headers: &HeaderMap,
    ) -> S3Result<(Attr, Checksums)> {
        let condition = Precondition::of(headers)?;
        let read_parts = async {
            let parts = stream::iter(select(listed, self.parts().await?)?).map(|stored| self.part(stored));
            parts.buffered(CONCURRENCY).try_collect::<Vec<Part>>().await
        };
        let (parts, target) = tokio::join!(read_parts, self.bucket.new_file(&self.key));
        let mut parts = parts?;

        let sizes: Vec<u64> = parts.iter().map(|part| part.stored.attr.size).collect();
        let size: u64 = sizes.iter().sum();
        if text(headers, "x-amz-mp-object-size").is_some_and(|given| given.parse() != Ok(size)) {
            return Err(s3_error!(
                InvalidRequest,
                "the parts have {size} bytes, which x-amz-mp-object-size does not say"
            ));
        }

        let mut metadata = Metadata { upload: self.id.into(), ..self.metadata.clone() };
        metadata.set_parts(&sizes);
        self.verify_parts(listed, &mut parts).await?;
        self.verify_object(headers, &mut parts, &mut metadata).await?;

        let parts: Vec<Stored> = parts.into_iter().map(|part| part.stored).collect();
        let target = target?;
        let source = Unnamed::File(target.clone()).source(metadata.for_file(Some(combined_digest(&parts))));
        if !self.share_parts(&parts, &target).await? {
            self.bucket.check(&self.key, &condition).await?;
            if let Err(error) = self.move_parts(own, &parts, &target).await {
                // The next attempt needs the room at once. If this fails, it is reclaimed later.
                let _ = target.truncate(0).await;
                return Err(error);
            }
        }

        let attr = self.bucket.publish(&self.key, source, &condition).await?;
        self.clean_up(own).await;
        Ok((attr, metadata.checksums))
    }

    /// Removes an upload whose object exists.
    pub(crate) async fn clean_up(&self, own: &Fs) {
        if let Err(error) = self.abort(own).await {
            tracing::warn!(%error, "the parts of a completed upload remain until they expire");
        }
    }

    async fn part(&self, stored: Stored) -> S3Result<Part> {
        // Sharing chunks checks no permission, and a part may be a hard link that somebody made on a mount.
        stored.volume.access(self.bucket.fs.cred(), stored.attr.ino, weft_core::access::READ).await.s3()?;
        Ok(Part { checksums: self.checksums_of(&stored).await?, stored })
    }

    async fn open(&self, part: &Stored) -> S3Result<File> {
        part.volume.open(self.bucket.fs.cred(), part.attr.ino, true, false).await.s3()
    }

    /// A part that was stored without this checksum is read.
    async fn sum(&self, part: &mut Part, algorithm: Algorithm) -> S3Result<String> {
        if let Some(known) = part.checksums.get(&algorithm.header()) {
            return Ok(known.clone());
        }
        let audit = audit_of(part.stored.attr.nlink > 1);
        let sum =
            checksum_of(&[(self.contents(&part.stored).await?, 0..part.stored.attr.size)], algorithm, audit).await?;
        part.checksums.insert(algorithm.header(), sum.clone());
        Ok(sum)
    }

    async fn verify_parts(&self, listed: &[CompletedPart], parts: &mut [Part]) -> S3Result<()> {
        for (listed, part) in listed.iter().zip(parts) {
            for (algorithm, given) in checksum::listed(listed) {
                if self.sum(part, algorithm).await? != *given {
                    let number = listed.part_number.unwrap_or_default();
                    return Err(s3_error!(InvalidPart, "part {number} has another {} checksum", algorithm.name()));
                }
            }
        }
        Ok(())
    }

    /// Verifies the checksums in the headers, and stores them or the one that the upload was begun with.
    async fn verify_object(&self, headers: &HeaderMap, parts: &mut [Part], metadata: &mut Metadata) -> S3Result<()> {
        let asked_type = text(headers, checksum::TYPE);
        if self
            .declared
            .zip(asked_type)
            .is_some_and(|(declared, asked)| !asked.eq_ignore_ascii_case(declared.type_name()))
        {
            return Err(s3_error!(BadDigest, "the upload was begun with another {}", checksum::TYPE));
        }

        let mut wanted: BTreeMap<_, _> =
            checksum::given(headers)?.into_iter().map(|(name, sum)| (name, Some(sum))).collect();
        if let Some(declared) = self.declared.filter(|_| wanted.is_empty()) {
            wanted.insert(declared.algorithm, None);
        }

        for (algorithm, given) in wanted {
            let mut sums = Vec::new();
            for part in &mut *parts {
                sums.push(self.sum(part, algorithm).await?);
            }

            // Clients give a checksum of checksums with and without the number of parts.
            let composite = algorithm.composite(&sums);
            let is_composite = match &given {
                Some(given) => *given == composite || composite.split('-').next() == Some(given),
                None => self.declared.is_some_and(|declared| declared.is_composite),
            };
            let sum = match is_composite {
                true => composite,
                false => self.sum_of_bytes(parts, &sums, algorithm).await?,
            };

            if !is_composite && given.is_some_and(|given| given != sum) {
                return Err(s3_error!(BadDigest, "the object does not match {}", algorithm.header()));
            }
            metadata.set_part_checksums(&sums);
            metadata.checksums.insert(algorithm.header(), sum);
        }
        Ok(())
    }

    async fn sum_of_bytes(&self, parts: &[Part], sums: &[String], algorithm: Algorithm) -> S3Result<String> {
        let sizes: Vec<u64> = parts.iter().map(|part| part.stored.attr.size).collect();
        if let Some(sum) = algorithm.combined(sums, &sizes) {
            return Ok(sum);
        }
        let mut files = Vec::new();
        for part in parts {
            files.push((self.contents(&part.stored).await?, 0..part.stored.attr.size));
        }
        let audit = audit_of(parts.iter().any(|part| part.stored.attr.nlink > 1));
        checksum_of(&files, algorithm, audit).await
    }

    /// Returns `false` if the quota has no room for both the parts and the target, or had none at an earlier attempt.
    async fn share_parts(&self, parts: &[Stored], target: &File) -> S3Result<bool> {
        if parts.iter().any(|part| !part.volume.is_live()) {
            return Ok(false);
        }

        let mut copies = Vec::new();
        let mut offset = 0;
        for part in parts {
            copies.push(self.share(&part.attr, target, offset));
            offset += part.attr.size;
        }

        // None may be in flight after a failure.
        let results: Vec<_> = stream::iter(copies).buffer_unordered(CONCURRENCY).collect().await;
        match results.into_iter().collect::<S3Result<()>>() {
            Err(error) if is_over_quota(&error) => Ok(false),
            shared => shared.map(|()| true),
        }
    }

    async fn share(&self, part: &Attr, target: &File, offset: u64) -> S3Result<()> {
        match self.bucket.share(&self.dir.volume, part.ino, 0..part.size, target, offset).await? {
            true => Ok(()),
            false => Err(s3_error!(AccessDenied, "the parts are under a policy that the key is not under")),
        }
    }

    /// A quota counts shared chunks twice, so each part is emptied as its bytes reach the target. The target is lost
    /// with the gateway, and the next attempt then reads the emptied parts from a pin.
    async fn move_parts(&self, own: &Fs, parts: &[Stored], target: &File) -> S3Result<()> {
        let mut pins = Pins::load(&self.bucket.fs, &self.dir).await.s3()?;
        target.truncate(0).await.s3()?;

        let mut can_pin = true;
        let mut offset = 0;
        for part in parts {
            if !part.volume.is_live() {
                self.copy_bytes(part, target, offset).await?;
            } else if part.attr.nlink > 1 || part.attr.size == 0 {
                self.share(&part.attr, target, offset).await?;
            } else if can_pin && let Some(pinned) = pins.keep(&part.attr, own).await? {
                self.move_part(&pinned, target, offset).await?;
            } else {
                can_pin = false;
                self.move_unpinned(&part.attr, target, offset).await?;
            }
            offset += part.attr.size;
        }
        Ok(())
    }

    async fn move_part(&self, pinned: &Stored, target: &File, offset: u64) -> S3Result<()> {
        let live = self.dir.volume.open(self.bucket.fs.cred(), pinned.attr.ino, true, true).await.s3()?;
        match self.share(&pinned.attr, target, offset).await {
            // This way needs no room at all.
            Err(error) if is_over_quota(&error) => {
                target.truncate(offset).await.s3()?;
                live.truncate(0).await.s3()?;
                self.copy_bytes(pinned, target, offset).await
            }
            Err(error) => Err(error),
            Ok(()) => live.truncate(0).await.s3().map(drop),
        }
    }

    /// Moves the bytes from the end, which needs no room. That changes the part's ETag, so after a failure the client
    /// is told to upload it again.
    async fn move_unpinned(&self, part: &Attr, target: &File, offset: u64) -> S3Result<()> {
        let file = self.dir.volume.open(self.bucket.fs.cred(), part.ino, true, true).await.s3()?;
        match self.share(part, target, offset).await {
            Err(error) if is_over_quota(&error) => drop(target.truncate(offset).await.s3()?),
            Err(error) => return Err(error),
            Ok(()) => return file.truncate(0).await.s3().map(drop),
        }

        let mut size = part.size;
        while size > 0 {
            let start = size.saturating_sub(MOVE_BYTES);
            let data = file.read_metadata_at(start, (size - start) as usize).await.s3()?;
            if data.len() as u64 != size - start {
                return Err(s3_error!(OperationAborted, "a part was truncated meanwhile"));
            }

            file.truncate(start).await.s3()?;
            target.write_at(offset + start, data).await.s3()?;
            target.flush().await.s3()?;
            size = start;
        }
        Ok(())
    }

    async fn contents(&self, part: &Stored) -> S3Result<Baseline> {
        Baseline::of(&self.open(part).await?).await.s3()
    }

    /// The chunks of a snapshot cannot be shared at another offset.
    async fn copy_bytes(&self, part: &Stored, target: &File, offset: u64) -> S3Result<()> {
        copy_bytes(self.contents(part).await?, 0..part.attr.size, target, offset, audit_of(part.attr.nlink > 1))
            .await?;
        target.flush().await.s3()
    }
}

/// Completing an upload is no read, unless a part is a hard link to another file.
fn audit_of(is_linked: bool) -> Audit {
    if is_linked { Audit::Read } else { Audit::OpenOnly }
}

/// The stored parts that a request lists.
fn select(listed: &[CompletedPart], mut stored: BTreeMap<i32, Stored>) -> S3Result<Vec<Stored>> {
    if listed.is_empty() {
        return Err(s3_error!(MalformedXML, "an upload needs at least one part"));
    } else if listed.windows(2).any(|pair| pair[0].part_number >= pair[1].part_number) {
        return Err(s3_error!(InvalidPartOrder));
    }

    let find = |part: &CompletedPart| {
        let found = part.part_number.and_then(|number| stored.remove(&number));
        let same = |Stored { attr, .. }: &Stored| {
            part.e_tag.as_ref().is_some_and(|given| given.value().trim_matches('"') == etag(attr).value())
        };
        found.filter(same).ok_or_else(|| {
            s3_error!(InvalidPart, "part {} is missing, or has another ETag", part.part_number.unwrap_or(0))
        })
    };
    let parts = listed.iter().map(find).collect::<S3Result<Vec<Stored>>>()?;

    if parts[..parts.len() - 1].iter().any(|part| part.attr.size < MIN_PART_BYTES) {
        return Err(s3_error!(EntityTooSmall, "every part but the last must have at least 5 MiB"));
    }
    Ok(parts)
}

/// The MD5 of the parts' MD5s, as in S3. A copied range has no MD5, so its ETag stands in.
fn combined_digest(parts: &[Stored]) -> Digest {
    let mut md5 = Md5::new();
    for Stored { attr, .. } in parts {
        match digest(attr) {
            Some(Digest::Md5 { sum, .. }) => md5.update(&sum),
            _ => md5.update(etag(attr).value().as_bytes()),
        }
    }
    Digest::Md5 { sum: md5.finalize(), parts: parts.len() as u16 }
}
