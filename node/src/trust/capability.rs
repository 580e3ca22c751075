//! Issues and verifies capabilities, authenticated with HMAC-SHA256 under a key that only the cluster's nodes hold.

use std::ops::Range;

use bytes::Bytes;
use ring::hmac::{HMAC_SHA256, Key, sign, verify};
use weft_core::access::capability::{Asked, Capability, LIFETIME_S};
use weft_core::access::ticket::Ticket;
use weft_core::ids::{ChunkId, ClientId, SpaceId};
use weft_core::refusal::Refusal;
use weft_core::site::trust::TrustConfig;

/// Issues a capability under the active key; `None` while the node has not received a key.
pub fn mint(news: &TrustConfig, says: Capability, now: i64) -> Option<Bytes> {
    let key = news.key_in_use(now)?;
    let mut bytes = Capability { key: key.version, until: now + LIFETIME_S, ..says }.encode();
    let sum = sign(&Key::new(HMAC_SHA256, key.secret.bytes()), &bytes);
    bytes.extend_from_slice(sum.as_ref());
    Some(bytes.into())
}

/// Issues a ticket for each range under the active key; none while the node has not received a key.
pub(super) fn mint_tickets(
    news: &TrustConfig,
    client: ClientId,
    space: SpaceId,
    ranges: impl Iterator<Item = (ChunkId, Range<u32>)>,
    now: i64,
) -> Vec<Bytes> {
    let Some(key) = news.key_in_use(now) else { return Vec::new() };
    let secret = Key::new(HMAC_SHA256, key.secret.bytes());
    let until = (now + LIFETIME_S).max(0) as u64;
    let tickets =
        ranges.map(|(chunk, Range { start, end })| Ticket { key: key.version, client, chunk, start, end, until });
    tickets
        .map(|ticket| [&ticket.encode(), sign(&secret, &ticket.signed_bytes(space)).as_ref()].concat().into())
        .collect()
}

/// The claims of a ticket that is authentic and has not expired.
pub(super) fn verify_ticket(news: &TrustConfig, shown: &[u8], space: SpaceId, now: i64) -> Option<Ticket> {
    let (ticket, sum) = Ticket::decode(shown)?;
    let key = news.keys.iter().find(|key| key.version == ticket.key)?;
    verify(&Key::new(HMAC_SHA256, key.secret.bytes()), &ticket.signed_bytes(space), sum).ok()?;
    (ticket.until > now.max(0) as u64).then_some(ticket)
}

/// Verifies that a presented capability currently allows a request.
///
/// # Errors
/// [`Refusal::NotTrusted`], with the reason; [`Refusal::Busy`] while the node has not received a key.
pub fn check(news: &TrustConfig, shown: &[u8], asked: Asked, now: i64) -> Result<(), Refusal> {
    let no = |why: &str| Err(Refusal::NotTrusted { why: why.into() });
    if news.keys.is_empty() {
        return Err(Refusal::Busy { retry_after_ms: 200 });
    }
    if shown.is_empty() {
        return no("the request has no capability: open a session in the space first");
    }
    let Some((says, body, sum)) = Capability::decode(shown) else { return no("the capability is malformed") };
    let Some(key) = news.keys.iter().find(|key| key.version == says.key) else {
        return no("the capability was signed with a key that has been retired");
    };
    if verify(&Key::new(HMAC_SHA256, key.secret.bytes()), body, sum).is_err() {
        return no("the capability is forged or corrupt");
    }
    says.allows(asked, now)
}

#[cfg(test)]
mod tests {
    use weft_core::access::capability::{READ, WRITE};
    use weft_core::ids::{ClientId, PrincipalId, SpaceId};
    use weft_core::site::trust::{ChunkKey, KEY_PROPAGATION_S, Secret};
    use weft_core::time::Timestamp;

    use super::*;

    const ASKED: Asked = Asked { user: PrincipalId(5), client: ClientId(9), space: SpaceId(3), right: READ };

    fn news(versions: &[u32]) -> TrustConfig {
        let key = |version: &u32| ChunkKey {
            version: *version,
            secret: Secret::new(&[*version as u8; 32]),
            made: Timestamp::default(),
        };
        TrustConfig { version: 1, keys: versions.iter().map(key).collect(), ..TrustConfig::default() }
    }

    fn says(rights: u8) -> Capability {
        let Asked { user, client, space, .. } = ASKED;
        Capability { user, client, space, rights, ..Capability::default() }
    }

    fn minted(news: &TrustConfig, rights: u8) -> Bytes {
        mint(news, says(rights), 1000).unwrap()
    }

    #[test]
    fn a_capability_is_valid_under_its_key_until_it_expires() {
        let shown = minted(&news(&[1]), READ | WRITE);
        assert_eq!(check(&news(&[1]), &shown, Asked { right: WRITE, ..ASKED }, 1000 + LIFETIME_S - 1), Ok(()));
        assert!(check(&news(&[1]), &shown, ASKED, 1000 + LIFETIME_S).is_err());
        assert!(check(&news(&[1]), &shown, Asked { user: PrincipalId(6), ..ASKED }, 1000).is_err());
        assert!(check(&news(&[1]), &[], ASKED, 1000).is_err());
        assert!(mint(&news(&[]), Capability::default(), 0).is_none());
        let unheard = check(&news(&[]), &shown, ASKED, 1000);
        assert!(matches!(unheard, Err(Refusal::Busy { .. })), "a node that just started has no key yet");
    }

    #[test]
    fn a_key_stays_valid_for_one_rotation() {
        let shown = minted(&news(&[1]), READ);
        assert_eq!(check(&news(&[1, 2]), &shown, ASKED, 1000), Ok(()));
        assert!(check(&news(&[2, 3]), &shown, ASKED, 1000).is_err());
        assert_eq!(check(&news(&[1, 2]), &minted(&news(&[1, 2]), READ), ASKED, 1000), Ok(()));
    }

    #[test]
    fn a_new_key_is_used_only_after_it_has_propagated() {
        let mut news = news(&[1, 2]);
        news.keys[1].made = Timestamp { secs: 1000, nanos: 0 };
        let key_at = |now| Capability::decode(&mint(&news, says(READ), now).unwrap()).unwrap().0.key;
        assert_eq!([1000, 1000 + KEY_PROPAGATION_S - 1, 1000 + KEY_PROPAGATION_S].map(key_at), [1, 1, 2]);
        news.keys.remove(0);
        assert!(mint(&news, Capability::default(), 1000).is_some(), "the first key is used immediately");
    }

    #[test]
    fn tampering_with_any_byte_is_detected() {
        let shown = minted(&news(&[1]), READ);
        for at in 0..shown.len() {
            let mut forged = shown.to_vec();
            forged[at] ^= 1;
            assert!(check(&news(&[1]), &forged, ASKED, 1000).is_err(), "byte {at}");
        }
    }
}
