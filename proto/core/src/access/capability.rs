//! Capabilities: tokens that grant access to the chunks of a space.
//!
//! The leader of the space's metadata group issues them, and any chunk server verifies them locally. A token is the
//! encoded [`Capability`] followed by a MAC, which `weft-node` computes and verifies with a shared key.

pub use crate::deprecated::access_capability::*;
use crate::ids::{ClientId, PrincipalId, SpaceId, TenantId};
use crate::refusal::Refusal;

/// Permission to read chunks and to report them as corrupt.
pub const READ: u8 = 1;
/// Permission to store chunks.
pub const WRITE: u8 = 2;
/// In place of [`READ`], in a guarded space: permission to read the client's own chunks, and others with a ticket.
pub const TICKETED: u8 = 4;
/// The lifetime of a capability in seconds. Session keep-alives renew it every few seconds.
pub const LIFETIME_S: i64 = 180;
/// The encoded length, without the MAC.
const LEN: usize = 1 + 4 + 8 + 8 + 8 + 4 + 1 + 4 + 8;
const VERSION: u8 = 2;

/// The claims of a capability.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capability {
    /// The version of the MAC key.
    pub key: u32,
    /// The user it was issued to. It is useless to any other user who obtains it.
    pub user: PrincipalId,
    /// The client it was issued to.
    pub client: ClientId,
    /// The space whose chunks it covers.
    pub space: SpaceId,
    /// The tenant it was issued for.
    pub tenant: TenantId,
    /// A bit set of [`READ`] and [`WRITE`].
    pub rights: u8,
    /// Class of service.
    pub qos: u32,
    /// The expiry time, in Unix seconds.
    pub until: i64,
}

/// A chunk access to check against a capability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asked {
    /// The user that the connection authenticated.
    pub user: PrincipalId,
    /// The requesting client.
    pub client: ClientId,
    /// The space of the chunks.
    pub space: SpaceId,
    /// [`READ`] or [`WRITE`].
    pub right: u8,
}

impl Capability {
    /// Encodes the claims, without a MAC.
    pub fn encode(&self) -> Vec<u8> {
        let Capability { key, user, client, space, tenant, rights, qos, until } = self;
        let mut out = Vec::with_capacity(LEN);
        out.push(VERSION);
        out.extend_from_slice(&key.to_be_bytes());
        out.extend_from_slice(&user.0.to_be_bytes());
        out.extend_from_slice(&client.0.to_be_bytes());
        out.extend_from_slice(&space.0.to_be_bytes());
        out.extend_from_slice(&tenant.0.to_be_bytes());
        out.push(*rights);
        out.extend_from_slice(&qos.to_be_bytes());
        out.extend_from_slice(&until.to_be_bytes());
        out
    }

    /// Splits a token into its claims, the bytes that the MAC covers, and the MAC. Do not trust the claims before
    /// verifying the MAC.
    pub fn decode(bytes: &[u8]) -> Option<(Capability, &[u8], &[u8])> {
        let (body, sum) = bytes.split_at_checked(LEN)?;
        let mut left = body;
        let [VERSION] = take(&mut left)? else { return None };
        let capability = Capability {
            key: u32::from_be_bytes(take(&mut left)?),
            user: PrincipalId(u64::from_be_bytes(take(&mut left)?)),
            client: ClientId(u64::from_be_bytes(take(&mut left)?)),
            space: SpaceId(u64::from_be_bytes(take(&mut left)?)),
            tenant: TenantId(u32::from_be_bytes(take(&mut left)?)),
            rights: u8::from_be_bytes(take(&mut left)?),
            qos: u32::from_be_bytes(take(&mut left)?),
            until: i64::from_be_bytes(take(&mut left)?),
        };
        Some((capability, body, sum))
    }

    /// Checks that the capability permits this access at time `now`.
    ///
    /// # Errors
    /// [`Refusal::NotTrusted`], with the reason.
    pub fn allows(&self, asked: Asked, now: i64) -> Result<(), Refusal> {
        let Asked { user, client, space, right } = asked;
        let no = |why: &str| Err(Refusal::NotTrusted { why: why.into() });
        if self.user != user {
            no("the capability was issued to another user")
        } else if self.client != client {
            no("the capability was issued to another client")
        } else if self.space != space {
            no("the capability is for another space")
        } else if self.rights & right != right {
            no("the capability does not grant this permission")
        } else if self.until <= now {
            no("the capability has expired")
        } else {
            Ok(())
        }
    }
}

fn take<const N: usize>(left: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = left.split_first_chunk()?;
    *left = rest;
    Some(*first)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn encoding_round_trips(
            key: u32, user: u64, client: u64, space: u64, tenant: u32, rights: u8, qos: u32, until: i64, sum: [u8; 4],
        ) {
            let capability = Capability {
                key, user: PrincipalId(user), client: ClientId(client), space: SpaceId(space),
                tenant: TenantId(tenant), rights, qos, until,
            };
            let bytes = [&capability.encode()[..], &sum].concat();
            let body = capability.encode();
            prop_assert_eq!(Capability::decode(&bytes), Some((capability, &body[..], &sum[..])));
            for cut in 0..LEN {
                prop_assert_eq!(Capability::decode(&bytes[..cut]), None);
            }
        }
    }

    #[test]
    fn is_bound_to_user_client_space_rights_and_expiry() {
        let capability = Capability {
            user: PrincipalId(5),
            client: ClientId(1),
            space: SpaceId(7),
            rights: READ,
            until: 100,
            ..Capability::default()
        };
        let asked = Asked { user: PrincipalId(5), client: ClientId(1), space: SpaceId(7), right: READ };
        assert_eq!(capability.allows(asked, 99), Ok(()));
        assert!(capability.allows(asked, 100).is_err());
        for other in [
            Asked { right: WRITE, ..asked },
            Asked { right: READ | WRITE, ..asked },
            Asked { space: SpaceId(8), ..asked },
            Asked { client: ClientId(2), ..asked },
            Asked { user: PrincipalId(6), ..asked },
        ] {
            assert!(capability.allows(other, 99).is_err(), "{other:?}");
        }
    }
}
