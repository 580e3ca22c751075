//! Compares the ended shares of two images of a space, at the inodes where the removals began.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::store::{self, Record};
use crate::governance::hints::Birth;
use crate::ids::{Ino, SpaceId, VolumeId};
use crate::name::Name;
use crate::namespace::records;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The name and the record of each such inode. The root has no birth here.
pub struct EndedShares(BTreeMap<Option<Birth>, (String, Record)>);

impl EndedShares {
    /// The records that name the inodes. The others are too many to copy: a removal writes one for each file.
    pub(crate) fn keys(space: SpaceId) -> [Range<Bytes>; 2] {
        let first = |ino| keys::ended_shares(space, Birth { ino, ..Birth::default() });
        let names = keys::unshared_entries(space, 0).start..keys::unshared_entries(space, u64::MAX).end;
        [first(Ino::ROOT)..first(Ino(Ino::ROOT.0 + 1)), names]
    }

    /// Reads those of a space.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn read(view: &dyn View, space: SpaceId) -> Result<EndedShares, ViewError> {
        let [root, names] = EndedShares::keys(space);
        let mut all = BTreeMap::new();
        records::scan(view, root, |key, value| {
            let stored = codec::decode(value).map_err(|err| records::damaged(key, &err))?;
            all.insert(None, ("/".to_string(), store::parts(stored).0));
            Ok(ControlFlow::Continue(()))
        })?;

        let mut named: Vec<(Name, Birth)> = Vec::new();
        records::scan(view, names, |key, value| {
            named.push(codec::decode(value).map_err(|err| records::damaged(key, &err))?);
            Ok(ControlFlow::Continue(()))
        })?;
        for (name, birth) in named {
            all.insert(Some(birth), (name.to_string(), store::read(view, space, birth)?));
        }
        Ok(EndedShares(all))
    }

    /// Whether no share has ended.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The names of the inodes that have lost rights since an earlier image, each with its volume if that is known.
    pub fn since(&self, earlier: &EndedShares) -> BTreeSet<(String, Option<VolumeId>)> {
        let mut ended = BTreeSet::new();
        for (inode, (name, record)) in &self.0 {
            let before = earlier.0.get(inode).map(|(_, record)| record);
            if inode.is_some() && before.is_none() && record.is_empty() {
                ended.insert((name.clone(), None));
            }
            for (entry, limit) in record {
                if before.and_then(|before| before.get(entry)).is_none_or(|rights| *rights & !*limit != 0) {
                    ended.insert((name.clone(), Some(entry.1)));
                }
            }
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::{READ, Who};

    #[test]
    fn only_the_shares_that_have_ended_since_are_listed() {
        let space = SpaceId(1);
        let with = |limits: &[u8]| {
            let key = keys::ended_shares(space, Birth { ino: Ino::ROOT, ..Birth::default() });
            let value = |limit: u8| codec::encode(&vec![((Who::Group(7), VolumeId(2)), limit)]);
            let view: BTreeMap<Bytes, Bytes> = limits.iter().map(|limit| (key.clone(), value(*limit))).collect();
            EndedShares::read(&view, space).unwrap()
        };

        let root = BTreeSet::from([("/".to_string(), Some(VolumeId(2)))]);
        assert_eq!(with(&[0]).since(&with(&[])), root);
        assert_eq!(with(&[0]).since(&with(&[READ])), root);
        assert!(with(&[0]).since(&with(&[0])).is_empty());
        assert!(with(&[READ]).since(&with(&[0])).is_empty());
    }
}
