//! Warnings about what only a strict policy would govern. They are advice, so a failed check fails no command.

use std::time::Duration;

use weft_client::Client;
use weft_client::fs::Fs;
use weft_client::governance::{Decision, Policy, Right};
use weft_dataops::governance::below;

use crate::path::ClusterPath;
use crate::{output, system};

/// A mount must start while the system group is unavailable.
const MOUNT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// For a volume that has just been attached.
pub(crate) async fn warn_of_junction(client: &Client, at: Option<&ClusterPath>) {
    let Some(at) = at else { return };
    if !client.is_authenticated() {
        return;
    }

    let fs = Fs::new(client.clone(), system::cred());
    let warning = match Box::pin(below::warning(&fs, &at.to_string())).await {
        Ok(None) => return,
        Ok(Some(warning)) => warning,
        Err(error) => {
            format!("the policies above {at} could not be checked, and only strict ones govern the volume: {error}")
        }
    };
    output::note(format!("warning: {warning}"));
}

pub(crate) async fn warn_of_shared_mount(client: &Client) {
    if !client.is_authenticated() {
        return;
    }

    let warning = match tokio::time::timeout(MOUNT_CHECK_TIMEOUT, Box::pin(shared_policy(client))).await {
        Ok(Ok(None)) => return,
        Ok(Ok(Some(policy))) => format!(
            "every local user passes policy {policy} through this mount; after `weft policy set {policy} --strict` only \
             the user who mounted would"
        ),
        _ => "the policies could not be checked; every local user passes those without --strict as this mount does"
            .into(),
    };
    output::note(format!("warning: {warning}"));
}

/// A policy that admits the client's user, and is not strict.
async fn shared_policy(client: &Client) -> weft_client::Result<Option<String>> {
    let known = client.governance().await?;
    let Some(user) = known.caller.as_ref() else { return Ok(None) };
    let strict = client.strict_policies().await?;

    let admits = |policy: &Policy| {
        // At time 0 every grant counts.
        let decision = known.rules.decide(&policy.name, policy.tenant, user, Right::Read, 0);
        !policy.audit_only && matches!(decision, Decision::Matches | Decision::Granted(_))
    };
    let found = known.rules.policies.iter().find(|policy| !strict.contains(&policy.name) && admits(policy));
    Ok(found.map(|policy| policy.name.clone()))
}
