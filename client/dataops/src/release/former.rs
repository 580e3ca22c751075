//! The ledgers that may once have had a path.
//!
//! A ledger cannot move within its volume, so its path there is a suffix of every path that it has had. Looking up each
//! suffix in each volume is therefore exhaustive.

use weft_client::fs::Fs;
use weft_client::{Attr, Flags, Found, Ino, Refusal, Volume, site};

use super::erase::permitted;
use crate::error::{At, Result, optional};
use crate::path::name;

/// The candidates for one path.
#[derive(Clone, Default)]
pub(super) struct FormerLedgers {
    pub(super) found: Vec<(Volume, Ino)>,
    /// The volumes that may have others: each is deleted but kept, or closed to this user.
    pub(super) unchecked: Vec<site::Volume>,
}

impl FormerLedgers {
    pub(super) async fn find(fs: &Fs, volumes: &[site::Volume], path: &str) -> Result<FormerLedgers> {
        let mut former = FormerLedgers::default();
        for info in volumes {
            if info.is_retained() {
                former.unchecked.push(info.clone());
            }
            if !info.is_live() {
                continue;
            }

            let volume = fs.client().volume_by_id(info.id).await?;
            match permitted(ledgers_in(fs, &volume, path).await)?.flatten() {
                Some(ledgers) => former.found.extend(ledgers.into_iter().map(|ledger| (volume.clone(), ledger))),
                None => former.unchecked.push(info.clone()),
            }
        }
        Ok(former)
    }
}

/// `None` if this user may not list the volume. Trying would be audited as a denial.
async fn ledgers_in(fs: &Fs, volume: &Volume, path: &str) -> Result<Option<Vec<Ino>>> {
    let root = volume.getattr(fs.cred(), Ino::ROOT).await.at(&volume.info().name)?;
    if !root.flags().holds_ledger() {
        return Ok(Some(Vec::new()));
    }
    let is_readable = match volume.inspect(fs.cred(), vec![Ino::ROOT]).await {
        // Below feature level 4 nothing is audited.
        Err(weft_client::Error::Refused(Refusal::UpgradeRequired { .. })) => true,
        inspected => inspected?.iter().flatten().any(|root| root.readable),
    };
    if !is_readable {
        return Ok(None);
    }

    let names: Vec<&str> = path.split('/').skip(1).collect();
    let mut found = Vec::new();
    // The root volume never moves.
    let last_start = if volume.info().name == site::ROOT_VOLUME { 0 } else { names.len() };
    for start in 0..=last_start {
        found.extend(ledger_below(fs, volume, root.clone(), &names[start..]).await?);
    }
    Ok(Some(found))
}

async fn ledger_below(fs: &Fs, volume: &Volume, mut dir: Attr, names: &[&str]) -> Result<Option<Ino>> {
    for entry in names {
        match optional(volume.lookup(fs.cred(), dir.ino, name(entry)?).await.at(&volume.info().name))? {
            Some(Found::Inode(next)) if next.flags().holds_ledger() => dir = next,
            _ => return Ok(None),
        }
    }
    Ok(dir.flags().has(Flags::LEDGER).then_some(dir.ino))
}
