//! `weft policy`.

use serde_json::json;
use weft_client::fs::Fs;
use weft_client::governance::{Change, PolicyUpdate};
use weft_dataops::governance::policies::{self, DryRun, PolicyInfo};

use super::{fields, safe, show, table, warn};
use crate::args::PolicyCommand;
use crate::failure::{Doing, Failure};

pub(crate) async fn run(fs: &Fs, command: PolicyCommand, json: bool) -> Result<(), Failure> {
    match command {
        PolicyCommand::Create { name, read, write, approvers, audit_only } => {
            let update = PolicyUpdate { read: Some(read), write: Some(write), approvers, audit_only: Some(audit_only) };
            set(fs, name, true, update, json).await
        }
        PolicyCommand::Set { name, read, write, approvers, audit_only, enforce, dry_run } => {
            let update =
                PolicyUpdate { read, write, approvers, audit_only: (audit_only || enforce).then_some(audit_only) };
            match dry_run {
                true => show(json, &policies::dry_run(fs, &name, &update).await.doing("try the change")?, effect),
                false => set(fs, name, false, update, json).await,
            }
        }
        PolicyCommand::List => {
            let (all, warnings) = policies::list_available(fs).await.doing("list the policies")?;
            warn(&warnings);
            show(json, &all, |all| {
                let row = |each: &PolicyInfo| {
                    [each.name.clone(), mode(each), who(&each.read), who(&each.write), each.paths.join(", ")]
                };
                table(
                    ["NAME", "MODE", "READ", "WRITE", "PATHS"],
                    all.iter().map(row),
                    "no policies: `weft policy create` makes one",
                )
            })
        }
        PolicyCommand::Show { name } => {
            show(json, &policies::show(fs, &name).await.doing("show the policy")?, describe)
        }
        PolicyCommand::Delete { name } => {
            policies::delete(fs, &name).await.doing("delete the policy")?;
            show(json, &json!({ "name": name }), |_| format!("deleted policy {name}"))
        }
        PolicyCommand::Attach { name, path } => {
            warn(&policies::attach(fs, &name, &path).await.doing("attach the policy")?);
            show(json, &json!({ "name": name, "path": path }), |_| format!("attached policy {name} to {}", safe(&path)))
        }
        PolicyCommand::Detach { name, path } => {
            policies::detach(fs, &name, &path).await.doing("detach the policy")?;
            show(json, &json!({ "name": name, "path": path }), |_| {
                format!("detached policy {name} from {}", safe(&path))
            })
        }
    }
}

async fn set(fs: &Fs, name: String, create: bool, update: PolicyUpdate, json: bool) -> Result<(), Failure> {
    let doing = if create { "create the policy" } else { "change the policy" };
    fs.client().govern(Change::SetPolicy { name: name.clone(), create, update }).await.doing(doing)?;
    show(json, &policies::show(fs, &name).await.doing("show the policy")?, describe)
}

fn mode(policy: &PolicyInfo) -> String {
    if policy.audit_only { "audit only" } else { "enforced" }.into()
}

fn who(expression: &str) -> String {
    if expression.is_empty() { "nobody" } else { expression }.into()
}

fn describe(policy: &PolicyInfo) -> String {
    let PolicyInfo { name, read, write, approvers, paths, .. } = policy;
    let paths = if paths.is_empty() { format!("none: run `weft policy attach {name} PATH`") } else { paths.join(", ") };
    let rules = [("read", read), ("write", write), ("approvers", approvers)].map(|(name, rule)| (name, who(rule)));
    fields([("policy", name.clone()), ("mode", mode(policy))].into_iter().chain(rules).chain([("paths", paths)]))
}

fn effect(DryRun { read, write }: &DryRun) -> String {
    let all = [
        ("gain read", &read.gain),
        ("lose read", &read.lose),
        ("gain write", &write.gain),
        ("lose write", &write.lose),
    ];
    match fields(all.map(|(what, users)| (what, users.join(", ")))) {
        changes if changes.is_empty() => "nobody would gain or lose access".into(),
        changes => changes,
    }
}
