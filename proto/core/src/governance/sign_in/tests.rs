use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::entry::Cred;
use crate::governance::requests::{self, RequestState};
use crate::governance::{self, Change, PolicyUpdate, TenantUpdate};
use crate::ids::{Incarnation, PrincipalId, SiteId};
use crate::limits::MAX_CHANGES;
use crate::site::access_keys::{AccessKey, KeyCommand, MAX_KEYS_PER_USER};
use crate::site::key_terms::{self, KeyTerms, MAX_SESSIONS};
use crate::site::trust::{Authority, Secret, Token};
use crate::site::{self, NodeJoin, SiteCommand};
use crate::time::Timestamp;
use crate::view::{Changes, Overlay};

const ADMIN: PrincipalId = PrincipalId(1);
const SHARED_GATEWAY: PrincipalId = PrincipalId(2);
/// The time of a clock that is years ahead.
const FUTURE: i64 = 100_000_000;

/// The records of a system group with an administrator and a gateway.
struct Cluster {
    records: BTreeMap<Bytes, Bytes>,
    now: i64,
}

impl Cluster {
    fn new() -> Cluster {
        let records = [(keys::feature_level(), codec::encode(&FeatureLevel::MAX))].into();
        let mut cluster = Cluster { records, now: 1000 };
        let first = NodeJoin { addr: "node".into(), incarnation: Incarnation(1), meta: true, chunk: true };
        let init = SiteCommand::Init { site: SiteId(1), name: "test".into(), groups: 1, replication: 1, first };
        cluster.apply(init).unwrap();

        let authority = Authority { number: 1, certificate: "ca".into(), cross: Bytes::new(), key: Secret::default() };
        let admin = local("admin", "admin", 0);
        let found = TrustCommand::Found { authority, key: Secret::new(&[1; 32]), admin, until: i64::MAX };
        cluster.apply(SiteCommand::Trust(found)).unwrap();
        cluster.add(local("gateway", "gateway", 0));
        cluster
    }

    fn apply(&mut self, command: SiteCommand) -> Result<(), String> {
        let mut out = Overlay::new(&self.records);
        match site::apply(&mut out, Timestamp { secs: self.now, nanos: 0 }, &command) {
            Err(Fail::Refused(refusal)) => return Err(refusal.to_string()),
            done => drop(done.unwrap()),
        }
        let changes = out.into_changes();
        self.store(changes);
        Ok(())
    }

    fn store(&mut self, changes: Changes) {
        for (key, value) in changes {
            match value {
                Some(value) => self.records.insert(key, value),
                None => self.records.remove(&key),
            };
        }
    }

    /// Corrects the clock, and returns the number of changed records.
    fn rewind(&mut self, now: i64) -> usize {
        self.now = now;
        let mut out = Overlay::new(&self.records);
        site::rewind::rewind(&mut out, Timestamp { secs: now, nanos: 0 }).unwrap();

        let changes = out.into_changes();
        let count = changes.len();
        self.store(changes);
        count
    }

    fn govern(&mut self, by: PrincipalId, change: Change) -> Result<(), String> {
        self.apply(SiteCommand::Govern { by, change })
    }

    fn add(&mut self, principal: Principal) -> PrincipalId {
        self.apply(SiteCommand::Trust(TrustCommand::AddUser { principal, until: i64::MAX })).unwrap();
        trust::users(&self.records).unwrap().last().unwrap().principal.id
    }

    fn add_tenant(&mut self, name: &str) {
        let create = Change::SetTenant { name: name.into(), create: true, update: TenantUpdate::default() };
        self.govern(ADMIN, create).unwrap();
    }

    fn revoke(&mut self, name: &str) -> Result<(), String> {
        self.apply(SiteCommand::Trust(TrustCommand::RevokeUser { name: name.into() }))
    }

    fn user(&self, id: PrincipalId) -> User {
        access_keys::user(&self.records, id).unwrap().unwrap()
    }

    fn sign_in(&mut self, by: PrincipalId, person: &SignIn) -> Result<Principal, String> {
        self.govern(PrincipalId(0), Change::SignIn { by, person: Box::new(person.clone()) })?;
        let scope = self.user(by).principal.tenant;
        let account = accounts::find(&self.records, scope, &person.issuer, &person.subject).unwrap().unwrap();
        Ok(self.user(account.user).principal)
    }

    fn issue(&mut self, id: u64, terms: KeyTerms) -> Result<(), String> {
        let made = Timestamp { secs: self.now, nanos: id as u32 };
        let key = AccessKey { id, secret: Secret::default(), user: ADMIN, uid: 0, gid: 0, gids: Vec::new(), made };
        self.apply(SiteCommand::Key(KeyCommand::Issue { key, terms }))
    }

    fn add_service(&mut self, by: PrincipalId, name: &str) -> Result<Principal, String> {
        let group = "risk".to_string();
        let add =
            Change::AddServiceUser { by, name: name.into(), group, tenant: TenantId(0), uid_seed: 0, until: 9000 };
        self.govern(PrincipalId(0), add)?;
        Ok(trust::users(&self.records).unwrap().pop().unwrap().principal)
    }

    fn key_ids(&self) -> Vec<u64> {
        access_keys::all(&self.records).unwrap().iter().map(|key| key.id).collect()
    }
}

fn local(name: &str, role: &str, tenant: u32) -> Principal {
    Principal { name: name.into(), roles: vec![role.into()], tenant: TenantId(tenant), ..Principal::default() }
}

fn person(subject: &str) -> SignIn {
    SignIn {
        issuer: "https://id.example".into(),
        subject: subject.into(),
        names: vec!["ada".into(), format!("ada-{subject}")],
        lifetime_s: 100,
        ..SignIn::default()
    }
}

#[test]
fn a_sign_in_updates_the_groups_of_earlier_certificates() {
    let mut cluster = Cluster::new();
    let first = cluster.sign_in(SHARED_GATEWAY, &SignIn { groups: vec!["risk".into()], ..person("1") }).unwrap();
    assert_eq!((first.name.as_str(), first.groups.len()), ("ada", 1));

    cluster.now += 50;
    let second = cluster.sign_in(SHARED_GATEWAY, &SignIn { names: vec!["eve".into()], ..person("1") }).unwrap();
    assert_eq!(second, Principal { groups: Vec::new(), ..first.clone() });
    assert_eq!(*governance::rules(&cluster.records).unwrap().current(&first), second);
    assert_eq!(cluster.user(first.id).until, 1150);
}

#[test]
fn a_namesake_gets_another_name_and_uid() {
    let mut cluster = Cluster::new();
    cluster.add(local("ada", "analyst", 0));
    let first = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
    cluster.revoke("ada").unwrap();
    let second = cluster.sign_in(SHARED_GATEWAY, &person("2")).unwrap();
    assert_eq!([&first.name, &second.name], ["ada-1", "ada-2"]);
    assert_ne!(first.uids, second.uids);

    let elsewhere = SignIn { issuer: "https://other.example".into(), ..person("1") };
    assert!(cluster.sign_in(SHARED_GATEWAY, &elsewhere).unwrap_err().contains("taken"));
}

#[test]
fn a_revoked_person_stays_out_until_readmitted_as_a_new_user() {
    let mut cluster = Cluster::new();
    let before = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
    cluster.revoke("ada").unwrap();
    assert!(cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap_err().contains("weft user readmit ada"));

    let readmit = Change::Readmit { name: "ada".into() };
    cluster.govern(SHARED_GATEWAY, readmit.clone()).unwrap_err();
    cluster.govern(ADMIN, readmit.clone()).unwrap();
    cluster.revoke("ada").unwrap();
    cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap_err();

    cluster.govern(ADMIN, readmit).unwrap();
    let after = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
    assert_eq!((&after.name, &after.uids), (&before.name, &before.uids));
    assert!(after.id != before.id && cluster.user(before.id).revoked);

    cluster.revoke("ada").unwrap();
    cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap_err();
}

#[test]
fn a_refused_sign_in_ends_access_and_lifts_no_revocation() {
    let mut cluster = Cluster::new();
    let before = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
    let refuse = Change::RefuseSignIn { issuer: person("1").issuer, subject: "1".into() };
    assert!(cluster.govern(before.id, refuse.clone()).unwrap_err().contains("role gateway"));

    cluster.govern(SHARED_GATEWAY, refuse.clone()).unwrap();
    assert!(cluster.user(before.id).revoked);
    let after = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
    assert_eq!((&after.name, &after.uids), (&before.name, &before.uids));

    cluster.revoke("ada").unwrap();
    cluster.govern(SHARED_GATEWAY, refuse).unwrap();
    cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap_err();
}

#[test]
fn the_subject_claim_changes_only_when_everyone_is_readmitted() {
    let mut cluster = Cluster::new();
    cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
    cluster.revoke("ada").unwrap();

    let changed = SignIn { issuer: "https://id.example#oid".into(), ..person("7") };
    for scope in [TenantId(0), TenantId(1)] {
        accounts::check_claim(&cluster.records, scope, &changed).unwrap().unwrap_err();
        accounts::check_claim(&cluster.records, scope, &person("2")).unwrap().unwrap();
    }

    cluster.govern(ADMIN, Change::Readmit { name: "ada".into() }).unwrap();
    accounts::check_claim(&cluster.records, TenantId(0), &changed).unwrap().unwrap();
}

#[test]
fn a_revocation_holds_under_another_issuer() {
    let mut cluster = Cluster::new();
    cluster.sign_in(SHARED_GATEWAY, &SignIn { label: "ada@corp".into(), ..person("1") }).unwrap();
    cluster.revoke("ada").unwrap();

    let moved = |subject: &str| SignIn { issuer: "https://new.example".into(), ..person(subject) };
    let relabelled = SignIn { label: "Ada@corp".into(), ..moved("2") };
    for scope in [TenantId(0), TenantId(1)] {
        accounts::check_newcomer(&cluster.records, scope, &moved("1")).unwrap().unwrap_err();
        accounts::check_newcomer(&cluster.records, scope, &relabelled).unwrap().unwrap_err();
        accounts::check_newcomer(&cluster.records, scope, &moved("2")).unwrap().unwrap();
    }

    // Another person with that subject gets in during a readmission, and stays in.
    cluster.govern(ADMIN, Change::Readmit { name: "ada".into() }).unwrap();
    accounts::check_newcomer(&cluster.records, TenantId(0), &moved("1")).unwrap().unwrap();
    cluster.sign_in(SHARED_GATEWAY, &moved("1")).unwrap();
    cluster.revoke("ada").unwrap();
    accounts::check_newcomer(&cluster.records, TenantId(0), &moved("1")).unwrap().unwrap();
}

#[test]
fn a_leavers_namesake_does_not_hold_their_secret() {
    let mut cluster = Cluster::new();
    let member = Principal { groups: vec!["risk".into()], ..local("ada", "analyst", 0) };
    let ada = cluster.add(member.clone());
    cluster.add_service(ada, "job").unwrap();
    assert!(service_users::with_former_holders(&cluster.records).unwrap().is_empty());

    cluster.revoke("ada").unwrap();
    cluster.add(member);
    assert_eq!(service_users::with_former_holders(&cluster.records).unwrap(), ["job"]);
}

#[test]
fn a_service_user_gives_a_member_no_further_right() {
    let mut cluster = Cluster::new();
    let member = SignIn { names: vec!["ada-3f9c".into()], groups: vec!["risk".into()], ..person("1") };
    let ada = cluster.sign_in(SHARED_GATEWAY, &member).unwrap().id;
    let read: governance::Expr = "u:cfo | (g:risk & !u:ada-3f9c)".parse().unwrap();
    let approvers = Some("g:risk".parse().unwrap());
    let update = PolicyUpdate { read: Some(read.clone()), approvers, ..PolicyUpdate::default() };
    cluster.govern(ADMIN, Change::SetPolicy { name: "p".into(), create: true, update }).unwrap();
    for name in ["ada", "Admin", "bob-12ab", "cfo"] {
        assert!(cluster.add_service(ada, name).unwrap_err().contains("choose another"), "{name}");
    }

    let job = cluster.add_service(ada, "job").unwrap();
    assert!(!read.matches(&job));
    cluster.add_service(job.id, "copy").unwrap_err();
    let promote = Change::SetUser { name: "job".into(), groups: None, roles: Some(vec!["admin".into()]) };
    cluster.govern(ADMIN, promote).unwrap_err();

    let request = Change::Request { policy: "p".into(), path: "/".into(), reason: "work".into(), seconds: 60 };
    cluster.govern(job.id, request.clone()).unwrap_err();
    cluster.govern(ada, request).unwrap();
    let approve = Change::Decide { id: 1, state: RequestState::Approved };
    assert!(cluster.govern(job.id, approve).unwrap_err().contains("service user"));

    let stranger = cluster.add(Principal { groups: vec!["risk".into()], ..local("sam", "admin", 1) });
    cluster.govern(stranger, Change::RevokeServiceUser { user: job.id }).unwrap_err();
    cluster.govern(ada, Change::RevokeServiceUser { user: SHARED_GATEWAY }).unwrap_err();
    cluster.govern(ada, Change::RevokeServiceUser { user: job.id }).unwrap();
    assert_eq!(cluster.add_service(ada, "job").unwrap().uids, job.uids);
}

#[test]
fn another_tenant_makes_a_new_user() {
    let mut cluster = Cluster::new();
    cluster.add_tenant("sales");
    let before = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
    let after = cluster.sign_in(SHARED_GATEWAY, &SignIn { tenant: Some("sales".into()), ..person("1") }).unwrap();
    assert_eq!((after.tenant, &after.name), (TenantId(1), &before.name));
    assert!(cluster.user(before.id).revoked);

    assert_eq!(cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap(), after);
    let freed = cluster.sign_in(SHARED_GATEWAY, &SignIn { tenant: Some("0".into()), ..person("1") }).unwrap();
    assert_eq!(freed.tenant, TenantId(0));
}

#[test]
fn a_gateway_gives_no_more_than_it_may() {
    let mut cluster = Cluster::new();
    let analyst = cluster.add(local("bob", "analyst", 0));
    assert!(cluster.sign_in(analyst, &person("1")).unwrap_err().contains("role gateway"));
    let forged = Change::SignIn { by: ADMIN, person: Box::new(person("1")) };
    assert!(cluster.govern(analyst, forged).unwrap_err().contains("only nodes"));

    for role in ["admin", "gateway"] {
        let person = SignIn { roles: vec![role.into()], ..person("1") };
        assert!(cluster.sign_in(SHARED_GATEWAY, &person).unwrap_err().contains(role));
        cluster.sign_in(ADMIN, &person).unwrap();
    }
    for person in [SignIn { uid: Some(0), ..person("2") }, SignIn { gid: Some(0), ..person("2") }] {
        assert!(cluster.sign_in(ADMIN, &person).unwrap_err().contains("reserved"));
    }
}

#[test]
fn a_tenants_gateway_stays_in_its_tenant() {
    let mut cluster = Cluster::new();
    cluster.add_tenant("sales");
    cluster.add_tenant("risk");
    let update = PolicyUpdate { read: Some("g:auditors".parse().unwrap()), ..PolicyUpdate::default() };
    cluster.govern(ADMIN, Change::SetPolicy { name: "books".into(), create: true, update }).unwrap();
    let gateway = cluster.add(local("sales-gateway", "gateway", 1));

    let shared = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
    let own = cluster.sign_in(gateway, &person("1")).unwrap();
    assert!(own.id != shared.id && own.tenant == TenantId(1));
    assert_eq!(cluster.sign_in(gateway, &person("1")).unwrap(), own);
    for beyond in [
        SignIn { tenant: Some("risk".into()), ..person("1") },
        SignIn { groups: vec!["auditors".into()], ..person("1") },
        SignIn { uid: Some(1000), ..person("1") },
    ] {
        assert!(cluster.sign_in(gateway, &beyond).unwrap_err().contains("cannot give"), "{beyond:?}");
    }
}

#[test]
fn a_revocation_at_the_shared_gateways_holds_at_a_tenants_but_not_the_reverse() {
    let mut cluster = Cluster::new();
    cluster.add_tenant("sales");
    let gateway = cluster.add(local("sales-gateway", "gateway", 1));
    cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
    let own = cluster.sign_in(gateway, &person("1")).unwrap();
    cluster.sign_in(SHARED_GATEWAY, &SignIn { uid: Some(5000), ..person("1") }).unwrap();
    assert!(!cluster.user(own.id).revoked);

    cluster.revoke("ada").unwrap();
    assert!(cluster.user(own.id).revoked);
    assert!(cluster.sign_in(gateway, &person("1")).unwrap_err().contains("revoked user ada:"));

    cluster.govern(ADMIN, Change::Readmit { name: "ada".into() }).unwrap();
    assert_eq!(cluster.sign_in(gateway, &person("1")).unwrap().name, own.name);
    cluster.revoke(&own.name).unwrap();
    cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap();
}

#[test]
fn the_provider_alone_decides_and_is_never_the_last_way_in() {
    let mut cluster = Cluster::new();
    cluster.sign_in(ADMIN, &SignIn { roles: vec!["admin".into()], ..person("1") }).unwrap();
    assert!(cluster.revoke("admin").unwrap_err().contains("last administrator"));

    let set = Change::SetUser { name: "ada".into(), groups: None, roles: Some(Vec::new()) };
    assert!(cluster.govern(ADMIN, set).unwrap_err().contains("identity provider"));
}

#[test]
fn two_groups_never_have_one_gid() {
    // These names have the same hash.
    let [first, second] = ["team11146", "team45354"];
    let member = |subject, group: &str| SignIn { groups: vec![group.into()], ..person(subject) };
    let reserve = |group: &str| Change::ReserveGid { tenant: TenantId(0), group: group.into() };

    let mut cluster = Cluster::new();
    assert!(cluster.govern(SHARED_GATEWAY, reserve(first)).unwrap_err().contains("no members"));
    cluster.sign_in(SHARED_GATEWAY, &member("1", first)).unwrap();
    assert!(cluster.govern(ADMIN, reserve(second)).unwrap_err().contains("another group"));

    // A reservation outlasts the last member.
    cluster.govern(SHARED_GATEWAY, reserve(first)).unwrap();
    cluster.sign_in(SHARED_GATEWAY, &member("1", "sales")).unwrap();
    assert!(cluster.sign_in(SHARED_GATEWAY, &member("1", second)).unwrap_err().contains("another group"));
}

#[test]
fn any_local_uid_but_nobody_stands_for_the_person() {
    let user = Cluster::new().sign_in(SHARED_GATEWAY, &SignIn { uid: Some(5000), ..person("1") }).unwrap();
    for (local, expected) in [(0, 5000), (1000, 5000), (5000, 5000), (NOBODY, NOBODY)] {
        let cred = user.speak(&Cred { uid: local, gid: local, gids: vec![0], ..Cred::default() }).unwrap();
        assert_eq!((cred.uid, cred.gid, cred.gids.len()), (expected, expected, 0));
        assert_eq!(user.speak(&cred).unwrap(), cred);
    }
}

#[test]
fn expired_keys_make_room() {
    let mut cluster = Cluster::new();
    let expiring = |id: u64| KeyTerms { expires: Some(1200 - id as i64), ..KeyTerms::default() };
    (0..MAX_KEYS_PER_USER as u64).for_each(|id| cluster.issue(id, expiring(id)).unwrap());
    assert!(cluster.issue(500, KeyTerms::default()).unwrap_err().contains("revoke some"));

    // Only the keys that expired first go, since the clock may be wrong.
    cluster.now = 1200;
    for id in [500, 501] {
        cluster.issue(id, KeyTerms::default()).unwrap();
    }
    assert_eq!(cluster.key_ids(), Vec::from_iter((0..MAX_KEYS_PER_USER as u64 - 2).chain([500, 501])));

    cluster.apply(SiteCommand::Key(KeyCommand::NoteUse { id: 500 })).unwrap();
    assert_eq!(key_terms::of(&cluster.records, 500).unwrap().last_used, Some(1200));
}

#[test]
fn sessions_displace_only_those_of_their_key_and_end_with_it() {
    let mut cluster = Cluster::new();
    let session_of = |key| KeyTerms { is_session: true, parent: Some(key), ..KeyTerms::default() };
    for (id, terms) in [(1, KeyTerms::default()), (2, KeyTerms::default()), (3, session_of(2))] {
        cluster.issue(id, terms).unwrap();
    }

    (10..=10 + MAX_SESSIONS as u64).for_each(|id| cluster.issue(id, session_of(1)).unwrap());
    assert_eq!(cluster.key_ids()[..4], [1, 2, 3, 11]);

    cluster.apply(SiteCommand::Key(KeyCommand::Revoke { id: 1 })).unwrap();
    assert_eq!(cluster.key_ids(), [2, 3]);
    cluster.issue(4, session_of(1)).unwrap_err();
}

#[test]
fn a_revocation_reaches_the_keys_that_were_made_with_the_key() {
    let mut cluster = Cluster::new();
    for (id, parent) in [(1, None), (2, Some(1)), (3, Some(2)), (4, Some(3)), (5, Some(1))] {
        cluster.issue(id, KeyTerms { parent, ..KeyTerms::default() }).unwrap();
    }
    cluster.issue(6, KeyTerms { is_session: true, parent: Some(4), ..KeyTerms::default() }).unwrap();

    cluster.apply(SiteCommand::Key(KeyCommand::Revoke { id: 2 })).unwrap();
    assert_eq!(cluster.key_ids(), [1, 5, 6]);
    assert!(key_terms::is_orphan(&cluster.records, &key_terms::of(&cluster.records, 6).unwrap()).unwrap());
}

#[test]
fn crowded_rules_hold_only_people_who_are_signed_in() {
    let many: Vec<String> = (0..64).map(|group| format!("{group:060}")).collect();
    for (level, groups, kept) in [
        (FeatureLevel::SIGN_IN, &many[..1], 2..3),
        (FeatureLevel::HANDOVER, &many[..1], 40..41),
        (FeatureLevel::HANDOVER, &many[..], 2..20),
    ] {
        let mut cluster = Cluster::new();
        cluster.records.insert(keys::feature_level(), codec::encode(&level));
        for subject in 0..40u32 {
            let person = person(&subject.to_string());
            cluster.sign_in(SHARED_GATEWAY, &person).unwrap();
            cluster.sign_in(SHARED_GATEWAY, &SignIn { groups: groups.to_vec(), ..person }).unwrap();
            cluster.now += 60;
        }

        let count = governance::rules(&cluster.records).unwrap().users.len();
        assert!(kept.contains(&count), "{count} with {} groups at {level:?}", groups.len());
    }
}

#[test]
fn a_clock_that_is_ahead_removes_no_key_or_token() {
    let mut cluster = Cluster::new();
    let token = |id, until| TrustCommand::AddToken(Token { id, hash: Bytes::new(), until, used: None });
    cluster.issue(1, KeyTerms { expires: Some(2000), ..KeyTerms::default() }).unwrap();
    cluster.apply(SiteCommand::Trust(token(1, 2000))).unwrap();

    cluster.now = FUTURE;
    cluster.issue(2, KeyTerms::default()).unwrap();
    cluster.apply(SiteCommand::Trust(token(2, FUTURE + 60))).unwrap();
    cluster.rewind(1500);

    assert_eq!(cluster.key_ids(), [1, 2]);
    let until = |id| trust::check_token(&cluster.records, 1500, id, &[], Incarnation(2)).unwrap().unwrap().until;
    assert_eq!([1, 2].map(until), [2000, 1500 + i64::from(trust::MAX_TOKEN_LIFETIME_S)]);
}

#[test]
fn a_request_with_other_terms_gets_another_number() {
    let mut cluster = Cluster::new();
    let policy = Change::SetPolicy { name: "p".into(), create: true, update: PolicyUpdate::default() };
    cluster.govern(ADMIN, policy).unwrap();
    let ada = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap().id;
    for seconds in [600, 600, 9000] {
        let request = Change::Request { policy: "p".into(), path: "/".into(), reason: "work".into(), seconds };
        cluster.govern(ada, request).unwrap();
    }

    assert!(cluster.govern(ADMIN, Change::Decide { id: 1, state: RequestState::Approved }).is_err());
    let all = requests::list(&cluster.records, &governance::Rules::default(), None).unwrap();
    let found: Vec<_> = all.iter().map(|each| (each.id, each.seconds, each.state)).collect();
    assert_eq!(found, [(1, 600, RequestState::Revoked), (2, 9000, RequestState::Pending)]);
}

#[test]
fn rights_from_the_future_keep_their_length_and_start_at_the_correction() {
    let mut cluster = Cluster::new();
    cluster.issue(1, KeyTerms { expires: Some(9000), ..KeyTerms::default() }).unwrap();
    let policy = Change::SetPolicy { name: "p".into(), create: true, update: PolicyUpdate::default() };
    cluster.govern(ADMIN, policy).unwrap();

    cluster.now = FUTURE;
    let ada = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap().id;
    let request = Change::Request { policy: "p".into(), path: "/".into(), reason: "work".into(), seconds: 600 };
    cluster.govern(ada, request).unwrap();
    cluster.govern(ADMIN, Change::Decide { id: 1, state: RequestState::Approved }).unwrap();
    cluster.issue(2, KeyTerms { expires: Some(FUTURE + 300), ..KeyTerms::default() }).unwrap();
    cluster.apply(SiteCommand::Key(KeyCommand::NoteUse { id: 1 })).unwrap();
    cluster.apply(SiteCommand::Trust(TrustCommand::AddKey { secret: Secret::new(&[2; 32]) })).unwrap();
    cluster.apply(SiteCommand::SkipNumbers { random: 7 }).unwrap();

    let rules_version = governance::rules(&cluster.records).unwrap().version;
    let trust_version = trust::news(&cluster.records).unwrap().version;
    cluster.rewind(2000);

    let rules = governance::rules(&cluster.records).unwrap();
    assert_eq!((rules.grants[0].until, rules.version), (2600, rules_version + 1));
    assert_eq!(requests::list(&cluster.records, &rules, None).unwrap()[0].until, 2600);
    assert_eq!(cluster.user(ada).until, 2100);

    let terms = [1, 2].map(|id| key_terms::of(&cluster.records, id).unwrap());
    assert_eq!(terms.map(|terms| (terms.expires, terms.last_used)), [(Some(9000), Some(2000)), (Some(2300), None)]);

    let news = trust::news(&cluster.records).unwrap();
    assert_eq!((news.key_in_use(2100).unwrap().version, news.version), (2, trust_version + 1));
    assert_eq!(site::numbers::latest(&cluster.records).unwrap().unwrap().time.secs, 2000);
    assert_eq!(cluster.rewind(2000), 0);
}

#[test]
fn a_correction_changes_no_more_records_than_a_command_may() {
    let mut cluster = Cluster::new();
    let made = Timestamp { secs: FUTURE, nanos: 0 };
    for id in 0..MAX_CHANGES as u64 {
        let key = AccessKey { id, secret: Secret::default(), user: ADMIN, uid: 0, gid: 0, gids: Vec::new(), made };
        cluster.records.insert(keys::site_access_key(id), codec::encode(&key));
    }

    assert_eq!([2000; 3].map(|now| cluster.rewind(now)), [MAX_CHANGES / 2, MAX_CHANGES / 2, 0]);
}

#[test]
fn a_tenants_governor_decides_no_request_under_the_clusters_policy() {
    let mut cluster = Cluster::new();
    let policy = Change::SetPolicy { name: "p".into(), create: true, update: PolicyUpdate::default() };
    cluster.govern(ADMIN, policy).unwrap();
    let ada = cluster.sign_in(SHARED_GATEWAY, &person("1")).unwrap().id;
    let request = Change::Request { policy: "p".into(), path: "/".into(), reason: "work".into(), seconds: 600 };
    cluster.govern(ada, request).unwrap();

    let roles = vec![governance::GOVERNANCE.into()];
    let principal = Principal { name: "gina".into(), tenant: TenantId(1), roles, ..Principal::default() };
    cluster.apply(SiteCommand::Trust(TrustCommand::AddUser { principal, until: FUTURE })).unwrap();
    let gina = crate::site::trust::users(&cluster.records).unwrap().pop().unwrap().principal;
    let rules = governance::rules(&cluster.records).unwrap();
    assert!(requests::list(&cluster.records, &rules, Some(&gina)).unwrap().is_empty());

    let may = |cluster: &Cluster, by, state| {
        governance::decisions::check(&cluster.records, by, &Change::Decide { id: 1, state }).unwrap().is_ok()
    };
    for state in [RequestState::Approved, RequestState::Denied, RequestState::Revoked] {
        assert!(may(&cluster, ADMIN, state) && !may(&cluster, gina.id, state), "{state:?}");
    }

    // A leaver's request can only be ended.
    let name = access_keys::user(&cluster.records, ada).unwrap().unwrap().principal.name;
    cluster.apply(SiteCommand::Trust(TrustCommand::RevokeUser { name })).unwrap();
    assert!(!may(&cluster, ADMIN, RequestState::Approved) && may(&cluster, ADMIN, RequestState::Denied));
}
