//! Uploads of large files. The PUT has no `Authorization`, so its URL is signed with the secret of the user's key.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::{digest, hmac};
use rustix::io::Errno;
use serde::Deserialize;
use serde_json::json;
use weft_dataops::release::{Kind, Releases};
use weft_dataops::tracking::now_ms;

use super::route::Route;
use super::{Repo, no_repository, root};
use crate::call::{Call, ok};
use crate::error::{Cause, Result};
use crate::server::{Server, rejection};
use crate::transfer;

/// A client asks for all URLs first, and may then upload for hours.
const URL_LIFETIME_S: i64 = 24 * 3600;
const MAX_SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Deserialize)]
struct Batch {
    objects: Vec<Object>,
}

#[derive(Deserialize)]
struct Object {
    oid: String,
    size: u64,
}

fn signed_text(kind: Kind, id: &str, object: &Object, expires_s: i64) -> String {
    format!("weft hub upload\n{kind}\n{id}\n{}\n{}\n{expires_s}", object.oid, object.size)
}

async fn signing_key(server: &Server, key: &str) -> Result<hmac::Key> {
    Ok(hmac::Key::new(hmac::HMAC_SHA256, server.identities.secret(key).await.map_err(rejection)?.as_bytes()))
}

/// Gives a URL for each object that the repository lacks.
pub(super) async fn batch(repo: &Repo<'_>, call: &mut Call, key: &str) -> Result {
    let Batch { objects } = call.json().await?;
    let hashes: Vec<String> = objects.iter().map(|object| object.oid.clone()).collect();
    let missing =
        repo.releases.missing_uploads(&repo.path, &hashes, &repo.server.cache).await.map_err(no_repository)?;

    let signer = signing_key(repo.server, key).await?;
    let expires_s = now_ms() / 1000 + URL_LIFETIME_S;
    let url = repo.url(call)?;

    let answer = |object @ Object { oid, size }: &Object| {
        if !missing.contains(oid) {
            return json!({ "oid": oid, "size": size });
        }

        let signature = hmac::sign(&signer, signed_text(repo.kind, &repo.id, object, expires_s).as_bytes());
        let signature = URL_SAFE_NO_PAD.encode(signature);
        let href = format!("{url}/upload/{oid}?size={size}&key={key}&expires={expires_s}&signature={signature}");
        json!({ "oid": oid, "size": size, "actions": { "upload": { "href": href } } })
    };
    ok(&json!({ "transfer": "basic", "objects": objects.iter().map(answer).collect::<Vec<_>>() }))
}

pub(super) async fn receive(server: &Server, call: &mut Call, route: &Route<'_>) -> Result {
    let object = Object { oid: route.rest.join("/"), size: call.argument("size").parse().unwrap_or(0) };
    let expires_s = call.argument("expires").parse().unwrap_or(0);
    let key = call.argument("key");

    let text = signed_text(route.kind, &route.id, &object, expires_s);
    let signature = URL_SAFE_NO_PAD.decode(call.argument("signature")).unwrap_or_default();
    let is_signed = hmac::verify(&signing_key(server, &key).await?, text.as_bytes(), &signature).is_ok();
    if !is_signed || expires_s < now_ms() / 1000 {
        return Err(Cause::Denied.with("the URL of this upload is not valid, or has expired: upload again"));
    }
    call.is_known = true;

    let caller = server.identities.caller_via(&key, call.protocol, Some(call.address)).await.map_err(rejection)?;
    let repo = Repo::new(server, caller, route.kind, route.id.clone())?;
    let file = repo.releases.begin_upload(&repo.path, &object.oid).await.map_err(no_repository)?;

    let handle = file.handle().clone();
    let mut hasher = digest::Context::new(&digest::SHA256);
    let size = transfer::receive(call, &repo.caller, &handle, &mut |piece| hasher.update(piece)).await?;

    let hash = hex::encode(hasher.finish());
    if size != object.size || hash != object.oid {
        return Err(
            Cause::Invalid.with("the upload does not have its size and SHA-256: did the file change meanwhile?")
        );
    }

    file.close().await?;
    ok(&json!({}))
}

/// Removes the uploads that were never committed.
pub(crate) async fn expire_forever(server: &Server) {
    let expiry = server.options.upload_expiry;
    loop {
        tokio::time::sleep((expiry / 2).clamp(Duration::from_secs(1), MAX_SWEEP_INTERVAL)).await;

        for kind in [Kind::Model, Kind::Dataset] {
            let releases = Releases::new(server.own.clone(), kind);
            let all = match releases.find(root(server, kind)).await {
                Ok(all) => all,
                // Nothing of this kind has been published.
                Err(error) if Errno::from_raw_os_error(error.errno()) == Errno::NOENT => continue,
                Err(error) => {
                    tracing::warn!(%error, "no uploads expire until the repositories can be listed");
                    continue;
                }
            };

            for found in all {
                if let Err(error) = releases.expire_uploads(&found.path, expiry).await {
                    tracing::debug!(%error, "cannot remove the expired uploads of {}", found.path);
                }
            }
        }
    }
}
