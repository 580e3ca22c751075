//! Checks and trims fjall's journals before the database is opened, so that a start replays only the memtables.
//!
//! fjall rotates a journal at 64 MB, and at open decodes every record in it, only to skip those that are in tables.
//! That takes seconds. So each flush is followed by a *checkpoint*: a record which says that the keyspace's batches
//! below a sequence number are in tables. Those batches are removed here.
//!
//! Invariants:
//! - Only intact batches are removed, and only for an intact checkpoint later in the journals. Everything from the
//!   first torn or corrupt batch of a file on is left for fjall to judge.
//! - A file is replaced atomically, and any mix of trimmed and untrimmed files recovers to the same records.
//! - A checkpoint counts only if the tables are as new as it says. It stays, and the store checks it too.

mod gaps;
mod tables;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use bytes::Buf;
use xxhash_rust::xxh3::xxh3_64;

pub(super) use self::gaps::{LINK_KEY, Link};
use super::{OpenError, guarded};

/// The key of a keyspace's checkpoint, which no scan reaches.
pub(super) const CHECKPOINT_KEY: [u8; 66] = [0xff; 66];

/// fjall's format: the contents of the file `version`, and the end of each batch.
const MAGIC: &[u8] = b"FJL\x03";
const START_TAG: u8 = 1;
const ITEM_TAG: u8 = 2;
const END_TAG: u8 = 3;
/// Tag, number of items and sequence number.
const START_BYTES: usize = 13;
/// Tag, type, compression, keyspace, and the lengths of the key, the value and the stored value.
const ITEM_BYTES: usize = 21;
/// Tag, checksum of the items, and magic.
const END_BYTES: usize = 13;
/// A longer value ends the trimming, so that a corrupt length allocates little.
const MAX_VALUE_BYTES: usize = 16 << 20;

/// Replaying fewer bytes is faster than rewriting a file.
const MIN_GAIN_BYTES: u64 = if cfg!(test) { 1 } else { 1 << 20 };
const BUFFER_BYTES: usize = 256 << 10;
const TEMPORARY: &str = "journal.trimmed";

/// The batches below the sequence number `below` are in the tables of the manifest with this number, and of later ones.
#[derive(Clone, Copy)]
pub(super) struct Checkpoint {
    pub(super) below: u64,
    pub(super) manifest: u64,
}

impl Checkpoint {
    pub(super) fn encode(self) -> Vec<u8> {
        [self.below.to_le_bytes(), self.manifest.to_le_bytes()].concat()
    }

    pub(super) fn decode(mut value: &[u8]) -> Option<Checkpoint> {
        (value.len() == 16).then(|| Checkpoint { below: value.get_u64_le(), manifest: value.get_u64_le() })
    }
}

/// The number of the current manifest in a keyspace's directory, if it can be read.
pub(super) fn current_manifest(keyspace: &Path) -> Option<u64> {
    let current = fs::read(keyspace.join("current")).ok()?;
    current.first_chunk().copied().map(u64::from_le_bytes)
}

struct Journal {
    path: PathBuf,
    /// Up to the first that is not intact.
    batches: Vec<Batch>,
    /// Something other than zeroes follows them.
    is_torn: bool,
}

/// An intact batch, all of one keyspace.
struct Batch {
    bytes: u64,
    keyspace: u64,
    seqno: u64,
    checkpoint: Option<Checkpoint>,
    link: Option<Link>,
    is_flushed: bool,
}

/// Returns the least sequence number for new writes. Does nothing to a database that is absent or of another format.
///
/// # Errors
/// The database is in use; the journals have a gap or cannot be read; a replaced one may not be durable. The database
/// must not be opened.
pub(super) fn prepare(database: &Path) -> Result<u64, OpenError> {
    match fs::read(database.join("version")) {
        Ok(version) if version == MAGIC => {}
        // fjall would create a new database over this one.
        Err(error) if keyspace_dir(database, 0).exists() => return Err(OpenError::of_io("read `version`", &error)),
        _ => return Ok(0),
    }
    let lock = File::open(database.join("lock")).map_err(|error| OpenError::of_io("open `lock`", &error))?;
    lock.try_lock().map_err(|_| OpenError::locked())?;

    let unavailable = |error| OpenError::Unavailable(format!("prepare the journals: {error}"));
    let prepared = read_journals(database).map_err(unavailable).and_then(|journals| {
        let needed = gaps::check(database, &journals).map_err(OpenError::Corrupt)?;
        let next_seqno = guarded(|| tables::check(database, &needed)).map_err(OpenError::corrupt)??;
        trim(database, journals).map_err(unavailable)?;
        Ok(next_seqno)
    });
    lock.unlock().map_err(unavailable)?;
    prepared
}

fn trim(database: &Path, journals: Vec<Journal>) -> io::Result<()> {
    // Without any journal fjall would count from zero again, and scans would miss what is in the tables.
    if journals.is_empty() {
        tracing::warn!("the journal of the records is missing; continuing from their tables");
        File::create_new(database.join("0.jnl"))?;
    }

    let temporary = database.join(TEMPORARY);
    let mut checkpoints = BTreeMap::new();
    for Journal { path, mut batches, .. } in journals.into_iter().rev() {
        mark_flushed(database, &mut batches, &mut checkpoints);
        if batches.iter().filter(|batch| batch.is_flushed).map(|batch| batch.bytes).sum::<u64>() < MIN_GAIN_BYTES {
            continue;
        }

        if let Err(error) = copy_unflushed(&path, &batches, &temporary).and_then(|()| fs::rename(&temporary, &path)) {
            // On a full disk, for example. The next start overwrites whatever is left of the copy.
            tracing::warn!(%error, journal = %path.display(), "cannot trim a journal; replaying all of it");
            let _ = fs::remove_file(&temporary);
        }
    }

    // Also for the rename of an earlier process, which may have been killed before this.
    File::open(database)?.sync_all()
}

fn keyspace_dir(database: &Path, keyspace: u64) -> PathBuf {
    database.join(format!("keyspaces/{keyspace}"))
}

/// Oldest first.
fn read_journals(database: &Path) -> io::Result<Vec<Journal>> {
    let mut journals: BTreeMap<u64, PathBuf> = BTreeMap::new();
    for entry in fs::read_dir(database)? {
        let entry = entry?;
        if let Some(number) = entry.file_name().to_str().and_then(|name| name.strip_suffix(".jnl")?.parse().ok()) {
            journals.insert(number, entry.path());
        }
    }
    journals.into_values().map(read_journal).collect()
}

/// `checkpoints` has the last one of each keyspace in the later journals.
fn mark_flushed(database: &Path, batches: &mut [Batch], checkpoints: &mut BTreeMap<u64, u64>) {
    for batch in batches.iter_mut().rev() {
        batch.is_flushed = checkpoints.get(&batch.keyspace).is_some_and(|below| batch.seqno < *below);
        if let Some(Checkpoint { below, manifest }) = batch.checkpoint
            && current_manifest(&keyspace_dir(database, batch.keyspace)) >= Some(manifest)
        {
            checkpoints.entry(batch.keyspace).or_insert(below);
        }
    }
}

fn read_journal(path: PathBuf) -> io::Result<Journal> {
    let mut file = BufReader::with_capacity(BUFFER_BYTES, File::open(&path)?);
    let mut buffer = Vec::new();
    let mut batches = Vec::new();
    loop {
        let is_at_end = file.fill_buf()?.iter().all(|byte| *byte == 0);
        match read_batch(&mut file, &mut buffer) {
            Ok(Some(batch)) => batches.push(batch),
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(error),
            Ok(None) | Err(_) => return Ok(Journal { path, batches, is_torn: !is_at_end }),
        }
    }
}

fn read_batch(file: &mut impl Read, buffer: &mut Vec<u8>) -> io::Result<Option<Batch>> {
    buffer.clear();
    let mut start = read_more(file, buffer, START_BYTES)?;
    if start.get_u8() != START_TAG {
        return Ok(None);
    }
    let items = start.get_u32_le();
    let seqno = start.get_u64_le();

    let mut keyspace = None;
    let mut checkpoint = None;
    let mut link = None;
    for _ in 0..items {
        let mut item = read_more(file, buffer, ITEM_BYTES)?;
        let tag = item.get_u8();
        item.advance(2);
        let owner = item.get_u64_le();
        let key_len = usize::from(item.get_u16_le());
        item.advance(4);
        let value_len = item.get_u32_le() as usize;
        if tag != ITEM_TAG || *keyspace.get_or_insert(owner) != owner || value_len > MAX_VALUE_BYTES {
            return Ok(None);
        }

        let (key, value) = read_more(file, buffer, key_len + value_len)?.split_at(key_len);
        if key == CHECKPOINT_KEY {
            checkpoint = Checkpoint::decode(value);
        } else if key == LINK_KEY {
            link = Link::decode(value);
        }
    }

    let checksum = xxh3_64(&buffer[START_BYTES..]);
    let mut end = read_more(file, buffer, END_BYTES)?;
    if end.get_u8() != END_TAG || end.get_u64_le() != checksum || end != MAGIC {
        return Ok(None);
    }
    Ok(keyspace.map(|keyspace| Batch {
        bytes: buffer.len() as u64,
        keyspace,
        seqno,
        checkpoint,
        link,
        is_flushed: false,
    }))
}

/// Appends `len` bytes of the file to the buffer, and returns them.
fn read_more<'a>(file: &mut impl Read, buffer: &'a mut Vec<u8>, len: usize) -> io::Result<&'a [u8]> {
    let from = buffer.len();
    buffer.resize(from + len, 0);
    file.read_exact(&mut buffer[from..])?;
    Ok(&buffer[from..])
}

fn copy_unflushed(journal: &Path, batches: &[Batch], to: &Path) -> io::Result<()> {
    let mut source = File::open(journal)?;
    let copy = File::create(to)?;
    // An offline command may run as root.
    let original = source.metadata()?;
    fchown(&copy, Some(original.uid()), Some(original.gid()))?;
    copy.set_permissions(original.permissions())?;

    let mut copy = BufWriter::with_capacity(BUFFER_BYTES, copy);
    for run in batches.chunk_by(|a, b| a.is_flushed == b.is_flushed) {
        let bytes: u64 = run.iter().map(|batch| batch.bytes).sum();
        if run[0].is_flushed {
            source.seek(SeekFrom::Current(bytes as i64))?;
        } else {
            io::copy(&mut (&source).take(bytes), &mut copy)?;
        }
    }

    // fjall preallocates a journal with zeroes, and truncates it at the first one in place of a batch.
    let mut tag = [0];
    if source.read(&mut tag)? == 1 && tag != [0] {
        io::copy(&mut Read::chain(&tag[..], source), &mut copy)?;
    }
    copy.into_inner()?.sync_all()
}
