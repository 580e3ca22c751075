//! The access that a person may keep after their user is revoked.

use weft_core::access::held_secrets::command_to_add;
use weft_core::governance::service_users::{manages, may_hold_secret};
use weft_core::refusal::Refusal;
use weft_core::site::accounts::is_same_label;

use crate::access_keys::AccessKey;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::governance::{Event, Principal};
use crate::service_users::ServiceUser;
use crate::sign_in::Account;
use crate::trust::{User, Whoami};

/// The users that a leaver may still be able to act as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RemainingAccess {
    /// The service users whose secrets they got, or could get.
    pub service_users: Vec<String>,
    /// The users of other issuers that have their subject or label.
    pub other_users: Vec<String>,
    /// The service users whose secrets they are recorded to have got.
    pub held_secrets: Vec<String>,
    /// What they made for other users, if they are an administrator.
    pub issued: IssuedSecrets,
}

/// The secrets that an administrator made for other users and that are not revoked, according to the audit trail.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IssuedSecrets {
    /// The access keys.
    pub keys: Vec<AccessKey>,
    /// The users that they added or renewed.
    pub credentials: Vec<String>,
    /// For each of those, the commands that replace the credential and keep the user's ids.
    pub replacements: Vec<String>,
    /// Whether there may be more, because the trail could not be read back to the administrator's creation.
    pub is_incomplete: bool,
}

/// What [`Client::revoke_issued`] has revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RevokedSecrets {
    /// The ids of the access keys.
    pub keys: Vec<String>,
    /// The names of the users.
    pub users: Vec<String>,
    /// The commands that add them again with their files and shares, except for service users.
    pub additions: Vec<String>,
    /// As in [`IssuedSecrets`].
    pub is_incomplete: bool,
}

impl IssuedSecrets {
    /// What to tell the administrator who revoked or demoted `name`.
    pub fn warnings(&self, name: &str) -> Vec<String> {
        let mut warnings = Vec::new();
        for AccessKey { id, user, .. } in &self.keys {
            warnings.push(format!(
                "{name} made a key of user {user} that still works: replace it with `weft key create --user {user}` \
                 and `weft key revoke {id}`"
            ));
        }
        if !self.credentials.is_empty() {
            warnings.push(format!(
                "{name} made credentials of the users {}, which work until they expire: replace them with these \
                 commands, which keep their files and shares:\n  {}",
                self.credentials.join(", "),
                self.replacements.join("\n  ")
            ));
        }
        if self.is_incomplete {
            warnings.push(format!(
                "{name} may have made keys or credentials that the audit trail does not show: review `weft key list` \
                 and `weft user list`"
            ));
        }
        warnings
    }

    /// Adds the secret that an administrator's act made, if it belongs to one of `users`.
    fn note(&mut self, event: &Event, users: &[&Principal], keys: &[AccessKey]) {
        match event.action.as_str() {
            "access-key-created" => {
                let made = keys.iter().find(|key| event.detail.contains(&format!("key {} of ", key.id)));
                self.keys.extend(made.filter(|key| users.iter().any(|user| user.name == key.user)).cloned());
            }
            "user-added" | "user-renewed" => {
                if let Some(user) = users.iter().find(|user| is_about(event, user))
                    && !user.is_federated()
                    && !self.credentials.contains(&user.name)
                {
                    self.credentials.push(user.name.clone());
                    self.replacements.push(replacement(user));
                }
            }
            _ => {}
        }
    }
}

fn replacement(user: &Principal) -> String {
    let mut text = format!("weft user revoke {}; {}", user.name, command_to_add(user));

    // A tenant's administrator gives only the ids that it has.
    if user.tenant.0 != 0 && user.own_uid().is_some() {
        text.push_str("  # as a cluster administrator");
    }
    text
}

/// Whether an event has the [`Principal::summary`] of `user`.
fn is_about(event: &Event, user: &Principal) -> bool {
    event.detail.contains(&format!("user {} ({}):", user.name, user.id))
}

impl RemainingAccess {
    /// What `user` keeps of service users that it does not manage, as after a change of its groups or roles.
    pub fn of_former_member(user: &User, services: &[ServiceUser]) -> RemainingAccess {
        let mut found = RemainingAccess::default();
        for service in services.iter().filter(|service| !service.user.revoked) {
            if service.holders.contains(&user.principal.name) && !manages(&user.principal, &service.user.principal) {
                found.held_secrets.push(service.user.principal.name.clone());
            }
        }
        found
    }

    /// Why the removal of `name` has not ended their access, and what does. A front reports this as a failure.
    pub fn error(&self, name: &str) -> Option<String> {
        if self.held_secrets.is_empty() {
            return None;
        }

        Some(format!(
            "{name} can still act as the service users {}: revoke each and add it again, which keeps its files, and \
             give its jobs the new secrets",
            self.held_secrets.join(", ")
        ))
    }

    /// What to tell the administrator who revoked `name`.
    pub fn warnings(&self, name: &str) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut possible = self.service_users.clone();
        possible.retain(|service| !self.held_secrets.contains(service));
        if !possible.is_empty() {
            warnings.push(format!(
                "{name} may have secrets of the service users {}: revoke each and add it again, which keeps its files",
                possible.join(", ")
            ));
        }
        if !self.other_users.is_empty() {
            let others = self.other_users.join(", ");
            warnings.push(format!("{name} may also sign in as {others}, with another issuer: if so, revoke those too"));
        }
        warnings.extend(self.issued.warnings(name));
        if !self.issued.keys.is_empty() || !self.issued.credentials.is_empty() {
            warnings.push(format!("`weft user revoke {name} --issued` revokes those keys and users in one step"));
        }
        warnings
    }
}

impl Client {
    /// What revoking the user `name` leaves in place.
    ///
    /// # Errors
    /// The caller is not an administrator.
    pub async fn remaining_access(&self, name: &str) -> Result<RemainingAccess> {
        let users = self.users_with_accounts().await?;
        let services = self.service_users().await?;
        let mut found = find(&users, &services, name);

        let newest = users.iter().map(|(user, _)| &user.principal).rfind(|user| user.name == name);
        if let Some(admin) = newest.filter(|user| user.is_admin()) {
            // Service users have a record of their holders.
            let live = users.iter().filter(|(user, _)| !user.revoked).map(|(user, _)| &user.principal);
            let others: Vec<&Principal> = live.filter(|user| user.id != admin.id && !user.is_service()).collect();

            let unknown = IssuedSecrets { is_incomplete: true, ..IssuedSecrets::default() };
            found.issued = Box::pin(self.issued_secrets(admin, &others)).await.unwrap_or(unknown);
        }
        Ok(found)
    }

    /// Revokes the keys that the revoked user `name` made for others, the users whose credentials they made or hold, and
    /// what those users made in turn. It spares the caller's user, which [`Client::remaining_access`] goes on naming.
    ///
    /// # Errors
    /// The caller is not an administrator, or the audit trail cannot be read. Repeating the call finishes it.
    pub async fn revoke_issued(&self, name: &str) -> Result<RevokedSecrets> {
        let Whoami::User(caller) = self.whoami().await? else { return Ok(RevokedSecrets::default()) };

        // A user that is being revoked can make further secrets meanwhile, so each round looks at all of them again.
        let mut revoked = RevokedSecrets::default();
        let mut leavers = vec![name.to_string()];
        loop {
            let found = Box::pin(self.issued_by_any(&mut leavers, &caller)).await?;
            if found.keys.is_empty() && found.users.is_empty() {
                return Ok(RevokedSecrets { is_incomplete: found.is_incomplete, ..revoked });
            }

            for id in found.keys {
                match self.revoke_access_key(&id).await {
                    // It has gone with the key that made it.
                    Err(Error::Refused(Refusal::NoEntry)) => {}
                    result => drop(result?),
                }
                revoked.keys.push(id);
            }

            // The first ones lead to the others, so they go last in case this is interrupted.
            for user in found.users.into_iter().rev() {
                self.revoke_user(&user).await?;
                revoked.users.push(user);
            }
            revoked.additions.extend(found.additions);
        }
    }

    /// The live secrets that `leavers` may know. The users that these stand for are added to `leavers`.
    async fn issued_by_any(&self, leavers: &mut Vec<String>, caller: &Principal) -> Result<RevokedSecrets> {
        let users = self.users_with_accounts().await?;
        let services = self.service_users().await?;
        let mut others = Vec::new();
        for (user, _) in &users {
            if !user.revoked && !user.principal.is_service() {
                others.push(&user.principal);
            }
        }

        let mut found = RevokedSecrets::default();
        let mut next = 0;
        while let Some(name) = leavers.get(next).cloned() {
            next += 1;
            let Some((leaver, _)) = users.iter().rfind(|(user, _)| user.principal.name == name) else { continue };
            let issued = Box::pin(self.issued_secrets(&leaver.principal, &others)).await?;
            found.is_incomplete |= issued.is_incomplete;
            found.keys.extend(issued.keys.into_iter().map(|key| key.id));

            for user in [issued.credentials, find(&users, &services, &name).held_secrets].concat() {
                if user == caller.name || found.users.contains(&user) {
                    continue;
                }
                if !leavers.contains(&user) {
                    leavers.push(user.clone());
                }
                found.additions.extend(others.iter().find(|each| each.name == user).map(|each| command_to_add(each)));
                found.users.push(user);
            }
        }
        Ok(found)
    }

    async fn issued_secrets(&self, admin: &Principal, users: &[&Principal]) -> Result<IssuedSecrets> {
        let keys = self.access_keys().await?;

        let mut issued = IssuedSecrets { is_incomplete: true, ..IssuedSecrets::default() };
        let mut before = u64::MAX;
        while before != 0 {
            let (events, earlier) = self.audit_page(true, before, 0).await?;
            for event in events.iter().rev() {
                if event.action == "user-added" && is_about(event, admin) {
                    issued.is_incomplete = false;
                    // Earlier acts are a namesake's, unless a sign-in has replaced this person's user.
                    if !admin.is_federated() {
                        return Ok(issued);
                    }
                } else if event.user == admin.name {
                    issued.note(event, users, &keys);
                }
            }
            before = earlier;
        }
        Ok(issued)
    }
}

fn find(users: &[(User, Option<Account>)], services: &[ServiceUser], name: &str) -> RemainingAccess {
    let mut found = RemainingAccess::default();
    let own = users.iter().rfind(|(user, _)| user.principal.name == name).and_then(|(_, account)| account.as_ref());

    // A person has another name at each tenant's gateway, and with each issuer.
    let mut names = vec![name];
    for (user, account) in users {
        let Some((own, other)) = own.zip(account.as_ref()) else { continue };
        let is_elsewhere = own.issuer != other.issuer;
        if own.subject == other.subject || is_elsewhere && is_same_label(&own.label, &other.label) {
            names.push(user.principal.name.as_str());
            if is_elsewhere && (!user.revoked || other.is_readmitted) {
                found.other_users.push(user.principal.name.clone());
            }
        }
    }

    let theirs: Vec<_> = users.iter().filter(|(user, _)| names.contains(&user.principal.name.as_str())).collect();
    for service in services.iter().filter(|service| !service.user.revoked) {
        if theirs.iter().any(|(user, _)| may_hold_secret(&user.principal, &service.user.principal, &service.holders)) {
            found.service_users.push(service.user.principal.name.clone());
        }
        if service.holders.iter().any(|holder| names.contains(&holder.as_str())) {
            found.held_secrets.push(service.user.principal.name.clone());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use weft_core::access::principal::Principal;

    use super::*;

    fn user(name: &str) -> User {
        User { principal: Principal { name: name.into(), ..Principal::default() }, until: 0, revoked: false }
    }

    fn person(name: &str, issuer: &str, subject: &str) -> (User, Option<Account>) {
        let account = Account {
            issuer: issuer.into(),
            subject: subject.into(),
            label: String::new(),
            signed_in: 0,
            is_readmitted: false,
        };
        (user(name), Some(account))
    }

    #[test]
    fn an_administrators_acts_name_the_secrets_that_remain() {
        let uids = "7".parse().unwrap();
        let gids = "*".parse().unwrap();
        let etl = Principal { uids, gids, groups: vec!["a".into(), "b".into()], ..user("etl").principal };
        let key = AccessKey { id: "WEFT1".into(), user: "etl".into(), cred: Default::default(), created: 0 };
        let keys = [key];

        let mut issued = IssuedSecrets::default();
        for (action, detail) in [
            ("access-key-created", "key WEFT1 of user etl (0)".to_string()),
            ("access-key-created", "[key=WEFT1] key WEFT2 of user etl (0)".to_string()),
            ("user-added", etl.summary()),
            ("user-renewed", etl.summary()),
            ("user-added", user("gone").principal.summary()),
        ] {
            issued.note(&Event { action: action.into(), detail, ..Event::default() }, &[&etl], &keys);
        }
        assert_eq!(issued.keys, keys);
        assert_eq!(issued.credentials, ["etl"]);
        assert!(issued.warnings("eve")[0].contains("weft key revoke WEFT1"));
        assert!(issued.warnings("eve")[1].ends_with("weft user add etl --inherit --uids '7' --gids '*' --group a,b"));
    }

    #[test]
    fn a_leaver_is_found_under_each_of_their_names() {
        let users =
            [person("ada", "a", "1"), person("ada-2", "a", "1"), person("ada-3", "b", "1"), person("bob", "b", "2")];
        let services = [ServiceUser { user: user("job"), holders: vec!["ada-2".into()] }];

        let found = find(&users, &services, "ada");
        assert_eq!(found.service_users, ["job"]);
        assert_eq!(found.held_secrets, ["job"]);
        assert_eq!(found.other_users, ["ada-3"]);
        assert_eq!(find(&users, &services, "bob"), RemainingAccess::default());
    }
}
