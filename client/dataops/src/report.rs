//! Reports from notebooks: papermill runs the notebook, and nbconvert renders it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use serde_json::Value;
use tokio::process::Command;

use crate::env::{Environment, run, run_with_input};
use crate::error::{At, Error, Result, optional};
use crate::governance::inputs::Origins;
use crate::path::{join, split};
use crate::release::{Kind, PublishOptions, Published, Ref, Releases, Source};

/// Runs a notebook with the parameters and in the environment of `options`, and publishes the result together with
/// `index.html`. A notebook that fails publishes nothing.
pub async fn execute(reports: &Releases, notebook: &Source, path: &str, options: &PublishOptions) -> Result<Published> {
    reports.check_publish(path, options).await?;

    let work = tempfile::tempdir().at(std::env::temp_dir())?;
    let input = match notebook {
        Source::Local(file) => std::path::absolute(file).at(file)?,
        Source::Cluster(file) => {
            let copy = work.path().join(split(file).1);
            std::fs::write(&copy, reports.fs().read(file).await?).at(&copy)?;
            copy
        }
    };

    let parsed = read_notebook(&input)?;
    let parameters = parameters(&parsed, &options.params).map_err(|why| invalid(&input, &why))?;

    let mut origins = Origins::default();
    Box::pin(reports.add_source(&mut origins, notebook, &[String::new()])).await?;

    let mut options = options.clone();
    let mut environment = Environment::default();
    if let Some(reference) = &mut options.env {
        // Record the version that ran, even if its alias moves meanwhile.
        let envs = Releases::new(reports.fs().clone(), Kind::Env);
        reference.at = Ref::Version(envs.show(reference).await?.info.version);
        environment = Environment::build(reports.fs(), reference).await?;
    }

    let out = work.path().join("report");
    std::fs::create_dir(&out).at(&out)?;
    let job = Job { environment, executed: out.join(input.file_name().unwrap_or_default()), input };
    let mut papermill = job.papermill(&parsed)?;
    job.environment.tool("jupyter-nbconvert")?;
    run(papermill.args(parameters)).await?;

    let mut missing = job.render().await?;
    if let Source::Cluster(file) = notebook
        && !missing.is_empty()
    {
        copy_images(reports, split(file).0, &missing, work.path(), &mut origins).await?;
        missing = job.render().await?;
    }

    let reports = reports.clone().deriving_from(origins);
    let mut published = reports.publish(&Source::Local(out), path, &options).await?;
    published.warnings.extend(missing.iter().map(|image| format!("the page lacks {image}, which was not found")));
    Ok(published)
}

struct Job {
    environment: Environment,
    input: PathBuf,
    executed: PathBuf,
}

impl Job {
    fn dir(&self) -> &Path {
        self.input.parent().unwrap_or(Path::new("/"))
    }

    fn papermill(&self, notebook: &Value) -> Result<Command> {
        let mut papermill = self.environment.tool("papermill")?;
        // papermill takes braces in a path for parameters.
        for file in [&self.input, &self.executed] {
            papermill.arg(file.to_string_lossy().replace('{', "{{").replace('}', "}}"));
        }
        papermill.arg("--cwd").arg(self.dir());
        let Some(venv) = self.environment.venv() else { return Ok(papermill) };

        // The notebook may name a kernel of its author's machine, and this user may have kernels of the same names.
        let data = venv.join("share/jupyter");
        let named = notebook["metadata"]["kernelspec"]["name"].as_str().filter(|name| !name.contains('/'));
        let is_installed = |name: &&str| data.join("kernels").join(name).join("kernel.json").exists();
        let kernel = named.into_iter().chain(["python3"]).find(is_installed);
        let kernel =
            kernel.ok_or(Error::Program("the environment lacks ipykernel: publish a version that has it".into()))?;

        papermill.args(["--kernel", kernel]).env("JUPYTER_PATH", data);
        Ok(papermill)
    }

    /// Writes `index.html`, and returns the images that it could not embed.
    async fn render(&self) -> Result<BTreeSet<String>> {
        let page = self.executed.with_file_name("index.html");
        let mut nbconvert = self.environment.tool("jupyter-nbconvert")?;
        // With the notebook on standard input, its images are relative to the working directory.
        nbconvert.current_dir(self.dir()).args(["--stdin", "--to", "html", "--embed-images", "--log-level", "WARN"]);
        nbconvert.args(["--HTMLExporter.require_js_url=", "--output", "index", "--output-dir"]);
        nbconvert.arg(page.parent().unwrap_or(&page));
        run_with_input(&mut nbconvert, std::fs::File::open(&self.executed).at(&self.executed)?.into()).await?;

        let name = self.input.file_stem().unwrap_or_default().to_string_lossy();
        let title = format!("<title>{}</title>", name.replace('&', "&amp;").replace('<', "&lt;"));
        let html = std::fs::read_to_string(&page).at(&page)?.replacen("<title>Notebook</title>", &title, 1);
        std::fs::write(&page, &html).at(&page)?;
        Ok(linked_images(&html))
    }
}

fn read_notebook(file: &Path) -> Result<Value> {
    let bytes = std::fs::read(file).at(file)?;
    if file.extension().is_none_or(|ending| ending != "ipynb") {
        return Err(invalid(file, "is not a notebook (.ipynb), so it cannot be run"));
    }
    serde_json::from_slice(&bytes).map_err(|error| invalid(file, &format!("is not a valid notebook: {error}")))
}

fn invalid(file: &Path, why: &str) -> Error {
    Error::Invalid(format!("{} {why}", file.file_name().unwrap_or_default().display()))
}

/// papermill's arguments for the parameters.
fn parameters(notebook: &Value, params: &BTreeMap<String, String>) -> Result<Vec<String>, String> {
    let cells = notebook["cells"].as_array().into_iter().flatten();
    let is_tagged =
        cells.filter_map(|cell| cell["metadata"]["tags"].as_array()).flatten().any(|tag| tag == "parameters");
    if !params.is_empty() && !is_tagged {
        return Err("has no cell tagged `parameters`, so its own values would win: tag the cell that sets them".into());
    }

    let mut arguments = Vec::new();
    for (name, value) in params {
        // The name becomes code.
        let is_allowed = |letter: char| letter.is_alphanumeric() || "._".contains(letter);
        if !name.starts_with(|first: char| first.is_alphabetic() || first == '_') || !name.chars().all(is_allowed) {
            return Err(format!("cannot take the parameter {name:?}, which is not the name of a variable"));
        }

        let (option, value) = literal(value).map_or(("--parameters_raw", value.as_str()), |it| ("--parameters", it));
        arguments.extend([option, name, value].map(String::from));
    }
    Ok(arguments)
}

/// The value as papermill parses it; `None` for text, and for a number that would not read the same, such as `3.10`.
fn literal(value: &str) -> Option<&str> {
    let digits = value.strip_prefix('-').unwrap_or(value);
    let is_integer = !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit());
    let is_float =
        |number: f64| value.contains('.') && [number.to_string(), format!("{number:?}")].contains(&value.into());
    // Unlike `12e345`, `1e-3` cannot be a hash.
    let is_small = |number: f64| number.is_normal() && value.to_ascii_lowercase().contains("e-");

    match value {
        "true" | "True" | "TRUE" => Some("True"),
        "false" | "False" | "FALSE" => Some("False"),
        "None" | "0" => Some(value),
        _ if is_integer => (!digits.starts_with('0')).then_some(value),
        _ => value.parse().ok().filter(|number| is_float(*number) || is_small(*number)).map(|_| value),
    }
}

/// The sources of a page's images that are files.
fn linked_images(html: &str) -> BTreeSet<String> {
    let source = |tag: &str| {
        let source = tag.split('>').next()?.split_once("src=\"")?.1.split('"').next()?;
        let is_file = !source.is_empty() && !source.contains(':') && !source.starts_with("//");
        is_file.then_some(urlencoding::decode(source).ok()?.into_owned())
    };
    html.split("<img ").skip(1).filter_map(source).collect()
}

/// Copies the images that lie below the notebook's directory in the cluster.
async fn copy_images(
    reports: &Releases,
    dir: &str,
    images: &BTreeSet<String>,
    to: &Path,
    origins: &mut Origins,
) -> Result<()> {
    let is_below = |image: &&String| {
        Path::new(image).components().all(|it| matches!(it, Component::Normal(_) | Component::CurDir))
    };
    for image in images.iter().filter(is_below) {
        let path = join(dir, image);
        let Some(bytes) = optional(reports.fs().read(&path).await)? else { continue };
        origins.add_path(reports.fs(), &path, &path).await?;

        let copy = to.join(image);
        std::fs::create_dir_all(copy.parent().unwrap_or(to)).and_then(|()| std::fs::write(&copy, bytes)).at(&copy)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_is_parsed_only_if_it_stays_the_same() {
        for same in
            ["12", "-3", "0", "0.5", "1.0", "0.00001", "1e-3", "1e-05", "None", "123456789012345678901234567890"]
        {
            assert_eq!(literal(same), Some(same));
        }
        for text in ["01234", "3.10", "12e345", "1e5", "+5", " 1", "1_000", "nan", "inf", "", "2026-03"] {
            assert_eq!(literal(text), None, "{text}");
        }
        assert_eq!(literal("false"), Some("False"));
    }

    #[test]
    fn parameters_need_a_tagged_cell_and_the_name_of_a_variable() {
        let tagged = json!({ "cells": [{ "metadata": { "tags": ["parameters"] } }] });
        let param = |name: &str| BTreeMap::from([(name.to_string(), "007".to_string())]);

        assert_eq!(parameters(&tagged, &param("zip")).unwrap(), ["--parameters_raw", "zip", "007"]);
        assert!(parameters(&tagged, &param("import os; x")).unwrap_err().contains("name of a variable"));
        assert!(parameters(&json!({ "cells": [{}] }), &param("zip")).unwrap_err().contains("no cell tagged"));
    }
}
