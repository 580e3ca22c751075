//! Lines to copy, which point a client at this cluster and load a model.

use axum::http::HeaderMap;
use maud::{Markup, html};
use weft_dataops::release::Release;

use super::LATEST;
use crate::Console;
use crate::layout::copyable;

/// The gateway's API, as the browser's machine reaches it.
pub(super) struct Api {
    /// `None` if this gateway does not serve it.
    url: Option<String>,
}

/// A version of a model, with what decides how to load it.
pub(super) struct Loadable<'a> {
    pub(super) release: &'a Release,
    /// In the registry and on the Hub. `None` outside the models' directory.
    pub(super) name: Option<&'a str>,
    pub(super) has_mlmodel: bool,
    pub(super) has_config: bool,
}

impl Api {
    pub(super) fn of(app: &Console, headers: &HeaderMap) -> Api {
        Api { url: app.endpoints(headers).api }
    }

    pub(super) fn tracking(&self) -> Markup {
        let python = "import mlflow\nmlflow.set_experiment(\"NAME\")\nmlflow.autolog()";
        html! { div.card.snippets { (copyable(&self.mlflow_variables())) (copyable(python)) (self.hint()) } }
    }

    pub(super) fn loading(&self, model: &Loadable<'_>) -> Markup {
        let Release { path, aliases, info } = model.release;
        let alias = aliases.iter().find(|alias| *alias != LATEST);
        let at = alias.cloned().unwrap_or_else(|| info.version.to_string());
        // MLflow's URIs cannot hold these, and the Hub's names have one slash at most.
        let for_mlflow = model.name.filter(|name| model.has_mlmodel && !name.contains(['/', '@']));
        let for_hub = model.name.filter(|name| for_mlflow.is_none() && is_repository(name));

        html! {
            div.card.snippets {
                @if let Some(name) = for_mlflow {
                    @let uri = format!("models:/{name}{}{at}", if alias.is_some() { '@' } else { '/' });
                    h3 { "MLflow" }
                    (copyable(&self.mlflow_variables()))
                    (copyable(&format!("import mlflow\nmodel = mlflow.pyfunc.load_model({})", python(&uri))))
                }
                @if let Some(name) = for_hub {
                    @let call = if model.has_config {
                        "from transformers import AutoModel\nmodel = AutoModel.from_pretrained"
                    } else {
                        "from huggingface_hub import snapshot_download\npath = snapshot_download"
                    };
                    h3 { "Hugging Face" }
                    (copyable(&format!("export HF_ENDPOINT={}/hub\nexport HF_TOKEN=KEY:SECRET", self.base())))
                    (copyable(&format!("{call}({}, revision={})", python(name), python(&at))))
                }
                @if for_mlflow.or(for_hub).is_some() { (self.hint()) }
                h3 { "Command line" }
                (copyable(&format!("weft model get {} model", shell(&format!("{path}@{at}")))))
            }
        }
    }

    fn base(&self) -> &str {
        self.url.as_deref().unwrap_or("http://ADDR")
    }

    fn mlflow_variables(&self) -> String {
        let key = "export MLFLOW_TRACKING_USERNAME=KEY\nexport MLFLOW_TRACKING_PASSWORD=SECRET";
        format!("export MLFLOW_TRACKING_URI={}/mlflow\n{key}", self.base())
    }

    fn hint(&self) -> Markup {
        html! {
            p.muted {
                "KEY and SECRET are an access key from " a href="/account" { "your account" }
                " or " code { "weft key create" } "."
                @if self.url.is_none() { " ADDR is the address of " code { "weft gateway --api ADDR" } "." }
            }
        }
    }
}

fn is_repository(name: &str) -> bool {
    name.matches('/').count() <= 1
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter))
}

fn python(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Names are users' text, and must not become commands when they are pasted.
fn shell(word: &str) -> String {
    if word.chars().all(|letter| letter.is_alphanumeric() || "/._-@".contains(letter)) {
        word.into()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
