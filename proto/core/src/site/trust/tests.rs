//! Tests of join tokens, users, and key and CA rotation.

use std::collections::BTreeMap;

use super::*;

/// The records of a system group.
#[derive(Default)]
struct Records(BTreeMap<Bytes, Bytes>);

impl Records {
    fn apply(&mut self, secs: i64, command: TrustCommand) -> Result<TrustOutcome, Refusal> {
        let mut out = Overlay::new(&self.0);
        let done = apply(&mut out, Timestamp { secs, nanos: 0 }, &command);
        let changes = out.into_changes();
        let outcome = match done {
            Ok(outcome) => outcome,
            Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => return Err(refusal),
            Err(Fail::View(error)) => panic!("{error}"),
        };
        for (key, value) in changes {
            match value {
                Some(value) => drop(self.0.insert(key, value)),
                None => drop(self.0.remove(&key)),
            }
        }
        Ok(outcome)
    }

    fn founded() -> Records {
        let mut records = Records::default();
        records.apply(100, found_by("ca")).unwrap();
        records
    }

    fn record(&self) -> TrustRecord {
        record(&self.0).unwrap().unwrap()
    }

    fn add(&mut self, name: &str) -> Result<User, Refusal> {
        let principal = Principal { name: name.into(), ..Principal::default() };
        match self.apply(100, TrustCommand::AddUser { principal, until: 500 })? {
            TrustOutcome::User(user) => Ok(user),
            TrustOutcome::Done => panic!("expected a user"),
        }
    }
}

fn authority(name: &str) -> Authority {
    let key = Secret::new(format!("key of {name}").as_bytes());
    Authority {
        number: 1,
        certificate: name.to_string().into(),
        cross: if name == "ca" { Bytes::new() } else { format!("cross to {name}").into() },
        key,
    }
}

fn found_by(name: &str) -> TrustCommand {
    let admin = Principal { name: "admin".into(), roles: vec!["admin".into()], ..Principal::default() };
    TrustCommand::Found { authority: authority(name), key: Secret::new(&[1; 32]), admin, until: 900 }
}

#[test]
fn trust_is_initialised_once_and_before_any_user() {
    let mut records = Records::default();
    assert!(matches!(records.add("anna"), Err(Refusal::NotServed { .. })));
    records.apply(100, found_by("ca")).unwrap();
    let first = records.record();
    records.apply(101, found_by("ca")).unwrap();
    assert_eq!(records.record(), first, "the command is idempotent");
    assert!(records.apply(101, found_by("other")).is_err());
    assert_eq!(users(&records.0).unwrap()[0].principal.id, PrincipalId(1));
}

#[test]
fn user_names_are_unique_and_ids_are_never_reused() {
    let mut records = Records::founded();
    assert_eq!(records.add("anna").unwrap().principal.id, PrincipalId(2));
    assert!(matches!(records.add("anna"), Err(Refusal::Invalid { .. })));
    let revoke = || TrustCommand::RevokeUser { name: "anna".into() };
    records.apply(100, revoke()).unwrap();
    assert_eq!(records.record().revoked, [PrincipalId(2)]);
    let version = records.record().version;
    records.apply(100, revoke()).unwrap();
    assert_eq!(records.record().version, version, "the command is idempotent");
    assert_eq!(records.add("anna").unwrap().principal.id, PrincipalId(3));
    records.apply(100, revoke()).unwrap();
    assert_eq!(records.record().revoked, [PrincipalId(2), PrincipalId(3)]);
    assert!(records.apply(100, TrustCommand::RevokeUser { name: "bert".into() }).is_err());
    let renew = |name: &str| TrustCommand::RenewUser { name: name.into(), until: 700 };
    assert!(records.apply(100, renew("anna")).is_err(), "it was revoked");
    let bert = records.add("bert").unwrap();
    records.apply(100, renew("bert")).unwrap();
    assert!(users(&records.0).unwrap().contains(&User { until: 700, ..bert }));
}

#[test]
fn a_join_token_admits_one_node_until_it_expires() {
    let mut records = Records::founded();
    let token = |id, until| TrustCommand::AddToken(Token { id, hash: Bytes::from_static(b"hash"), until, used: None });
    let join = |id, hash: &'static [u8], folder| TrustCommand::UseToken {
        id,
        hash: Bytes::from_static(hash),
        incarnation: Incarnation(folder),
    };
    records.apply(100, token(7, 200)).unwrap();
    let no = |result: Result<TrustOutcome, Refusal>| matches!(result, Err(Refusal::NotTrusted { .. }));
    assert!(no(records.apply(100, join(7, b"wrong", 1))));
    assert!(no(records.apply(100, join(8, b"hash", 1))));
    assert!(records.apply(100, join(7, b"hash", 1)).is_ok());
    assert!(records.apply(150, join(7, b"hash", 1)).is_ok(), "the same data directory may retry");
    assert!(no(records.apply(150, join(7, b"hash", 2))), "it was used");
    records.apply(150, token(9, 160)).unwrap();
    assert!(no(records.apply(160, join(9, b"hash", 3))), "it expired");
    // Expired tokens do not count towards the limit.
    for id in 100..100 + MAX_TOKENS as u64 - 1 {
        records.apply(170, token(id, 180)).unwrap();
    }
    assert!(matches!(records.apply(170, token(1, 190)), Err(Refusal::NoSpace { .. })));
    assert!(records.apply(180, token(1, 190)).is_ok());
}

#[test]
fn two_keys_and_all_cas_stay_valid_until_dropped() {
    let mut records = Records::founded();
    for byte in 2..5 {
        records.apply(100, TrustCommand::AddKey { secret: Secret::new(&[byte; 32]) }).unwrap();
    }
    assert_eq!(records.record().keys.iter().map(|key| key.version).collect::<Vec<_>>(), [3, 4]);
    assert!(records.apply(100, TrustCommand::AddKey { secret: Secret::new(&[1; 31]) }).is_err());
    records.apply(100, TrustCommand::AddAuthority(authority("new"))).unwrap();
    assert_eq!(records.record().news().authorities, ["ca", "new"]);
    assert_eq!(records.record().news().crosses, ["cross to new"]);
    records.apply(100, TrustCommand::DropAuthorities).unwrap();
    assert_eq!(records.record().authorities, [authority("new")]);
}

#[test]
fn a_key_is_not_dropped_while_its_capabilities_are_valid() {
    let mut records = Records::founded();
    assert_eq!(records.record().may_add_key(100), Ok(()), "no key would be dropped");
    records.apply(200, TrustCommand::AddKey { secret: Secret::new(&[2; 32]) }).unwrap();
    let version = |now| records.record().news().key_in_use(now).unwrap().version;
    assert_eq!([200, 200 + KEY_PROPAGATION_S - 1, 200 + KEY_PROPAGATION_S].map(version), [1, 1, 2]);
    // The last capability under the first key was issued just before the switch.
    let end = 200 + KEY_PROPAGATION_S + LIFETIME_S;
    assert!(matches!(records.record().may_add_key(end - 1), Err(Refusal::Invalid { why }) if why.contains(" 1 s")));
    assert_eq!(records.record().may_add_key(end), Ok(()));
    assert_eq!(TrustConfig::default().key_in_use(5), None);
}

#[test]
fn secrets_are_hidden_from_debug_output() {
    let records = Records::founded();
    let shown = format!("{:?} {:?}", records.record(), found_by("ca"));
    assert!(!shown.contains("key of ca") && !shown.contains("[1, 1") && shown.contains("Secret"), "{shown}");
}

fn at_recovery_level() -> Records {
    let mut records = Records::founded();
    records.0.insert(keys::feature_level(), codec::encode(&FeatureLevel::RECOVERY.0));
    records
}

#[test]
fn the_last_valid_administrator_cannot_be_revoked() {
    let mut records = at_recovery_level();
    let revoke = |name: &str| TrustCommand::RevokeUser { name: name.into() };
    assert!(records.apply(100, revoke("admin")).is_err());

    let principal = Principal { name: "second".into(), roles: vec!["admin".into()], ..Principal::default() };
    records.apply(100, TrustCommand::AddUser { principal, until: 500 }).unwrap();
    assert!(records.apply(600, revoke("admin")).is_err(), "the other one has expired");
    records.apply(100, revoke("admin")).unwrap();
    assert!(records.apply(100, revoke("second")).is_err());
}

#[test]
fn a_full_revocation_list_drops_only_expired_users() {
    let mut records = at_recovery_level();
    let valid = records.add("anna").unwrap().principal.id;
    records.apply(100, TrustCommand::RevokeUser { name: "anna".into() }).unwrap();
    let newest = records.add("ben").unwrap().principal.id;

    let mut record = records.record();
    record.revoked.extend((1000..).take(MAX_REVOKED).map(PrincipalId));
    records.0.insert(keys::site_trust(), codec::encode(&record));
    records.apply(100, TrustCommand::RevokeUser { name: "ben".into() }).unwrap();
    assert_eq!(records.record().revoked, [valid, newest]);
}

#[test]
fn a_clock_that_is_ahead_does_not_empty_a_full_revocation_list() {
    let mut records = Records::founded();
    records.0.insert(keys::feature_level(), codec::encode(&FeatureLevel::HANDOVER.0));
    let valid = records.add("anna").unwrap().principal.id;
    records.apply(100, TrustCommand::RevokeUser { name: "anna".into() }).unwrap();
    records.add("ben").unwrap();

    let mut record = records.record();
    record.revoked.extend((1000..).take(MAX_REVOKED - 1).map(PrincipalId));
    records.0.insert(keys::site_trust(), codec::encode(&record));
    records.apply(1_000_000, TrustCommand::RevokeUser { name: "ben".into() }).unwrap();

    let revoked = records.record().revoked;
    assert!(revoked.len() == MAX_REVOKED && revoked.contains(&valid));
}
