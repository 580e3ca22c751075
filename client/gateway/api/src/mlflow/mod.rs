//! MLflow's REST API.

mod artifact_names;
mod artifacts;
mod fields;
mod imports;
mod python_client;
mod registry;
mod reply;
mod tracking;

use futures::future::BoxFuture;
use weft_dataops::tracking::Tracking;

use self::fields::Fields;
use crate::call::Call;
use crate::error::{Cause, Error, Result};
use crate::server::{SearchRoot, Server};

const HOW_TO_LOG_IN: &str = "set MLFLOW_TRACKING_USERNAME to the key, and MLFLOW_TRACKING_PASSWORD to its secret";
/// Clients fall back to a plain upload when they get exactly these words.
const NO_MULTIPART: &str = "Multipart upload is not supported for the current artifact repository";

pub(crate) fn answer<'a>(server: &'a Server, call: &'a mut Call, path: &'a [&str]) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        let (caller, key_id) = server.authenticate(call, HOW_TO_LOG_IN).await?;
        let store = Tracking::new(caller.fs.clone(), server.roots.clone(), server.cache.clone());
        let key = call.argument(python_client::IDEMPOTENCY_KEY);
        let store = &if key.is_empty() { store } else { store.with_idempotency_key(&key) };
        let method = call.head.method.clone();

        let route = match path {
            ["api", "2.0", "mlflow-artifacts", "artifacts", rest @ ..] => {
                return artifacts::answer(store, &caller, call, &rest.join("/")).await;
            }
            ["api", "2.0", "mlflow-artifacts", "mpu", ..] => return Err(Cause::Unsupported.with(NO_MULTIPART)),
            ["api", "2.0", "mlflow", route @ ..] | ["api", "2.0", "preview", "mlflow", route @ ..] => route,
            _ => return Err(unsupported(path)),
        };

        if server.options.mlflow_redirect
            && let Some(redirect) = python_client::redirect_to_key(call, route)
        {
            return Ok(redirect);
        }

        let mut fields = Fields::of(call).await?;
        if call.argument("import").is_empty() {
            fields = fields.with_user(&key_id, &caller.name);
        }
        let searched = search_root(store, route, &fields).await?;
        let fields = imports::translate_request(store, fields).await?;
        let backdated = fields.integer("import_time")?.map(|time_ms| store.clone().with_import_time(time_ms));
        let store = backdated.as_ref().unwrap_or(store);
        let imported = fields.optional("import_id")?.map(|id| store.clone().with_import_id(&id));
        let store = imported.as_ref().unwrap_or(store);

        let answer = match route {
            ["imports", action] => imports::answer(store, action, fields),
            ["experiments", action] => tracking::experiments(store, action, fields),
            ["runs", action] => tracking::runs(store, &caller, action, fields),
            ["metrics", "get-history"] => return tracking::history(store, fields).await,
            ["artifacts", "list"] => return artifacts::list_of_run(store, fields).await,
            ["logged-models", rest @ ..] => tracking::logged_models(store, method.as_str(), rest, fields),
            ["registered-models", action] => registry::models(store, method.as_str(), action, fields),
            ["model-versions", action] => registry::versions(store, action, fields),
            _ => return Err(unsupported(route)),
        };

        // A link or a crawler must not change anything.
        let action = route.last().unwrap_or(&"");
        let reads = action.starts_with("get") || ["search", "alias"].contains(action) || route[0] == "logged-models";
        if method.is_safe() && !reads {
            return Err(unsupported(route));
        }

        let response = answer.await?;
        if let Some(root) = searched {
            root.check_unmoved().await?;
        }
        imports::translate_reply(store, response).await
    })
}

/// `None` unless the call searches, or lists versions. Only its first page may find that the directory does not exist.
async fn search_root<'a>(store: &'a Tracking, route: &[&str], fields: &Fields) -> Result<Option<SearchRoot<'a>>> {
    let path = match route {
        ["experiments" | "runs" | "logged-models", "search"] => &store.roots().experiments,
        ["registered-models" | "model-versions", "search" | "get" | "get-latest-versions"] => &store.roots().models,
        _ => return Ok(None),
    };
    if fields.text("page_token")?.is_empty() {
        SearchRoot::find(store.fs(), path).await.map(Some)
    } else {
        SearchRoot::require(store.fs(), path).await.map(Some)
    }
}

fn unsupported(route: &[&str]) -> Error {
    let scope = "it serves tracking, artifacts and the registry, without traces, prompts or renaming a model";
    Cause::Unsupported.with(format!("Weft does not support the call {}: {scope}", route.join("/")))
}
