//! Access keys, as a gateway uses them.

use weft_client::fs::Fs;
use weft_client::{Identities, Refusal};

use super::Clusters;
use super::policies::assert_reads;
use crate::compat::stored::archive::connect_options;

struct Key {
    id: String,
    secret: String,
}

impl Key {
    fn load(clusters: &Clusters, file: &str) -> Key {
        let json = clusters.stored.json(file);
        Key { id: json["access_key"].as_str().unwrap().into(), secret: json["secret_key"].as_str().unwrap().into() }
    }

    async fn verify(&self, gateway: &Fs) -> Result<(), weft_client::Error> {
        Identities::new(gateway.clone(), connect_options(1)).verify(&self.id, self.secret.as_bytes()).await
    }
}

pub(super) async fn assert_intact(clusters: &Clusters) {
    let gateway = clusters.login("gateway").await;
    let key = Key::load(clusters, "ben.key");
    let revoked = Key::load(clusters, "revoked.key");
    let mismatched = Key { id: key.id.clone(), secret: revoked.secret.clone() };

    assert_eq!(key.verify(&gateway).await, Ok(()));
    assert_eq!(revoked.verify(&gateway).await, Err(Refusal::NoEntry.into()));
    assert_eq!(mismatched.verify(&gateway).await, Err(Refusal::NoEntry.into()));

    // The key acts as its user, who has a grant.
    let (owner, _) = gateway.client().access_key_secret(&key.id).await.unwrap();
    assert_eq!(owner.user, "ben");
    assert_eq!(owner.cred.uid, 1004);

    let credential = gateway.client().assume_access_key(&key.id).await.unwrap().expect("a credential");
    assert_reads(&Fs::new(clusters.stored.connect_with(&credential, 1).await, owner.cred)).await;
}

pub(super) async fn assert_usable(clusters: &Clusters) {
    let gateway = clusters.login("gateway").await;
    let admin = clusters.home.client();

    let (created, secret) = admin.create_access_key(clusters.home.cred(), Some("anna")).await.unwrap();
    assert_eq!(Key { id: created.id, secret }.verify(&gateway).await, Ok(()));

    let stored = Key::load(clusters, "ben.key");
    admin.revoke_access_key(&stored.id).await.unwrap();
    assert_eq!(stored.verify(&gateway).await, Err(Refusal::NoEntry.into()));
}
