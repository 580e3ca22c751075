//! `weft policy`.

use serde::Serialize;
use serde_json::json;
use weft_client::fs::Fs;
use weft_client::governance::PolicyUpdate;
use weft_dataops::governance::inbox::Item;
use weft_dataops::governance::lifts;
use weft_dataops::governance::policies::{self, DryRun, PolicyInfo};
use weft_dataops::governance::strict::{self, Coverage, Orphans};

use super::{fields, safe, show, table, warn};
use crate::args::PolicyCommand;
use crate::failure::{Doing, Failure};

const COVERING: &str = "cover all derived data";

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    policy: PolicyInfo,
    strict: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    moved_directories: Vec<String>,
}

/// The result of a change, and with --strict what inherits the policy because of it.
#[derive(Serialize)]
struct WithCoverage<T> {
    #[serde(flatten)]
    result: T,
    #[serde(flatten)]
    coverage: Option<Coverage>,
}

pub(crate) async fn run(fs: &Fs, command: PolicyCommand, json: bool) -> Result<(), Failure> {
    match command {
        PolicyCommand::Create { name, read, write, approvers, audit_only, strict, orphans } => {
            let update = PolicyUpdate { read: Some(read), write: Some(write), approvers, audit_only: Some(audit_only) };
            set(fs, name, true, update, strict.then_some(true), orphans.unwrap_or_default(), json).await
        }
        PolicyCommand::Set {
            name,
            read,
            write,
            approvers,
            audit_only,
            enforce,
            strict,
            no_strict,
            orphans,
            dry_run,
        } => {
            let orphans = orphans.unwrap_or_default();
            let update =
                PolicyUpdate { read, write, approvers, audit_only: (audit_only || enforce).then_some(audit_only) };
            match dry_run {
                true => try_change(fs, &name, &update, strict, orphans, json).await,
                false => set(fs, name, false, update, (strict || no_strict).then_some(strict), orphans, json).await,
            }
        }
        PolicyCommand::List => {
            let (all, warnings) = policies::list_available(fs).await.doing("list the policies")?;
            let strict = fs.client().strict_policies().await.doing("list the policies")?;
            let all: Vec<_> = all
                .into_iter()
                .map(|policy| Shown { strict: strict.contains(&policy.name), policy, moved_directories: Vec::new() })
                .collect();
            warn(&warnings);
            show(json, &all, |all| {
                let row = |shown: &Shown| {
                    let each = &shown.policy;
                    [each.name.clone(), mode(shown), who(&each.read), who(&each.write), each.paths.join(", ")]
                };
                table(
                    ["NAME", "MODE", "READ", "WRITE", "PATHS"],
                    all.iter().map(row),
                    "no policies: `weft policy create` makes one",
                )
            })
        }
        PolicyCommand::Show { name } => show(json, &find(fs, &name).await?, describe),
        PolicyCommand::Delete { name, force } => {
            policies::delete_with(fs, &name, force).await.doing("delete the policy")?;
            show(json, &json!({ "name": name }), |_| format!("deleted policy {name}"))
        }
        PolicyCommand::Lift { name, path, reason, request: true } => {
            let made = lifts::request(fs, &name, &path, &reason).await.doing("ask for the lift")?;
            show(json, &Item::Lift(made), super::access::summary)
        }
        PolicyCommand::Lift { name, path, reason, request: false } => {
            let lifted = lifts::lift_at(fs, &name, &path, &reason).await.doing("lift the policy")?;
            for policy in &lifted.remaining {
                warn(&[format!("policy {policy} still governs it: see `weft access explain {path}`")]);
            }
            show(json, &lifted, |_| format!("lifted policy {name} from {}", safe(&path)))
        }
        PolicyCommand::Attach { name, path, orphans, dry_run: true } => {
            let orphans = orphans.unwrap_or_default();
            let coverage = match find(fs, &name).await?.strict {
                true => strict::plan(fs, &name, Some(path.as_str()), orphans).await.doing("find the derived data")?,
                false => Coverage::default(),
            };
            let text = format!("would attach policy {name} to {}", safe(&path));
            let result = json!({ "name": name, "path": path });
            WithCoverage { result, coverage: Some(coverage) }.print(json, text, "would inherit")
        }
        PolicyCommand::Attach { name, path, orphans, dry_run: false } => {
            warn(
                &policies::attach_with(fs, &name, &path, orphans.unwrap_or_default())
                    .await
                    .doing("attach the policy")?,
            );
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

async fn set(
    fs: &Fs,
    name: String,
    create: bool,
    update: PolicyUpdate,
    strict: Option<bool>,
    orphans: Orphans,
    json: bool,
) -> Result<(), Failure> {
    let doing = if create { "create the policy" } else { "change the policy" };
    let coverage = Box::pin(strict::set(fs, &name, create, update, strict, orphans)).await.doing(doing)?;

    // A volume that is down fails both, and the coverage says more.
    let result = find(fs, &name).await.map_err(|failure| coverage.check().doing(COVERING).err().unwrap_or(failure));
    let result = result.map_err(Failure::partial)?;
    let text = describe(&result);
    let shown = WithCoverage { result, coverage: (strict == Some(true)).then_some(coverage) };
    shown.print(json, text, "now inherits").map_err(Failure::partial)
}

async fn try_change(
    fs: &Fs,
    name: &str,
    update: &PolicyUpdate,
    strict: bool,
    orphans: Orphans,
    json: bool,
) -> Result<(), Failure> {
    let result = policies::dry_run(fs, name, update).await.doing("try the change")?;
    let coverage =
        if strict { Some(strict::plan(fs, name, None, orphans).await.doing("find the derived data")?) } else { None };

    let text = if strict { format!("at the policy's own paths:\n{}", effect(&result)) } else { effect(&result) };
    WithCoverage { result, coverage }.print(json, text, "would inherit")
}

impl<T: Serialize> WithCoverage<T> {
    /// Fails afterwards if the coverage is incomplete.
    fn print(&self, json: bool, mut text: String, verb: &str) -> Result<(), Failure> {
        for each in self.coverage.iter().flat_map(|coverage| &coverage.covered) {
            text += &format!("\n{} {verb} the policy from {}", safe(&each.path), safe(&each.input));
        }
        for path in self.coverage.iter().flat_map(|coverage| &coverage.volumes) {
            text += &format!("\nthe volume at {} {verb} the policy", safe(path));
        }
        show(json, self, |_| text)?;
        if let Some(coverage) = &self.coverage {
            warn(&coverage.warnings);
        }
        self.coverage.as_ref().map_or(Ok(()), Coverage::check).doing(COVERING)
    }
}

async fn find(fs: &Fs, name: &str) -> Result<Shown, Failure> {
    let policy = Box::pin(policies::show(fs, name)).await.doing("show the policy")?;
    let strict = strict::is_strict(fs, name).await.doing("show the policy")?;
    let moved_directories = Box::pin(policies::moved_directories(fs, name)).await.doing("show the policy")?;
    Ok(Shown { policy, strict, moved_directories })
}

fn mode(shown: &Shown) -> String {
    let mode = if shown.policy.audit_only { "audit only" } else { "enforced" };
    if shown.strict { format!("{mode}, strict") } else { mode.into() }
}

fn who(expression: &str) -> String {
    if expression.is_empty() { "nobody" } else { expression }.into()
}

fn describe(shown: &Shown) -> String {
    let PolicyInfo { name, read, write, approvers, paths, .. } = &shown.policy;
    let paths = if paths.is_empty() { format!("none: run `weft policy attach {name} PATH`") } else { paths.join(", ") };
    let rules = [("read", read), ("write", write), ("approvers", approvers)].map(|(name, rule)| (name, who(rule)));
    let places = [("paths", paths), ("moved copies", shown.moved_directories.join(", "))];
    fields([("policy", name.clone()), ("mode", mode(shown))].into_iter().chain(rules).chain(places))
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
