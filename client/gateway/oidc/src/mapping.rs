//! From a person's claims to a user: name, groups, roles, tenant and ids.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use serde_json::{Map, Value};
use weft_client::sign_in::{FEDERATED, MAX_LIFETIME_S, MAX_TEXT_BYTES, SignIn};

use crate::error::{Error, Result, quoted};

pub(crate) type Claims = Map<String, Value>;

/// The longest name of a user, group or role.
const MAX_NAME_BYTES: usize = 64;
/// Leaves room for the longest suffix.
const MAX_STEM_BYTES: usize = 40;

/// How claims become rights. Nothing is given without a [`Rule`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Mapping {
    /// The claim from which a new user's name is made.
    pub name_claim: String,
    /// Whether to leave the suffix off a name that is free.
    pub has_plain_names: bool,
    /// The claim that `groups` and `required` look at. Dots lead into nested claims.
    pub groups_claim: String,
    /// The claim that `roles` looks at, if it is another.
    pub roles_claim: Option<String>,
    /// The claim that `tenants` looks at, if it is another.
    pub tenant_claim: Option<String>,
    /// The claim with the uid. Without it the cluster allocates one.
    pub uid_claim: Option<String>,
    /// The claim with the gid. Without it the gid equals the uid.
    pub gid_claim: Option<String>,
    /// Every rule that matches gives its group.
    pub groups: Vec<Rule>,
    /// Every rule that matches gives its role.
    pub roles: Vec<Rule>,
    /// The rules that match must agree on the tenant.
    pub tenants: Vec<Rule>,
    /// The tenant of a person whom no rule of `tenants` matches. With rules and without this, they are refused.
    pub default_tenant: Option<String>,
    /// Unless it is empty, only a person with one of these values may sign in.
    pub required: Vec<String>,
    /// How long a sign-in lasts.
    pub lifetime: Duration,
    /// The claim that identifies a person, if it is not `sub`.
    pub subject_claim: Option<String>,
}

/// `VALUE=NAME`: a value of a claim, and the group, role or tenant that it gives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    value: String,
    name: String,
}

impl FromStr for Rule {
    type Err = Error;

    /// The last `=` separates, since values such as `cn=risk,ou=groups` contain it.
    fn from_str(text: &str) -> Result<Rule> {
        let parts = text.rsplit_once('=').map(|(value, name)| (value.trim(), name.trim()));
        let Some((value, name)) = parts.filter(|(value, _)| !value.is_empty()) else {
            return Err(Error::Config("expected VALUE=NAME, such as 'Data Science=analysts'".into()));
        };

        if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.chars().all(is_name_letter) {
            return Err(Error::Config(format!("{name:?} is not a name: use 1 to 64 letters, digits, `.`, `_` or `-`")));
        }
        Ok(Rule { value: value.into(), name: name.into() })
    }
}

impl Rule {
    /// The group, role or tenant that it gives.
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl Default for Mapping {
    fn default() -> Mapping {
        Mapping {
            name_claim: "preferred_username".into(),
            has_plain_names: false,
            groups_claim: "groups".into(),
            roles_claim: None,
            tenant_claim: None,
            uid_claim: None,
            gid_claim: None,
            groups: Vec::new(),
            roles: Vec::new(),
            tenants: Vec::new(),
            default_tenant: None,
            required: Vec::new(),
            lifetime: Duration::from_secs(12 * 3600),
            subject_claim: None,
        }
    }
}

impl Mapping {
    /// The claims that decide rights and ids.
    pub(crate) fn deciding_claims(&self) -> impl Iterator<Item = &str> {
        let lists = [
            (self.groups_claim.as_str(), !self.groups.is_empty() || !self.required.is_empty()),
            (self.roles_claim(), !self.roles.is_empty()),
            (self.tenant_claim(), !self.tenants.is_empty()),
        ];
        let lists = lists.into_iter().filter(|(_, is_used)| *is_used).map(|(claim, _)| claim);
        lists.chain(self.uid_claim.as_deref()).chain(self.gid_claim.as_deref()).chain(self.subject_claim.as_deref())
    }

    /// Whether the mapping could use a claim that these lack.
    pub(crate) fn wants_more_than(&self, claims: &Claims) -> bool {
        self.needs_more_than(claims) || find(claims, &self.name_claim).is_none()
    }

    /// Whether these lack a claim that decides rights or ids.
    pub(crate) fn needs_more_than(&self, claims: &Claims) -> bool {
        self.deciding_claims().any(|claim| find(claims, claim).is_none())
    }

    /// The claims that name a person and decide their rights, for an operator.
    pub(crate) fn describe(&self, claims: &Claims) -> String {
        let names: BTreeSet<&str> = self.deciding_claims().chain(["sub", "email"]).collect();
        let shown = |name| format!("{name}={}", quoted(&find(claims, name).unwrap_or(&Value::Null).to_string()));
        names.into_iter().map(shown).collect::<Vec<_>>().join(" ")
    }

    pub(crate) fn apply(&self, issuer: &str, claims: &Claims) -> Result<SignIn> {
        let claim = self.subject_claim.as_deref().unwrap_or("sub");
        let subject = text(claims, claim).ok_or_else(|| Error::Token(format!("it has no subject in `{claim}`")))?;

        // The cluster must tell the subjects of one claim from those of another.
        let qualified = if claim == "sub" { issuer.to_string() } else { format!("{issuer}#{claim}") };
        match self.admit(issuer, &subject, claims) {
            Ok(mut person) => {
                person.issuer = qualified;
                person.subject = subject;
                Ok(person)
            }
            Err(error) => Err(Error::NotAdmitted { issuer: qualified, subject, why: error.to_string() }),
        }
    }

    /// The names, rights and ids that the claims give.
    fn admit(&self, issuer: &str, subject: &str, claims: &Claims) -> Result<SignIn> {
        let groups = values(claims, &self.groups_claim);
        self.check_complete(claims)?;
        if !self.required.is_empty() && !self.required.iter().any(|value| groups.contains(value)) {
            let why = match find(claims, &self.groups_claim) {
                Some(_) => format!("your claim `{}` has none of the values that admit to Weft", self.groups_claim),
                None => format!("the identity provider sent no claim `{}` for you", self.groups_claim),
            };
            return Err(Error::Denied(format!("{why}: ask to be added at the identity provider")));
        }

        let hash = digest(&SHA256, format!("{issuer}\n{subject}").as_bytes());
        let hash = u128::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
        let mut label = quoted(&text(claims, "email").or_else(|| text(claims, "name")).unwrap_or_default());
        label.truncate(label.floor_char_boundary(MAX_TEXT_BYTES));

        let mut person = SignIn::default();
        person.label = label;
        person.names = self.names(claims, (hash >> 64) as u64);
        person.groups = matching(&self.groups, &groups).into_iter().collect();
        person.roles = matching(&self.roles, &values(claims, self.roles_claim())).into_iter().collect();
        person.roles.retain(|role| role != FEDERATED);
        person.tenant = self.tenant(claims)?;
        person.uid = self.uid_claim.as_deref().map(|claim| id(claims, claim)).transpose()?;
        person.gid = self.gid_claim.as_deref().map(|claim| id(claims, claim)).transpose()?;
        person.uid_seed = hash as u64;
        person.lifetime_s = self.lifetime.as_secs().min(MAX_LIFETIME_S.into()) as u32;
        Ok(person)
    }

    fn roles_claim(&self) -> &str {
        self.roles_claim.as_ref().unwrap_or(&self.groups_claim)
    }

    fn tenant_claim(&self) -> &str {
        self.tenant_claim.as_ref().unwrap_or(&self.groups_claim)
    }

    /// A provider may replace a long list with a pointer. Taking that for no groups would pass a policy of `!g:NAME`.
    fn check_complete(&self, claims: &Claims) -> Result<()> {
        let is_elsewhere =
            |claim: &&str| find(claims, claim).is_none() && find(claims, &format!("_claim_names.{claim}")).is_some();
        match self.deciding_claims().find(is_elsewhere) {
            Some(claim) => Err(Error::Config(format!(
                "the identity provider left the claim `{claim}` out of the token, as it does when a person has too \
                 many groups: let it send only the groups that are assigned to Weft"
            ))),
            None => Ok(()),
        }
    }

    /// Many providers let people choose their names, and policies name users. The suffix ties a name to one person.
    fn names(&self, claims: &Claims, hash: u64) -> Vec<String> {
        let given = [self.name_claim.as_str(), "email", "name"].into_iter().filter_map(|claim| text(claims, claim));
        let stem = given.map(|name| stem(&name)).find(|stem| !stem.is_empty()).unwrap_or_else(|| "user".into());

        let mut names = vec![format!("{stem}-{:04x}", hash >> 48), format!("{stem}-{hash:016x}")];
        if self.has_plain_names {
            names.insert(0, stem);
        }
        names
    }

    fn tenant(&self, claims: &Claims) -> Result<Option<String>> {
        let claim = self.tenant_claim();
        let tenants = Vec::from_iter(matching(&self.tenants, &values(claims, claim)));
        match &tenants[..] {
            [tenant] => Ok(Some(tenant.clone())),
            // A user without a tenant sees all tenants.
            [] if self.default_tenant.is_none() && !self.tenants.is_empty() => Err(Error::Denied(format!(
                "no value of your claim `{claim}` is mapped to a tenant: ask an administrator"
            ))),
            [] => Ok(self.default_tenant.clone()),
            _ => Err(Error::Denied(format!(
                "your claim `{claim}` is mapped to the tenants {}, and a user has only one: ask an administrator",
                tenants.join(" and ")
            ))),
        }
    }
}

fn matching(rules: &[Rule], values: &BTreeSet<String>) -> BTreeSet<String> {
    rules.iter().filter(|rule| values.contains(&rule.value)).map(|rule| rule.name.clone()).collect()
}

/// A claim by its name, which may itself contain dots, or by a path of names.
fn find<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    let nested = || {
        let mut splits = name.match_indices('.').map(|(at, _)| (&name[..at], &name[at + 1..]));
        splits.find_map(|(outer, inner)| find(claims.get(outer)?.as_object()?, inner))
    };
    claims.get(name).filter(|value| !value.is_null()).or_else(nested)
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

fn text(claims: &Claims, name: &str) -> Option<String> {
    scalar(find(claims, name)?).filter(|text| !text.is_empty())
}

/// Providers send a list, a single value, or an object with the values as its keys.
fn values(claims: &Claims, name: &str) -> BTreeSet<String> {
    match find(claims, name) {
        Some(Value::Array(items)) => items.iter().filter_map(scalar).collect(),
        Some(Value::Object(fields)) => fields.keys().cloned().collect(),
        single => single.and_then(scalar).into_iter().collect(),
    }
}

fn id(claims: &Claims, name: &str) -> Result<u32> {
    let values = Vec::from_iter(values(claims, name));
    let id = if let [only] = &values[..] { only.trim().parse().ok() } else { None };
    id.ok_or_else(|| Error::Config(format!("the identity provider gave no uid or gid in your claim `{name}`")))
}

fn is_name_letter(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || matches!(letter, '.' | '_' | '-')
}

/// The part before an `@`, in the letters that names allow.
fn stem(name: &str) -> String {
    let local = deunicode::deunicode(name.split('@').next().unwrap_or_default()).to_ascii_lowercase();
    let words: Vec<&str> = local.split(|letter| !is_name_letter(letter)).filter(|word| !word.is_empty()).collect();

    let mut stem = words.join(".");
    stem.truncate(MAX_STEM_BYTES);
    stem.trim_matches(['.', '-']).into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn rules(texts: &[&str]) -> Vec<Rule> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn apply(mapping: &Mapping, mut claims: Value) -> Result<SignIn, String> {
        let claims = claims.as_object_mut().unwrap();
        claims.entry("sub").or_insert("1".into());
        mapping.apply("https://id.example", claims).map_err(|error| error.to_string())
    }

    #[test]
    fn only_rules_give_groups_and_roles() {
        let claims = json!({ "groups": ["admin", "cn=risk,ou=x", "Data Science", "data science"], "roles": ["admin"] });
        let plain = apply(&Mapping::default(), claims.clone()).unwrap();
        assert!(plain.groups.is_empty() && plain.roles.is_empty() && plain.uid.is_none());

        let groups = rules(&["cn=risk,ou=x=risk", " Data Science = analysts ", "DATA SCIENCE=other"]);
        let mapped = apply(&Mapping { groups, ..Mapping::default() }, claims).unwrap();
        assert_eq!(mapped.groups, ["analysts", "risk"]);
    }

    #[test]
    fn claims_are_found_as_providers_send_them() {
        for (claim, claims) in [
            ("groups", json!({ "groups": "7" })),
            ("groups", json!({ "groups": [7, null] })),
            ("realm_access.roles", json!({ "realm_access": { "roles": ["7"] } })),
            ("https://a.example/app.roles", json!({ "https://a.example/app": { "roles": { "7": {} } } })),
        ] {
            let mapping = Mapping { roles_claim: Some(claim.into()), roles: rules(&["7=lead"]), ..Mapping::default() };
            assert_eq!(apply(&mapping, claims).unwrap().roles, ["lead"], "{claim}");
        }
    }

    #[test]
    fn a_person_has_exactly_one_tenant() {
        let mut mapping = Mapping { tenants: rules(&["a=sales", "b=sales", "c=risk"]), ..Mapping::default() };
        assert_eq!(apply(&mapping, json!({ "groups": ["a", "b"] })).unwrap().tenant.unwrap(), "sales");
        assert!(apply(&mapping, json!({ "groups": ["a", "c"] })).unwrap_err().contains("risk and sales"));
        assert!(apply(&mapping, json!({})).unwrap_err().contains("no value"));

        mapping.default_tenant = Some("guests".into());
        assert_eq!(apply(&mapping, json!({})).unwrap().tenant.unwrap(), "guests");
    }

    #[test]
    fn a_missing_claim_is_named() {
        let required = Mapping { required: vec!["staff".into()], ..Mapping::default() };
        apply(&required, json!({ "groups": ["staff"] })).unwrap();
        assert!(apply(&required, json!({ "groups": ["guests"] })).unwrap_err().contains("`groups`"));
        assert!(apply(&required, json!({ "_claim_names": { "groups": "src1" } })).unwrap_err().contains("too many"));

        let with_uid = Mapping { uid_claim: Some("uidNumber".into()), ..Mapping::default() };
        for uid in [json!(1234), json!("1234"), json!(["1234"])] {
            assert_eq!(apply(&with_uid, json!({ "uidNumber": uid })).unwrap().uid, Some(1234));
        }
        assert!(apply(&with_uid, json!({ "uidNumber": -1 })).unwrap_err().contains("uidNumber"));
    }

    #[test]
    fn a_refusal_for_an_incomplete_claim_names_the_person() {
        let mapping = Mapping { groups: rules(&["a=risk"]), uid_claim: Some("uid".into()), ..Mapping::default() };
        for claims in [json!({ "sub": "1" }), json!({ "sub": "1", "uid": 7, "_claim_names": { "groups": "src1" } })] {
            let refused = mapping.apply("https://id.example", claims.as_object().unwrap());
            assert!(matches!(refused, Err(Error::NotAdmitted { subject, .. }) if subject == "1"));
        }
    }

    #[test]
    fn a_name_belongs_to_one_subject() {
        let name = |claims| apply(&Mapping::default(), claims).unwrap().names.remove(0);
        assert_eq!(name(json!({ "preferred_username": "Ada@corp.example" })), name(json!({ "email": "ada@x" })));
        assert_ne!(name(json!({ "name": "Ada" })), name(json!({ "name": "Ada", "sub": "2" })));
        assert!(name(json!({ "name": "Zoë O'Neil / Risk" })).starts_with("zoe.o.neil.risk-"));
    }

    #[test]
    fn another_claim_can_identify_a_person() {
        let mapping = Mapping { subject_claim: Some("oid".into()), ..Mapping::default() };
        let [first, second] = ["a", "b"].map(|sub| apply(&mapping, json!({ "sub": sub, "oid": "7" })).unwrap());
        assert_eq!(first.subject, "7");
        assert_eq!(first.issuer, "https://id.example#oid");
        assert_eq!(first.uid_seed, second.uid_seed);
        assert!(apply(&mapping, json!({})).unwrap_err().contains("`oid`"));
    }

    proptest! {
        #[test]
        fn any_claim_gives_valid_names(name in ".{0,80}") {
            let mapping = Mapping { has_plain_names: true, ..Mapping::default() };
            for name in apply(&mapping, json!({ "preferred_username": name })).unwrap().names {
                prop_assert!((1..=MAX_NAME_BYTES).contains(&name.len()) && name.chars().all(is_name_letter), "{name}");
            }
        }

        #[test]
        fn any_rule_parses_or_is_refused(text in "[a= é,.]{0,12}") {
            if let Ok(rule) = text.parse::<Rule>() {
                prop_assert_eq!(format!("{}={}", rule.value, rule.name).parse::<Rule>().unwrap(), rule);
            }
        }
    }
}
