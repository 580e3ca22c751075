//! `weft team`.

use weft_client::fs::Fs;
use weft_client::governance::TenantId;
use weft_dataops::sharing::Grantee;
use weft_dataops::team::{self, Team};

use super::show;
use super::tenant::allocate;
use crate::args::TeamCommand;
use crate::failure::{Doing, Failure};
use crate::output;

pub(crate) async fn run(fs: &Fs, command: TeamCommand, json: bool) -> Result<(), Failure> {
    let TeamCommand::Init { group, tenant, readers } = command;
    let readers: Result<Vec<Grantee>, _> = readers.iter().map(|reader| reader.parse::<Grantee>()).collect();
    let readers = readers.map_err(|error| Failure::usage(error.to_string()))?;
    let group = group.strip_prefix("g:").unwrap_or(&group);

    let team = team::init(fs, group, tenant.as_deref(), &readers).await.doing(format!("prepare team {group}"))?;
    allocate(fs.client(), TenantId(team.tenant)).await;
    crate::commands::share::warn(&team.warnings);

    let Team { models, datasets, experiments, streams, .. } = &team;
    let paths = [("models", models), ("datasets", datasets), ("experiments", experiments), ("streams", streams)];
    let unusual = paths.into_iter().filter(|(kind, path)| path.strip_prefix('/') != Some(*kind));
    let options: Vec<String> = unusual.map(|(kind, path)| format!("--{kind} {path}")).collect();
    if !options.is_empty() {
        output::note(format!("start this team's gateway with {}", options.join(" ")));
    }

    show(json, &team, |_| format!("team {group} works in {models}, {datasets}, {experiments} and {streams}"))
}
