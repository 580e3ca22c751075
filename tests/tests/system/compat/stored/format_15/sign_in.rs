//! A user from an identity provider, with the credential of `weft login` and a key that expires.

use weft_client::fs::Fs;
use weft_client::sign_in::{Account, FEDERATED, SignIn};
use weft_client::{Cred, Identities, Refusal, User};

use crate::compat::stored::archive::{Stored, connect_options, user};

pub(super) const ISSUER: &str = "http://127.0.0.1:7418";
pub(super) const SUBJECT: &str = "1815";

/// The only user that has an account.
async fn person(home: &Fs) -> (User, Account) {
    let users = home.client().users_with_accounts().await.unwrap();
    let mut people: Vec<_> = users.into_iter().filter_map(|(user, account)| Some((user, account?))).collect();
    assert_eq!(people.len(), 1, "{people:?}");
    people.remove(0)
}

async fn gateway(stored: &Stored) -> Fs {
    Fs::new(stored.connect("gateway", 1).await, Cred::root())
}

async fn verify_key(stored: &Stored, gateway: &Fs) -> Result<(), weft_client::Error> {
    let key = stored.json("ada.key");
    let [id, secret] = ["access_key", "secret_key"].map(|name| key[name].as_str().unwrap());
    Identities::new(gateway.clone(), connect_options(1)).verify(id, secret.as_bytes()).await
}

pub(super) async fn assert_intact(stored: &Stored, home: &Fs) {
    let (ada, account) = person(home).await;
    assert_eq!(ada.principal.name, "ada");
    assert_eq!(ada.principal.groups, ["analysts"]);
    assert_eq!(ada.principal.roles, [FEDERATED]);
    assert_eq!([account.issuer, account.subject, account.label], [ISSUER, SUBJECT, "ada@example.org"]);

    let client = stored.connect("ada", 1).await;
    let (uid, _) = client.federated_ids().expect("the credential of a sign-in");
    let own = Fs::new(client, user(uid));
    assert_eq!(own.read("/data/people/ada").await.unwrap(), "notes of Ada\n");
    assert_eq!(own.metadata("/data/people/ada").await.unwrap().uid, uid);

    let keys = own.client().access_key_details().await.unwrap();
    let [key] = &keys[..] else { panic!("unexpected keys: {keys:?}") };
    assert_eq!(key.label, "notebook");
    assert_eq!(key.key.cred.uid, uid);
    assert_eq!(key.expires.expect("an expiry"), stored.json("ada.key")["expires_at"]);
    assert!(key.last_used >= Some(key.key.created), "{key:?}");
    assert_eq!(verify_key(stored, &gateway(stored).await).await, Ok(()));
}

pub(super) async fn assert_usable(stored: &Stored, home: &Fs) {
    let gateway = gateway(stored).await;
    let key = stored.json("ada.key");
    let id = key["access_key"].as_str().unwrap();

    // The key acts as its user, who alone may replace this file.
    let (owner, _) = gateway.client().access_key_secret(id).await.unwrap();
    let credential = gateway.client().assume_access_key(id).await.unwrap().expect("a credential");
    let own = Fs::new(stored.connect_with(&credential, 1).await, owner.cred.clone());
    own.write("/data/people/ada", "more notes").await.unwrap();
    assert_eq!(home.read("/data/people/ada").await.unwrap(), "more notes");

    // The next sign-in finds the account by issuer and subject, whatever the name is now.
    let mut again = SignIn::default();
    again.issuer = ISSUER.into();
    again.subject = SUBJECT.into();
    again.names = vec!["lovelace".into()];
    again.groups = vec!["risk".into()];
    again.lifetime_s = 3600;
    let (session, _) = gateway.client().sign_in_for_session(again).await.unwrap();
    assert_eq!(session.key.user, "ada");
    assert_eq!(session.key.cred.uid, owner.cred.uid);
    assert_eq!(person(home).await.0.principal.groups, ["risk"]);

    home.client().revoke_access_key(id).await.unwrap();
    assert_eq!(verify_key(stored, &gateway).await, Err(Refusal::NoEntry.into()));
}
