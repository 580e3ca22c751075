//! A repository of the Hub with two commits, of which the first has the tag `v1`.

use serde_json::{Value, json};

use super::plain::{Plain, column};
use crate::compat::stored::archive::numbers;

const REPO: &str = "/hub/api/models/team/encoder";

fn file(plain: &Plain<'_>, revision: &str, path: &str) -> String {
    plain.download(&format!("/hub/team/encoder/resolve/{revision}/{path}"))
}

fn names(plain: &Plain<'_>, revision: &str) -> Vec<Value> {
    column(&plain.get(&format!("{REPO}/revision/{revision}"))["siblings"], "rfilename")
}

fn commits(plain: &Plain<'_>) -> Value {
    plain.get(&format!("{REPO}/commits/main"))
}

/// The release gave every entry the revision's commit, also `onnx`, which only the first commit touched.
fn correct_last_commits(reply: &mut Value, first: &Value) {
    for entry in reply.as_array_mut().into_iter().flatten() {
        if matches!(entry["path"].as_str(), Some("onnx" | "onnx/weights")) {
            entry["lastCommit"] = json!({ "id": first["id"], "title": first["title"], "date": first["date"] });
        }
    }
}

pub(super) fn assert_intact(plain: &Plain<'_>) {
    let commits = commits(plain);
    plain.assert_replies_as_released("hub", |reply| correct_last_commits(reply, &commits[1]));

    assert_eq!(column(&commits, "title"), ["Add a layer", "Add the model"]);
    assert_eq!(names(plain, "main"), ["config.json", "onnx/weights"]);
    assert_eq!(file(plain, "main", "config.json"), r#"{"layers": 3}"#);
    assert_eq!(file(plain, "main", "onnx/weights"), numbers(2500));

    for first in ["v1", commits[1]["id"].as_str().unwrap()] {
        assert_eq!(file(plain, first, "config.json"), r#"{"layers": 2}"#);
        assert_eq!(file(plain, first, "draft.md"), "to do");
        assert_eq!(file(plain, first, "onnx/weights"), numbers(2500));
    }
}

pub(super) fn assert_usable(plain: &Plain<'_>) {
    let header =
        json!({ "key": "header", "value": { "summary": "Add a card", "parentCommit": commits(plain)[0]["id"] } });
    let card = json!({ "key": "file", "value": { "path": "README.md", "content": "# Encoder" } });
    plain.call("POST", &format!("{REPO}/commit/main"), &format!("{header}\n{card}\n"));

    assert_eq!(column(&commits(plain), "title"), ["Add a card", "Add a layer", "Add the model"]);
    assert_eq!(names(plain, "main"), ["README.md", "config.json", "onnx/weights"]);
    assert_eq!(file(plain, "main", "README.md"), "# Encoder");
    assert_eq!(file(plain, "main", "onnx/weights"), numbers(2500));
}
