//! Turns a directory into a ledger and back, and appends to a ledger's history.

use std::fmt::Write;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::switch;
use crate::access::{self, EXECUTE, WRITE};
use crate::ids::Ino;
use crate::keys;
use crate::limits::{MAX_INLINE, MAX_LEDGER_DEPTH};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::{Flags, HISTORY, record_name};
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;
use crate::time::Timestamp;

/// The most entries that a directory may have when it becomes a ledger. A ledger that ends has one more.
const MAX_HIDDEN_ENTRIES: u64 = 16;

/// A change of one name in a ledger: its inode before and after.
pub(super) struct Change<'a> {
    pub(super) name: &'a Name,
    pub(super) old: Option<(Ino, &'a Inode)>,
    pub(super) new: Option<(Ino, &'a Inode)>,
}

pub(super) fn begin(tx: &mut Tx<'_>, ino: Ino, note: &str) -> Result<Outcome, Fail> {
    let dir = tx.unleased_directory(ino)?;
    let history = Name::parse(HISTORY)?;
    if dir.flags().has(Flags::SEALED) {
        return Err(Refusal::Sealed.into());
    }
    if tx.lookup(ino, &dir, &history)?.is_some() {
        return Err(Refusal::Exists { ino }.into());
    }
    access::may(tx.cred, &dir, WRITE | EXECUTE)?;
    if dir.flags().holds_ledger() {
        return Err(Refusal::NotEmpty { ino }.into());
    }
    check_only_hidden(tx, ino, &dir, MAX_HIDDEN_ENTRIES)?;
    count_in_ancestors(tx, ino, &dir, 1)?;
    let (made, inode) = tx.new_inode(ino, &dir, Kind::Directory, 0)?;
    tx.put_inode(made, &sealed(inode, 0o555));
    tx.add_name(ino, &history, Dirent::Inode { ino: made, kind: Kind::Directory })?;
    append(tx, ino, None, note)?;
    let mut dir = tx.unleased_directory(ino)?;
    dir.set_flags(dir.flags().with(Flags::LEDGER));
    tx.put_inode(ino, &dir);
    Ok(Outcome::Attr(tx.attr(ino, &dir)))
}

pub(super) fn end(tx: &mut Tx<'_>, ino: Ino) -> Result<Outcome, Fail> {
    let mut dir = tx.unleased_directory(ino)?;
    if !dir.flags().has(Flags::LEDGER) {
        return Err(Refusal::Invalid { why: "the directory is not a ledger".into() }.into());
    }
    if !access::owns(tx.cred, dir.uid) {
        return Err(Refusal::NotPermitted.into());
    }
    check_only_hidden(tx, ino, &dir, MAX_HIDDEN_ENTRIES + 1)?;
    count_in_ancestors(tx, ino, &dir, -1)?;
    let (history, mut inode) = history(tx, ino)?;
    inode.set_flags(inode.flags().with(Flags::DISCARDED));
    tx.put_inode(history, &inode);
    dir.set_flags(dir.flags().without(Flags::LEDGER));
    dir.ctime = tx.now;
    tx.put_inode(ino, &dir);
    Ok(Outcome::Attr(tx.attr(ino, &dir)))
}

/// Whether a name in a ledger is outside its history, and fixed for as long as the ledger exists.
pub(super) fn is_hidden(name: &[u8]) -> bool {
    name.starts_with(b".")
}

fn check_only_hidden(tx: &Tx<'_>, ino: Ino, dir: &Inode, max: u64) -> Result<(), Fail> {
    let mut hidden = dir.size <= max;
    records::scan(&tx.out, keys::dirents(tx.volume, ino, None), |key, _| {
        let name = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
        hidden &= is_hidden(name.map_err(|err| records::damaged(key, &err))?);
        Ok(if hidden { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    if hidden { Ok(()) } else { Err(Refusal::NotEmpty { ino }.into()) }
}

/// Adds `change` to the ledger count of every directory above `ino`.
fn count_in_ancestors(tx: &mut Tx<'_>, mut ino: Ino, dir: &Inode, change: i32) -> Result<(), Fail> {
    let mut parent = dir.parent;
    for _ in 0..=MAX_LEDGER_DEPTH {
        if ino == Ino::ROOT {
            return Ok(());
        }
        ino = parent;
        let mut above = tx.unleased_directory(ino)?;
        let flags = above.flags();
        if flags.has(Flags::SEALED) || flags.has(Flags::LEDGER) {
            return Err(Refusal::Sealed.into());
        }
        let count = flags.count().saturating_add_signed(change);
        Refusal::check_size("the number of ledgers", count.into(), Flags::MAX_COUNT.into())?;
        above.set_flags(flags.with_count(count));
        tx.put_inode(ino, &above);
        parent = above.parent;
    }
    Err(Refusal::TooDeep.into())
}

fn history(tx: &Tx<'_>, ledger: Ino) -> Result<(Ino, Inode), Fail> {
    match records::dirent(&tx.out, tx.volume, ledger, &Name::parse(HISTORY)?)? {
        Some(Dirent::Inode { ino, .. }) => Ok((ino, tx.unleased_directory(ino)?)),
        Some(Dirent::Junction(_)) | None => Err(Refusal::NoEntry.into()),
    }
}

/// Appends a record to a ledger's history. The first record has no change.
pub(super) fn append(tx: &mut Tx<'_>, ledger: Ino, change: Option<Change<'_>>, note: &str) -> Result<(), Fail> {
    let (history, dir) = history(tx, ledger)?;
    let text = record(tx.now, tx.cred.uid, tx.cred.principal.0, change, note);
    Refusal::check_size("the history record", text.len() as u64, MAX_INLINE.into())?;
    let (ino, inode) = switch::inline_file(tx, history, &dir, 0, &Bytes::from(text))?;
    tx.put_inode(ino, &sealed(inode, 0o444));
    let name = Name::parse(record_name(dir.size + 1).into_bytes())?;
    tx.add_name(history, &name, Dirent::Inode { ino, kind: Kind::File })
}

/// The ledger's own permissions decide who can read its history, so the umask of its last writer must not.
fn sealed(inode: Inode, mode: u16) -> Inode {
    let mut inode = Inode { mode, acl: None, default_acl: None, ..inode };
    inode.set_flags(Flags::SEALED);
    inode
}

/// One line of JSON. Every replica must write the same bytes, so this text is part of the format.
fn record(now: Timestamp, uid: u32, user: u64, change: Option<Change<'_>>, note: &str) -> String {
    let (year, month, day) = now.date();
    let of_day = now.secs.rem_euclid(86_400);
    let hour = of_day / 3600;
    let minute = of_day / 60 % 60;
    let second = of_day % 60;
    let time = format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z");
    let target = |entry: Option<(Ino, &Inode)>| match entry {
        None => "null".to_string(),
        Some((_, inode)) if inode.kind == Kind::Symlink => format!(r#"{{"symlink":{}}}"#, quoted(&inode.target)),
        Some((ino, _)) => format!(r#"{{"directory":{}}}"#, ino.0),
    };
    let change = change.map_or(String::new(), |Change { name, old, new }| {
        format!(r#""name":{},"old":{},"new":{},"#, quoted(name.as_bytes()), target(old), target(new))
    });
    format!("{{\"time\":\"{time}\",\"uid\":{uid},\"user\":{user},{change}\"note\":{}}}\n", quoted(note.as_bytes()))
}

fn quoted(text: &[u8]) -> String {
    let mut out = String::from('"');
    for letter in String::from_utf8_lossy(text).chars() {
        match letter {
            '"' | '\\' => out.extend(['\\', letter]),
            '\0'..='\x1f' => _ = write!(out, "\\u{:04x}", letter as u32),
            _ => out.push(letter),
        }
    }
    out + "\""
}
