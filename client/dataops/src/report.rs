//! Reports from notebooks: papermill runs the notebook, and nbconvert renders it.

use std::path::Path;

use tokio::process::Command;

use crate::env::{Environment, run};
use crate::error::{At, Error, Result};
use crate::release::{PublishOptions, Published, Releases, Source};

/// Runs a notebook with the parameters and in the environment of `options`, and publishes the result together with
/// `index.html`. A notebook that fails publishes nothing.
pub async fn execute(reports: &Releases, notebook: &Source, path: &str, options: &PublishOptions) -> Result<Published> {
    reports.check_publish(path, options).await?;
    let mut options = options.clone();
    let work = tempfile::tempdir().at(std::env::temp_dir())?;
    let input = match notebook {
        Source::Local(file) => std::path::absolute(file).at(file)?,
        Source::Cluster(file) => {
            let copy = work.path().join(crate::path::split(file).1);
            std::fs::write(&copy, reports.fs().read(file).await?).at(&copy)?;
            copy
        }
    };
    std::fs::metadata(&input).at(&input)?;
    let Some(name) = input.file_name().filter(|_| input.extension().is_some_and(|ending| ending == "ipynb")) else {
        return Err(Error::Invalid(format!("{} is not a notebook (.ipynb), so it cannot be run", input.display())));
    };
    let mut environment = Environment::default();
    if let Some(reference) = &mut options.env {
        // Record the version that ran, even if its alias moves meanwhile.
        let envs = Releases::new(reports.fs().clone(), crate::release::Kind::Env);
        reference.at = crate::release::Ref::Version(envs.show(reference).await?.info.version);
        environment = Environment::build(reports.fs(), reference).await?;
    }
    let out = work.path().join("report");
    std::fs::create_dir(&out).at(&out)?;
    let mut papermill = Command::from(environment.command("papermill"));
    papermill.arg(&input).arg(out.join(name)).arg("--cwd").arg(input.parent().unwrap_or(Path::new("/")));
    if environment.venv().is_some() {
        // The notebook may name a kernel of its author's machine.
        papermill.args(["--kernel", "python3"]);
    }
    for (name, value) in &options.params {
        papermill.args(["--parameters", name, value]);
    }
    run(&mut papermill).await?;
    let mut nbconvert = Command::from(environment.command("jupyter-nbconvert"));
    run(nbconvert.args(["--to", "html", "--output", "index", "--log-level", "WARN"]).arg(out.join(name))).await?;
    reports.publish(&Source::Local(out), path, &options).await
}
