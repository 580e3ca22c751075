//! Encoding of the system group's trust records.

use super::wire::{Code, CodecError, Reader, Writer, code_enum, code_new, code_struct};
use crate::access::principal::{IdRanges, Principal};
use crate::site::access_keys::{AccessKey, KeyCommand};
use crate::site::accounts::{Account, SignIn};
use crate::site::job_bindings::{JobBinding, JobIdentity};
use crate::site::key_terms::KeyTerms;
use crate::site::secrets::{ClusterSecret, Purpose};
use crate::site::trust::{
    Authority, ChunkKey, Secret, Token, TrustCommand, TrustConfig, TrustOutcome, TrustRecord, User,
};

code_new!(IdRanges);
code_struct!(Principal { id, name, tenant, groups, roles, uids, gids, qos });
code_struct!(Authority { number, certificate, cross, key });
code_struct!(ChunkKey { version, secret, made });
code_struct!(TrustRecord { version, authorities, revoked, keys, next_user });
code_struct!(TrustConfig { version, authorities, crosses, revoked, keys });
code_struct!(User { principal, until, revoked });
code_struct!(Token { id, hash, until, used });
code_enum!(TrustCommand {
    1 => Found { authority, key, admin, until },
    2 => AddUser { principal, until },
    3 => RevokeUser { name },
    4 => AddToken(token),
    5 => UseToken { id, hash, incarnation },
    6 => AddKey { secret },
    7 => AddAuthority(authority),
    8 => DropAuthorities,
    9 => RenewUser { name, until },
    10 => AddSecret(secret),
    11 => RevokeSecret { id },
});
code_struct!(ClusterSecret { id, hash, purpose, added, is_revoked });
code_enum!(Purpose { 1 => Join, 2 => Gateway, 3 => Admin });
code_enum!(TrustOutcome { 1 => Done, 2 => User(user) });
code_struct!(AccessKey { id, secret, user, uid, gid, gids, made });
code_enum!(KeyCommand {
    1 => Add(key),
    2 => Revoke { id },
    3 => Issue { key, terms },
    4 => NoteUse { id },
    5 => Bind(binding),
    6 => Unbind { id },
});
code_struct!(JobIdentity { issuer, audience, subject });
code_struct!(JobBinding { identity, user, nonce });
code_struct!(KeyTerms { id, label, expires, last_used, is_session, parent });
code_struct!(Account { scope, issuer, subject, label, user, signed_in, is_readmitted });
code_struct!(SignIn { issuer, subject, label, names, groups, roles, tenant, uid, gid, uid_seed, lifetime_s });

/// Encoded as a byte string. The decoded copy is zeroised on drop.
impl Code for Secret {
    fn put(&self, out: &mut Writer) {
        out.count(self.bytes().len());
        out.raw(self.bytes());
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let len = from.count()?;
        Ok(Secret::new(from.raw(len)?))
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        Secret::new(&rng.bytes(12))
    }
}
