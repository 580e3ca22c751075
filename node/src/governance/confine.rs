//! Keeps a tenant's root from being root in the volumes that all tenants share.

use weft_core::access::group_gids::carried;
use weft_core::access::principal::{NOBODY, Principal};
use weft_core::entry::Cred;
use weft_core::ids::{ClientId, Ino, VolumeId};
use weft_core::machine;
use weft_core::name::Name;
use weft_core::namespace::inode::SlotRef;
use weft_core::namespace::op::Op;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::refusal::Refusal;
use weft_core::site::{TOMBSTONE_PREFIX, Volume};

use super::Request;
use crate::meta::Group;

fn squash(cred: &mut Cred, user: &Principal) {
    if cred.uid == 0 {
        cred.uid = NOBODY;
        cred.gid = NOBODY;
        // The user is still a member of its groups.
        let carried = carried(user);
        cred.gids.retain(|gid| carried.contains(gid));
    }
}

/// Whether a user may act as root, and must not in a volume.
fn is_confined(user: &Principal, volume: Option<&Volume>) -> bool {
    user.tenant.0 != 0 && user.uids.contains(0) && volume.is_none_or(|volume| volume.tenant != user.tenant)
}

impl Request<'_> {
    pub(super) fn is_confined_in(&self, volume: VolumeId) -> bool {
        self.user.tenant.0 != 0 && is_confined(self.user, self.enforcer.map.get().volume(volume))
    }

    /// Maps root to nobody outside the user's tenant.
    pub(crate) fn confine(&self, cred: &mut Cred) {
        if self.is_confined_in(self.volume) {
            squash(cred, self.user);
        }
    }

    /// [`Request::confine`] for a copy.
    pub(super) fn confined(&self, cred: &Cred) -> Cred {
        let mut cred = cred.clone();
        self.confine(&mut cred);
        cred
    }

    /// [`Request::confine`] for a mutation. Root still attaches and detaches its own tenant's volumes, and keeps
    /// their tombstones.
    pub(crate) async fn confine_op(&self, group: &Group, cred: &mut Cred, op: &mut Op) -> Result<(), Refusal> {
        let others = if let Op::TakeSnapshot { also, .. } = op { &also[..] } else { &[] };
        if !self.is_confined_in(self.volume) && !others.iter().any(|volume| self.is_confined_in(*volume)) {
            return Ok(());
        }

        match op {
            Op::MakeJunction { slot, .. } if self.owns(*slot) == Some(true) => return Ok(()),
            Op::RemoveJunction { parent, name } => {
                // A junction may outlast its volume.
                if self.junction(group, cred, *parent, name).await?.is_some_and(|slot| self.owns(slot) != Some(false)) {
                    return Ok(());
                }
            }
            Op::SetXattr { ino: Ino::ROOT, name, .. } | Op::RemoveXattr { ino: Ino::ROOT, name } => {
                if let Some(entry) = name.as_bytes().strip_prefix(TOMBSTONE_PREFIX)
                    && let Ok(entry) = Name::parse(entry.to_vec())
                    && let Some(slot) = self.junction(group, cred, Ino::ROOT, &entry).await?
                    && self.owns(slot) == Some(true)
                {
                    return Ok(());
                }
            }
            // A lease's holder checks permissions itself, and would do so as root.
            Op::Lease { .. } | Op::Reserve { .. } => {
                return Err(Refusal::Unsupported { what: "a lease outside the tenant's volumes".into() });
            }
            Op::Share { dirs } | Op::LeaseForRemoval { dirs } => dirs.clear(),
            Op::Held { items, .. } => items.iter_mut().for_each(|item| squash(&mut item.cred, self.user)),
            _ => {}
        }
        squash(cred, self.user);
        Ok(())
    }

    async fn junction(&self, group: &Group, cred: &Cred, parent: Ino, name: &Name) -> Result<Option<SlotRef>, Refusal> {
        let lookup = Query::Lookup { parent, name: name.clone() };
        let found = group.read(|view| machine::query(view, self.volume, ClientId(0), cred, &lookup)).await?;
        Ok(if let Ok(Answer::Found(Found::Junction(slot))) = found { Some(slot) } else { None })
    }

    /// Whether a junction leads to the user's tenant; `None` if it leads nowhere.
    fn owns(&self, slot: SlotRef) -> Option<bool> {
        let map = self.enforcer.map.index();
        let target = map.volumes_of(slot.space).next()?;
        Some(target.tenant == self.user.tenant)
    }
}
