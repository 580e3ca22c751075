//! `weft site token` and `weft site enrol`.

use std::io::Read;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde_json::json;
use weft_client::site::peers::PeerSite;
use weft_client::storage::{Invitation, StorageCommand};
use weft_client::{Client, Refusal, Timestamp};
use weft_core::codec;
use weft_node::env::Rng;
use weft_node::real::SystemRng;
use weft_node::trust::token;

use super::{subscribe, successor};
use crate::args::{ConnectArgs, EnrolArgs, SiteTokenArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::{human, output};

const PREFIX: &str = "weft-site-";
const MAX_TOKEN_BYTES: u64 = 1 << 20;

/// The secret of an invitation, and the trust bundle of the site that made it.
#[derive(Debug, PartialEq, Eq)]
struct Token {
    id: u64,
    secret: [u8; 16],
    site: PeerSite,
}

impl Token {
    fn encode(&self) -> String {
        let body = [&self.id.to_be_bytes()[..], &self.secret, &codec::encode_peer(&self.site)].concat();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode([&body[..], &token::hash(&body)[..4]].concat()))
    }

    /// Mail and terminals break a long word into lines.
    fn parse(text: &str) -> Option<Token> {
        let word: String =
            text.chars().filter(|letter| !letter.is_whitespace() && !"\u{feff}\"'".contains(*letter)).collect();
        let bytes = URL_SAFE_NO_PAD.decode(word.strip_prefix(PREFIX)?).ok()?;
        let (body, _) = bytes.split_last_chunk::<4>().filter(|(body, sum)| token::hash(body).starts_with(*sum))?;

        let (id, rest) = body.split_first_chunk()?;
        let (secret, site) = rest.split_first_chunk()?;
        Some(Token { id: u64::from_be_bytes(*id), secret: *secret, site: codec::decode_peer(site).ok()? })
    }
}

pub(crate) async fn token(to: &ConnectArgs, args: SiteTokenArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = "make a token for a site";
    let mut site = client.trust_bundle().await.doing(doing)?;
    if !args.at.is_empty() {
        site.addrs = args.at;
    }

    if args.name.as_ref().is_some_and(|name| !(1..=64).contains(&name.len()) || name.contains([':', '/'])) {
        return Err(Failure::usage("a site's name has 1 to 64 bytes, without `:` or `/`"));
    }

    let secret = (u128::from(SystemRng.roll()) << 64 | u128::from(SystemRng.roll())).to_be_bytes();
    let token = Token { id: SystemRng.roll(), secret, site };
    let mut invitation = Invitation::default();
    invitation.id = token.id;
    invitation.hash = token::hash(&token.secret);
    invitation.until = client.cluster_time().await.doing(doing)?.after(args.valid_for).secs;
    invitation.volumes = volume_names(&client, &args.read).await?;
    invitation.name = args.name;
    client.change_storage(StorageCommand::Invite(invitation.clone())).await.doing(doing)?;

    let Invitation { until, volumes, .. } = invitation;
    output::done(json, json!({ "token": token.encode(), "expires_at": until, "volumes": volumes }), token.encode())?;
    if !json {
        let may = if volumes.is_empty() { "no volume".into() } else { volumes.join(", ") };
        let until = human::time(Timestamp { secs: until, nanos: 0 });
        output::note(format!("one site can run `weft site enrol TOKEN` until {until}, and may then read {may}"));
    }
    close(&client).await
}

/// Tidies a list of names, and warns of those that no volume has yet.
async fn volume_names(client: &Client, given: &[String]) -> Result<Vec<String>, Failure> {
    let volumes = client.volumes().await.doing("list the volumes")?;

    let mut names = Vec::new();
    for name in given.iter().map(|name| name.trim()).filter(|name| !name.is_empty()) {
        let name = weft_proto::convert::parse_volume_name(name.into())
            .map_err(|refusal| Failure::usage(refusal.to_string()))?;
        if !volumes.iter().any(|volume| volume.name == name && !volume.deleting) {
            output::warning(&Failure::new(format!("there is no volume {name} yet")).hint("see `weft volume list`"));
        }
        names.push(name);
    }
    Ok(names)
}

pub(crate) async fn enrol(to: &ConnectArgs, args: EnrolArgs, json: bool) -> Result<(), Failure> {
    let mut text = args.token;
    if text == "-" {
        text.clear();
        std::io::stdin().lock().take(MAX_TOKEN_BYTES).read_to_string(&mut text).doing("read the token")?;
    }
    let hint = "copy all that `weft site token` prints on the other site";
    let token = Token::parse(&text).ok_or_else(|| Failure::usage("that is not a whole token of a site").hint(hint))?;

    let client = connect(to).await?;
    let map = client.refresh_map().await.doing("list trusted sites")?;
    if map.site == token.site.site {
        let hint = "run this on the other site; if this is another cluster, create it again to give it another id";
        return Err(
            Failure::new(format!("this site has the id {}, as the one that made the token has", map.site)).hint(hint)
        );
    }

    let peers = successor::settled(&map.peers);
    let known = peers.iter().find(|peer| peer.site == token.site.site);
    let former = successor::namesake(&peers, token.site.site, args.name.as_deref());
    let name = args.name.unwrap_or_else(|| known.unwrap_or(&token.site).name.clone());
    let shared = volume_names(&client, &args.share).await?;
    let peer = trusted(token.site, former.or(known), name, shared);

    let doing = format!("enrol at site {}", peer.name);
    let top = subscribe::check(&client, &peer.name, &args.subscription).await?;
    let first = if former.is_some() { successor::interim(&peer, known) } else { peer.clone() };
    client.trust_site(&first).await.doing(&doing)?;

    let enrolled = client.enrol(peer.site, token.id, Bytes::copy_from_slice(&token.secret)).await;
    if enrolled.is_err() {
        successor::take_back(&client, peer.site, known).await;
    }

    let is_refused = enrolled.as_ref().is_err_and(|error| matches!(error.refusal(), Some(Refusal::NotTrusted { .. })));
    let hint = format!("`weft site token` on site {} makes a new token", peer.name);
    let name = enrolled.doing(&doing).map_err(|failure| if is_refused { failure.hint(hint) } else { failure })?;

    if let Some(former) = former {
        successor::replace(&client, former, peer.site, known).await?;
        client.trust_site(&peer).await.doing(&doing)?;
    }

    let (mut shown, said) = subscribe::subscribe(&client, &peer, &top, &args.subscription).await?;
    shown["name"] = name.as_str().into();
    output::done(json, shown, format!("enrolled as {name}; {said}"))?;
    close(&client).await
}

/// The record of the site that made a token. What it, or the site that it replaces, was allowed before stays.
fn trusted(bundle: PeerSite, known: Option<&PeerSite>, name: String, shared: Vec<String>) -> PeerSite {
    let call = !shared.is_empty() || known.is_some_and(|known| known.call);
    let only = match known {
        _ if !shared.is_empty() => shared,
        Some(known) => known.only.clone(),
        None => vec![PeerSite::NO_VOLUME.into()],
    };
    PeerSite { name, call, only, ..bundle }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_wrapping_but_no_other_change() {
        let site = PeerSite { name: "hub".into(), authorities: vec![vec![7; 90].into()], ..PeerSite::default() };
        let token = Token { id: 5, secret: [9; 16], site };
        let text = token.encode();
        assert_eq!(Token::parse(&format!(" '{}\r\n  {}'\n", &text[..40], &text[40..])), Some(token));

        for at in 0..text.len() {
            assert_eq!(Token::parse(&text[..at]), None);
            for letter in ["A", "_", "é"].into_iter().filter(|letter| **letter != text[at..=at]) {
                assert_eq!(Token::parse(&format!("{}{letter}{}", &text[..at], &text[at + 1..])), None);
            }
        }
    }
}
