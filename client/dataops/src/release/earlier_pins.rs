//! Records the holders of pins and named snapshots, for the releases of Weft 0.2.1 or earlier, and those from below
//! feature level 12.
//!
//! Only a release's manifest names its pins, so this reads every manifest. It goes by inodes, to reach volumes that are
//! not attached.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::{Attr, Cred, Dirent, Flags, Found, Ino, Kind, Refusal, Snapshot, Volume};
use weft_core::governance::hints::{Birth, ReleaseIdentity};

use super::identity::SnapshotIdentity;
use super::inputs::{is_pin_of, parse_pin, snapshots};
use super::{Info, MANIFEST};
use crate::error::{At, Result, optional};
use crate::path::name;

const PAGE_ENTRIES: u32 = 1000;

/// Has the cluster keep each pin for as long as its release exists. It needs feature level 12, and a credential that
/// may act as the publishers. Repeating it is harmless. Returns a warning for each directory that it had to skip.
pub fn hold_earlier_pins(fs: &Fs) -> BoxFuture<'_, Result<Vec<String>>> {
    Box::pin(async move {
        let mut volumes = Vec::new();
        let mut pins = Pins::new();
        let mut warnings = Vec::new();
        for info in fs.client().volumes().await? {
            if !info.is_live() {
                continue;
            }
            let volume = fs.client().volume_by_id(info.id).await?;
            match volume.snapshots(fs.cred()).await {
                Ok(mut taken) => {
                    taken.retain(|snapshot| snapshot.protected && snapshot.was_taken_in(&info));
                    for pin in taken {
                        pins.entry(pin.name.to_string()).or_default().push((volume.clone(), pin));
                    }
                }
                Err(error) => warnings.push(format!("cannot list the pins of volume {}: {error}", info.name)),
            }
            volumes.push(volume);
        }
        if pins.is_empty() {
            return Ok(warnings);
        }

        for volume in &volumes {
            let mut walk = Walk { fs, volume, pins: &pins, left: vec![Ino::ROOT] };
            while let Some(dir) = walk.left.pop() {
                if let Err(error) = optional(walk.visit(dir).await) {
                    let place = format!("directory {dir} of volume {}", volume.info().name);
                    warnings.push(format!("the pins of releases in {place} may have no holder: {error}"));
                }
            }
        }
        Ok(warnings)
    })
}

/// The volumes that have each protected snapshot, by its name.
type Pins = BTreeMap<String, Vec<(Volume, Snapshot)>>;

/// A depth-first walk of a volume's versions, and of the directories above them.
struct Walk<'a> {
    fs: &'a Fs,
    volume: &'a Volume,
    pins: &'a Pins,
    left: Vec<Ino>,
}

impl Walk<'_> {
    async fn visit(&mut self, dir: Ino) -> Result<()> {
        let cred = self.fs.cred();
        let attr = self.volume.getattr(cred, dir).await?;
        if attr.flags().has(Flags::SEALED) {
            return self.hold_pins_of(&attr).await;
        }
        if !attr.flags().holds_ledger() {
            return Ok(());
        }

        let mut after = None;
        loop {
            let page = self.volume.readdir(cred, dir, after.take(), PAGE_ENTRIES, false).await?;
            for entry in page.entries {
                let is_internal = attr.flags().has(Flags::LEDGER) && entry.name.as_bytes().starts_with(b".");
                if !is_internal && let Dirent::Inode { ino, kind: Kind::Directory } = entry.dirent {
                    self.left.push(ino);
                }
                after = Some(entry.name);
            }
            if page.end {
                return Ok(());
            }
        }
    }

    /// The snapshots that an input may be in. Without an identity or a volume of that name, all of its name count.
    async fn named(
        &self,
        volume: &str,
        snapshot: &str,
        identity: Option<SnapshotIdentity>,
    ) -> Result<Vec<&(Volume, Snapshot)>> {
        // A mirrored release is retired at its source, which would end no hold here.
        if self.volume.mirror_state(self.fs.cred()).await?.target.is_some_and(|target| target.follows()) {
            return Ok(Vec::new());
        }

        let map = self.fs.client().cluster_map();
        let space = map.volumes.iter().find(|each| each.name == volume && each.is_live()).map(|each| each.space);
        let mut found: Vec<_> = self.pins.get(snapshot).into_iter().flatten().collect();
        found.retain(|(volume, snapshot)| match identity {
            Some(identity) => identity.id == snapshot.id,
            None => space.is_none_or(|space| space == volume.info().space),
        });
        Ok(found)
    }

    async fn hold_pins_of(&self, tree: &Attr) -> Result<()> {
        let Walk { fs, volume, .. } = *self;
        let ledger = volume.getattr(fs.cred(), tree.parent).await?;
        if !ledger.flags().has(Flags::LEDGER) {
            return Ok(());
        }
        let Found::Inode(manifest) = volume.lookup(fs.cred(), tree.ino, name(MANIFEST)?).await? else { return Ok(()) };
        let file = volume.open(fs.cred(), manifest.ino, true, false).await?;
        let (info, provenance) = Info::read_file(&file, MANIFEST).await?;

        let holder = ReleaseIdentity {
            site: fs.client().cluster_map().site,
            tenant: volume.info().tenant,
            space: volume.info().space,
            volume: volume.id(),
            ledger: Birth::from(&ledger),
            tree: Birth::from(tree),
        };
        let publisher = Cred { uid: tree.uid, ..fs.cred().clone() };
        for (input_volume, snapshot) in snapshots(&info.inputs) {
            if parse_pin(snapshot).is_none() {
                let identity = provenance.identities.snapshot(input_volume, snapshot);
                for (held, found) in self.named(input_volume, snapshot, identity).await? {
                    match held.hold_snapshot(&publisher, found, Ino::ROOT, holder).await {
                        // A lazy mirror takes no holds.
                        Err(weft_client::Error::Refused(Refusal::Mirrored)) => {}
                        held => _ = held.at(snapshot)?,
                    }
                }
            }

            let Some((uid, id)) = parse_pin(snapshot).filter(|(uid, _)| is_pin_of(tree.uid, *uid)) else { continue };
            let Some(volumes) = self.pins.get(snapshot) else { continue };
            for (pinned, _) in volumes {
                match pinned.hold_pin(&Cred { uid, ..publisher.clone() }, id, holder).await {
                    // It has a holder, such as the same version in a clone's origin.
                    Err(weft_client::Error::Refused(Refusal::InUse { .. })) => {}
                    held => held.at(snapshot)?,
                }
            }
        }
        Ok(())
    }
}
