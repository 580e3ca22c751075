//! An experiment with a finished and a deleted run, a logged model, and the version that was registered from it.

use serde_json::{Value, json};

use super::plain::{Plain, column};
use crate::compat::stored::archive::numbers;

const API: &str = "/mlflow/api/2.0/mlflow";
const ARTIFACTS: &str = "/mlflow/api/2.0/mlflow-artifacts/artifacts";

fn id(plain: &Plain<'_>, name: &str) -> String {
    plain.stored.json("ids.json")[name].as_str().expect(name).into()
}

fn losses(plain: &Plain<'_>) -> Vec<Value> {
    let history = plain.get(&format!("{API}/metrics/get-history?run_id={}&metric_key=loss", id(plain, "run")));
    column(&history["metrics"], "value")
}

/// The names of the active runs that match.
fn search(plain: &Plain<'_>, filter: &str) -> Vec<Value> {
    let request = json!({ "experiment_ids": [id(plain, "experiment")], "filter": filter, "order_by": ["run_name"] });
    let found = plain.post(&format!("{API}/runs/search"), &request);
    column(&found["runs"], "info").iter().map(|info| info["run_name"].clone()).collect()
}

fn weights_of_version(plain: &Plain<'_>, version: &str) -> String {
    let reply = plain.get(&format!("{API}/model-versions/get-download-uri?name=churn&version={version}"));
    let path = reply["artifact_uri"].as_str().unwrap().strip_prefix("mlflow-artifacts:").unwrap();
    plain.download(&format!("{ARTIFACTS}{path}/weights"))
}

pub(super) fn assert_intact(plain: &Plain<'_>) {
    plain.assert_replies_as_released("mlflow", |_| ());

    assert_eq!(search(plain, ""), ["baseline"]);
    assert_eq!(search(plain, "params.depth = '3' and metrics.loss < 0.3 and tags.note = 'größer'"), ["baseline"]);
    assert_eq!(losses(plain), [0.5, 0.25]);

    let files = format!("{ARTIFACTS}/{}", id(plain, "experiment"));
    let curve = plain.download(&format!("{files}/runs/{}/artifacts/plots/curve.txt", id(plain, "run")));
    let weights = plain.download(&format!("{files}/models/{}/artifacts/weights", id(plain, "model")));
    assert_eq!(curve, numbers(2000));
    assert_eq!(weights, "weights of the tree\n");

    let champion = &plain.get(&format!("{API}/registered-models/alias?name=churn&alias=champion"))["model_version"];
    assert_eq!(champion["version"], "1");
    assert_eq!(champion["run_id"], id(plain, "run"));
    assert_eq!(champion["current_stage"], "Production");
    assert_eq!(weights_of_version(plain, "1"), weights);
}

pub(super) fn assert_usable(plain: &Plain<'_>) {
    let point = json!({
        "run_id": id(plain, "run"), "key": "loss", "value": 0.125, "timestamp": 1_700_000_005_000i64, "step": 2,
    });
    plain.post(&format!("{API}/runs/log-metric"), &point);
    assert_eq!(losses(plain), [0.5, 0.25, 0.125]);

    let experiment = id(plain, "experiment");
    plain.post(&format!("{API}/runs/restore"), &json!({ "run_id": id(plain, "deleted") }));
    let run = plain.post(&format!("{API}/runs/create"), &json!({ "experiment_id": experiment, "run_name": "new" }));
    assert_eq!(search(plain, ""), ["baseline", "mistake", "new"]);

    let run = run["run"]["info"]["run_id"].as_str().unwrap();
    plain.call("PUT", &format!("{ARTIFACTS}/{experiment}/runs/{run}/artifacts/model/weights"), "better");
    let version = json!({ "name": "churn", "source": format!("runs:/{run}/model") });
    let version = plain.post(&format!("{API}/model-versions/create"), &version);
    assert_eq!(weights_of_version(plain, version["model_version"]["version"].as_str().unwrap()), "better");
    assert_eq!(weights_of_version(plain, "1"), "weights of the tree\n");
}
