//! The identity provider of `weft gateway`, and the checks that find its misconfiguration before a person does.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_client::{Client, FeatureLevel, Whoami, cluster_level};
use weft_core::access::principal::ADMIN;
use weft_core::governance::GOVERNANCE;
use weft_core::site::access_keys::GATEWAY;
use weft_dataops::governance::tenants;
use weft_oidc::{Provider, Rule};

use crate::args::OidcArgs;
use crate::failure::{Doing, Failure};
use crate::output;

pub(super) fn provider(args: &OidcArgs) -> Result<Option<Arc<Provider>>, Failure> {
    let provider = args.config()?.map(Provider::new).transpose();
    Ok(provider.map_err(|error| Failure::new(error.to_string()))?.map(Arc::new))
}

/// Fails for what only another start can mend. For the rest it warns, so that local users and jobs can go on.
pub(super) async fn check(provider: &Arc<Provider>, client: &Client) -> Result<(), Failure> {
    let Whoami::User(gateway) = client.whoami().await.doing("look up the gateway's user")? else {
        let failure = Failure::usage("--oidc-issuer needs users, and a cluster without TLS has none");
        return Err(failure.hint("to try it, start the cluster with `weft dev --tls`"));
    };

    let mapping = provider.mapping();
    let name = &gateway.name;
    let warn = |why: String, hint: &str| output::warning(&Failure::new(why).hint(hint));

    if !gateway.is_admin() && !gateway.roles.iter().any(|role| role == GATEWAY) {
        warn(format!("sign-ins will fail: user {name} lacks the role gateway"), "weft user set NAME --role gateway");
    }

    let mut roles = mapping.roles.iter().map(Rule::name);
    if let Some(role) = roles.find(|role| [ADMIN, GATEWAY].contains(role)).filter(|_| !gateway.is_admin()) {
        let why = format!("sign-ins that give the role {role} will fail: user {name} lacks the role admin");
        warn(why, "remove that --oidc-role, or run the gateway as an administrator");
    }

    let all_roles: BTreeSet<&str> = mapping.roles.iter().map(Rule::name).collect();
    for role in all_roles.into_iter().filter(|role| ![ADMIN, GATEWAY, GOVERNANCE].contains(role)) {
        output::note(format!("the role {role} is not built in, and counts only where a policy names r:{role}"));
    }

    for tenant in mapping.tenants.iter().map(Rule::name).chain(mapping.default_tenant.as_deref()) {
        if let Err(error) = tenants::number(client, tenant).await {
            warn(format!("sign-ins to tenant {tenant} will fail: {error}"), "weft tenant create NAME");
        }
    }

    let is_confined = gateway.tenant.0 != 0 || !mapping.tenants.is_empty() || mapping.default_tenant.is_some();
    if !is_confined && tenants::list(client).await.is_ok_and(|tenants| !tenants.is_empty()) {
        warn("newcomers will see the volumes of all tenants".into(), "set --oidc-tenant or --oidc-default-tenant");
    }

    output::note(match mapping.required.is_empty() {
        true => format!("everyone whom {} admits may sign in; --oidc-require narrows that", provider.name()),
        false => format!("people with one of these values may sign in: {}", mapping.required.join("; ")),
    });

    let reports = client.node_reports(&client.cluster_map()).await;
    if let Some(Err(error)) = cluster_level(&reports).map(|level| level.require(FeatureLevel::SIGN_IN)) {
        output::warning(&Failure::new(format!("sign-ins will fail: {error}")));
    }

    // A provider that does not answer must not delay the start.
    let provider = provider.clone();
    tokio::spawn(async move {
        if let Err(error) = provider.check().await {
            output::warning(&Failure::new(format!("sign-ins with the identity provider will fail for now: {error}")));
        }
    });
    Ok(())
}
