//! A user of an identity provider, who joins and leaves a group while the steps go on. The model does not know them.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::fs::Fs;
use weft_client::sign_in::{CredentialRequest, SignIn};
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Credential, KeyType, User};

use super::checks::FOLLOW_TIMEOUT;
use super::model::{MAIN, TENANT};
use super::site::{Script, Site};

/// The name of the group, of its policy and of the directory under that.
pub(super) const STAFF: &str = "staff";
pub(super) const DAY_S: u32 = 86_400;

pub(super) struct Person {
    /// Its own, so that the steps of a seed do not depend on the sign-ins.
    rng: SmallRng,
    is_member: bool,
    /// The name and the uid of the first sign-in.
    identity: Option<(String, String)>,
    /// From the first sign-in at the present site.
    connection: Option<Fs>,
}

impl Person {
    pub(super) fn new(seed: u64) -> Person {
        Person { rng: SmallRng::seed_from_u64(!seed), is_member: true, identity: None, connection: None }
    }

    pub(super) fn fill(&self, site: &Site, script: &mut Script) {
        let dir = format!("/{MAIN}/{STAFF}");
        site.run(
            script,
            format!("weft mkdir {dir}; echo note | weft put - {dir}/note; weft policy attach {STAFF} {dir}"),
        );
    }

    pub(super) async fn arrive(&mut self, site: &Site, script: &mut Script) {
        self.connection = None;
        self.sign_in(site, script).await;
    }

    pub(super) async fn sometimes_change(&mut self, site: &Site, script: &mut Script) {
        if self.rng.random_bool(0.1) {
            self.is_member = !self.is_member;
            self.sign_in(site, script).await;
        }
    }

    pub(super) async fn check(&self, site: &Site) {
        let fs = self.connection.as_ref().expect("the person has signed in");
        fs.client().refresh_map().await.unwrap();
        let path = format!("/{MAIN}/{STAFF}/note");
        site.admin.read(&path).await.unwrap();

        let expected = if self.is_member { Ok(5) } else { Err(libc::EACCES) };
        let read = async || fs.read(&path).await.map(|text| text.len()).map_err(|error| error.errno());
        // The connection may still have a lease from before the last change.
        let follows = async {
            while read().await != expected {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        };
        let waited = tokio::time::timeout(FOLLOW_TIMEOUT, follows).await;
        assert!(waited.is_ok(), "the person reads {:?}, and not {expected:?}", read().await);
    }

    async fn sign_in(&mut self, site: &Site, script: &mut Script) {
        let mut person = claims("person", DAY_S);
        person.groups = if self.is_member { vec![STAFF.into()] } else { Vec::new() };
        script.0.push(format!("# a person signs in, with the groups {:?}", person.groups));

        let (user, credential) = sign_in(&site.admin, person).await;
        let identity = (user.principal.name, user.principal.uids.to_string());
        assert_eq!(*self.identity.get_or_insert(identity.clone()), identity);

        if self.connection.is_none() {
            let env = ClientEnv::with_credential(&credential).unwrap();
            let client = Client::connect(ConnectOptions::new([site.cluster.connect()]), env).await.unwrap();
            self.connection = Some(Fs::new(client, Cred { uid: 1234, ..Cred::default() }));
        }
    }
}

/// What the provider says of a member of the tenant.
pub(super) fn claims(name: &str, lifetime_s: u32) -> SignIn {
    let mut person = SignIn::default();
    person.issuer = "https://id.example".into();
    person.subject = name.into();
    person.names = vec![name.into(), "namesake".into()];
    person.tenant = Some(TENANT.into());
    person.lifetime_s = lifetime_s;
    person
}

/// Signs a person in, as a gateway does for `weft login`.
pub(super) async fn sign_in(admin: &Fs, person: SignIn) -> (User, Credential) {
    let request = CredentialRequest::new(KeyType::default()).unwrap();
    let (user, certificate) = admin.client().sign_in_for_certificate(person, request.public_key()).await.unwrap();
    (user, request.complete(certificate))
}
