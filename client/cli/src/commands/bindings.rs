//! `weft user bind|unbind|bindings`.

use serde_json::json;
use weft_client::jobs::JobIdentity;

use crate::args::{BindingArgs, ConnectArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::output;
use crate::table::{Align, Table};

pub(super) async fn bind(to: &ConnectArgs, args: &BindingArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let name = &args.name;
    let job = args.identity();

    client.bind_job(name, job.clone()).await.doing(format!("bind the job to user {name}"))?;
    output::done(json, describe(name, &job), format!("{job} acts as user {name}"))?;
    close(&client).await
}

pub(super) async fn unbind(to: &ConnectArgs, args: &BindingArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let name = &args.name;
    let job = args.identity();

    client.unbind_job(name, job.clone()).await.doing(format!("unbind the job from user {name}"))?;
    let text = format!(
        "{job} no longer acts as user {name}; the keys that the user made itself are revoked, and the job's \
         credentials end within an hour. `weft user revoke {name}` ends those now"
    );
    output::done(json, describe(name, &job), text)?;
    close(&client).await
}

pub(super) async fn list(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let mut all = client.job_bindings().await.doing("list the bindings")?;
    all.sort_by_cached_key(|(user, job)| (user.clone(), job.subject.clone()));

    let mut table = Table::new(["USER", "ISSUER", "AUDIENCE", "SUBJECT"].map(|name| (name, Align::Left)));
    for (user, job) in &all {
        table.row([user, &job.issuer, &job.audience, &job.subject].map(String::clone));
    }
    output::done(json, all.iter().map(|(user, job)| describe(user, job)).collect(), table.render().trim_end())?;
    close(&client).await
}

fn describe(user: &str, job: &JobIdentity) -> serde_json::Value {
    json!({ "user": user, "issuer": job.issuer, "audience": job.audience, "subject": job.subject })
}
