//! Runs and registered versions, through MLflow's API on the running gateway. A run's name and metric are its number.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use weft_tests::wait_for;

use super::checks::becomes;
use super::contents::{BASE, MODELS, has_input};
use super::model::{MAIN, Model, OPERATOR, OUTSIDER, USERS};
use super::protocols::call_api;
use super::site::Site;
use super::steps::Step;

/// The default experiment, which exists without being created.
const EXPERIMENT: &str = "0";

/// A change through the API.
#[derive(Clone, Copy, Debug)]
pub(super) enum Call {
    LogRun(u64),
    DeleteRun(u64),
    /// Overwrites the run's artifact with `number`, which must leave earlier versions as they are, and registers it.
    Register {
        run: u64,
        version: u64,
        number: u64,
    },
}

/// What the gateway shows to one user.
#[derive(Debug, Default, PartialEq)]
struct Shown {
    /// By name: the metric, and whether the run is active.
    runs: BTreeMap<String, (Option<f64>, bool)>,
    /// The name of each version's run, if it has one.
    versions: BTreeMap<u64, Option<String>>,
    champion: Option<u64>,
}

impl Call {
    pub(super) fn by(self, user: &'static str) -> Step {
        let (what, recorded) = match self {
            Call::LogRun(run) => (format!("log run {run}"), None),
            Call::DeleteRun(run) => (format!("delete run {run}"), None),
            Call::Register { run, number, .. } => {
                (format!("register {number} of run {run} as answer /{MAIN}/{MODELS}"), Some("release-published"))
            }
        };
        Step { user, command: format!(": through MLflow, {what}"), recorded, call: Some(self), ..Step::default() }
    }
}

impl Site {
    pub(super) fn make_call(&self, user: &str, call: Call) {
        wait_for("the gateway", || self.search_runs(user, "").is_ok());
        let post = |path: &str, body: Value| self.mlflow(user, "POST", &format!("mlflow/{path}"), body).unwrap();
        let id_of = |run: u64| {
            let found = self.search_runs(user, &format!("metrics.score = {run}")).unwrap();
            assert_eq!(found.len(), 1, "run {run}: {found:?}");
            text(&found[0]["info"]["run_id"])
        };

        match call {
            Call::LogRun(run) => {
                let new = json!({"experiment_id": EXPERIMENT, "run_name": run.to_string(), "start_time": run});
                let id = text(&post("runs/create", new)["run"]["info"]["run_id"]);
                if has_input(run) {
                    let source = json!({"uri": format!("/{MAIN}/{BASE}@1")}).to_string();
                    let dataset = json!({"name": "base", "digest": "1", "source_type": "local", "source": source});
                    post("runs/log-inputs", json!({"run_id": id, "datasets": [{"dataset": dataset}]}));
                }
                post("runs/log-metric", json!({"run_id": id, "key": "score", "value": run, "timestamp": run}));
            }
            Call::DeleteRun(run) => drop(post("runs/delete", json!({"run_id": id_of(run)}))),
            Call::Register { run, version, number } => {
                let id = id_of(run);
                let artifact = format!("mlflow-artifacts/artifacts/{EXPERIMENT}/runs/{id}/artifacts/answer");
                self.mlflow(user, "PUT", &artifact, format!("{number}\n")).unwrap();

                let made = post("model-versions/create", json!({"name": "m", "source": format!("runs:/{id}/answer")}));
                assert_eq!(version_of(&made["model_version"]), version, "the registered version");
            }
        }
    }

    /// The tenant's users see the main volume's runs, versions and champion, and the outsider sees none of them.
    pub(super) fn check_tracking(&self, model: &Model) {
        let main = &model.volumes[MAIN].contents;
        let run_of = |number| model.facts.runs.get(number).map(u64::to_string);
        let expected = Shown {
            runs: main.runs.iter().map(|(run, is_active)| (run.to_string(), (Some(*run as f64), *is_active))).collect(),
            versions: main.models.versions.iter().map(|(version, number)| (*version, run_of(number))).collect(),
            champion: Some(main.champion),
        };

        for (user, expected) in [(USERS[0], expected), (OUTSIDER, Shown::default())] {
            becomes(&format!("{user} asks MLflow"), &Ok(expected), || self.shown(user));
        }
    }

    /// The operator finds only the runs that have not inherited the strict policy.
    pub(super) fn check_open_runs(&self, model: &Model) {
        let runs = model.volumes[MAIN].contents.runs.keys();
        let open: BTreeSet<String> = runs.filter(|run| !has_input(**run)).map(u64::to_string).collect();

        let names = |runs: Vec<Value>| BTreeSet::from_iter(runs.iter().map(|run| text(&run["info"]["run_name"])));
        becomes(&format!("{OPERATOR} searches the runs"), &Ok(open), || self.search_runs(OPERATOR, "").map(names));
    }

    fn shown(&self, user: &str) -> Result<Shown, String> {
        let mut shown = Shown::default();
        let mut names = BTreeMap::new();
        for run in self.search_runs(user, "")? {
            let name = text(&run["info"]["run_name"]);
            let state = (run["data"]["metrics"][0]["value"].as_f64(), run["info"]["lifecycle_stage"] == "active");
            names.insert(text(&run["info"]["run_id"]), name.clone());
            assert_eq!(shown.runs.insert(name, state), None, "a run is listed twice: {run}");
        }

        for version in list(&self.mlflow(user, "GET", "mlflow/model-versions/search", "")?["model_versions"]) {
            shown.versions.insert(version_of(&version), names.get(&text(&version["run_id"])).cloned());
        }

        shown.champion = match self.mlflow(user, "GET", "mlflow/registered-models/alias?name=m&alias=champion", "") {
            Ok(found) => Some(version_of(&found["model_version"])),
            Err(error) if error.starts_with("404") => None,
            Err(error) => return Err(error),
        };
        Ok(shown)
    }

    fn search_runs(&self, user: &str, filter: &str) -> Result<Vec<Value>, String> {
        let search = json!({"experiment_ids": [EXPERIMENT], "filter": filter, "run_view_type": "ALL"});
        Ok(list(&self.mlflow(user, "POST", "mlflow/runs/search", search)?["runs"]))
    }

    /// `path` follows `/api/2.0/`. The error of a refused call begins with its status.
    pub(super) fn mlflow(&self, user: &str, method: &str, path: &str, body: impl ToString) -> Result<Value, String> {
        let line = format!("{method} /mlflow/api/2.0/{path}");
        match call_api(self.api_port, &self.keys[user], &line, &body.to_string()) {
            Ok((200, reply)) => serde_json::from_str(&reply).map_err(|error| format!("{path}: {error} in {reply}")),
            Ok((status, reply)) => Err(format!("{status} from {path}: {reply}")),
            Err(error) => Err(format!("{path}: {error}")),
        }
    }
}

/// Replies leave out empty lists.
pub(super) fn list(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_default()
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}

fn version_of(version: &Value) -> u64 {
    text(&version["version"]).parse().unwrap()
}
