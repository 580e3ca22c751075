//! Apache Iceberg's REST catalog, as a front on [`weft_dataops::iceberg`].

mod error;
mod route;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use weft_client::Caller;
use weft_dataops::iceberg::{Commit, Loaded, TableName, Warehouse};
use weft_listener::Body;

use self::error::{Failure, Result};
use self::route::{ENDPOINTS, Route};
use crate::call::{Call, json_bytes, json_response};
use crate::error::Cause;
use crate::server::Server;

const REMEDY: &str = "give KEY:SECRET as the catalog's bearer token";
/// Any region works, but without one a client asks AWS for it.
const REGION: &str = "us-east-1";

type Properties = BTreeMap<String, String>;

#[derive(Deserialize)]
struct NewNamespace {
    namespace: Vec<String>,
    properties: Option<Properties>,
}

#[derive(Deserialize)]
struct NamespaceUpdate {
    updates: Option<Properties>,
    removals: Option<BTreeSet<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Registration {
    name: String,
    metadata_location: String,
    overwrite: Option<bool>,
}

#[derive(Deserialize)]
struct Renaming {
    source: TableName,
    destination: TableName,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Transaction {
    table_changes: Vec<TableChange>,
}

#[derive(Deserialize)]
struct TableChange {
    identifier: TableName,
    #[serde(flatten)]
    commit: Commit,
}

pub(crate) async fn respond(server: &Server, call: &mut Call) -> Response<Body> {
    Box::pin(answer(server, call)).await.unwrap_or_else(Failure::into_response)
}

async fn answer(server: &Server, call: &mut Call) -> Result {
    let (caller, key) = server.authenticate(call, REMEDY).await?;
    let storage = storage_settings(server, call)?;

    let path = route::components(call.head.uri.path());
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let (name, rest) = match &path[..] {
        [_, "v1", "config"] => return config(server, &caller, call, storage).await,
        [_, "v1", name, rest @ ..] => (*name, rest),
        _ => return Err(Cause::Unsupported.with("the URI of the catalog must end in /iceberg").into()),
    };

    let route = Route::parse(&call.head.method, rest).ok_or_else(|| {
        Failure::unsupported(format!("Weft's catalog does not have {} {}", call.head.method, call.head.uri.path()))
    })?;
    let warehouse = Warehouse::open(&caller.fs, &server.roots.buckets, name).await?;

    // The caller's own key, so that policies and revocation hold for the files too.
    let mut storage = storage;
    storage
        .insert("s3.secret-access-key".into(), server.identities.secret(&key).await.map_err(crate::server::rejection)?);
    storage.insert("s3.access-key-id".into(), key);

    let request = Request { warehouse, caller, storage, bucket: name.split('@').next().unwrap_or(name).into() };
    Box::pin(request.run(route, call)).await
}

/// How engines reach the S3 gateway. Without its address they would send the key to AWS.
fn storage_settings(server: &Server, call: &Call) -> Result<Properties> {
    let endpoint = server.s3_url(call)?.ok_or_else(|| {
        Cause::Invalid.with("engines read tables over S3: start the gateway with --s3 ADDR too, or with --s3-url URL")
    })?;

    let settings = [
        ("s3.endpoint", endpoint.as_str()),
        ("s3.path-style-access", "true"),
        ("s3.region", REGION),
        ("client.region", REGION),
    ];
    Ok(settings.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
}

async fn config(server: &Server, caller: &Caller, call: &Call, storage: Properties) -> Result {
    let given = call.argument("warehouse");
    let name = given.trim();
    let name = name.split_once("://").map_or(name, |(_, bucket)| bucket).trim_matches('/');
    if name.is_empty() {
        return Err(Cause::Invalid.with("set the catalog's `warehouse` to the name of a bucket").into());
    }

    Warehouse::open(&caller.fs, &server.roots.buckets, name).await?;
    let endpoints = ENDPOINTS.map(|endpoint| endpoint.replacen(' ', " /v1/{prefix}", 1));
    ok(json!({ "defaults": storage, "overrides": { "prefix": name }, "endpoints": endpoints }))
}

struct Request {
    warehouse: Warehouse,
    /// Keeps the user's connection open.
    caller: Caller,
    storage: Properties,
    bucket: String,
}

impl Request {
    async fn run(self, route: Route, call: &mut Call) -> Result {
        let warehouse = &self.warehouse;
        match route {
            Route::ListNamespaces => {
                let parent = route::levels(&call.argument("parent").replace("%1F", "\x1f"));
                ok(json!({ "namespaces": warehouse.namespaces(&parent).await? }))
            }
            Route::CreateNamespace => {
                let NewNamespace { namespace, properties } = call.json().await?;
                let properties = warehouse.create_namespace(&namespace, properties.unwrap_or_default()).await?;
                ok(json!({ "namespace": namespace, "properties": properties }))
            }
            Route::Namespace(namespace) => {
                let properties = warehouse.namespace_properties(&namespace).await?;
                if call.head.method == Method::HEAD {
                    return no_content();
                }
                ok(json!({ "namespace": namespace, "properties": properties }))
            }
            Route::DropNamespace(namespace) => warehouse.drop_namespace(&namespace).await.map(|()| no_content())?,
            Route::UpdateNamespace(namespace) => self.update_namespace(&namespace, call.json().await?).await,
            Route::ListTables(namespace) => ok(json!({ "identifiers": warehouse.tables(&namespace).await? })),
            Route::Create(namespace) => self.table(Box::pin(warehouse.create(&namespace, call.json().await?)).await?),
            Route::Register(namespace) => self.register(&namespace, call.json().await?).await,
            Route::Load(name) => self.table(Box::pin(warehouse.load(&name)).await?),
            Route::HasTable(name) => self.require(&name).await.and_then(|()| no_content()),
            Route::Credentials(name) => {
                self.require(&name).await?;
                ok(json!({ "storage-credentials": self.credentials() }))
            }
            Route::Commit(name) => {
                with_metadata(json!({}), Box::pin(warehouse.commit(&name, call.json().await?)).await?)
            }
            Route::Transaction => self.transaction(call.json().await?).await,
            Route::Rename => {
                let Renaming { source, destination } = call.json().await?;
                Box::pin(warehouse.rename(&source, &destination)).await.map(|()| no_content())?
            }
            Route::Drop(name) => self.drop_table(name, call.flag("purgeRequested")).await,
            // Trino reports on a table before it exists.
            Route::Metrics => no_content(),
            // Older clients do not read the list of endpoints, and ask for views before each table.
            Route::ListViews => ok(json!({ "identifiers": [] })),
            Route::View => Err(Failure::no_view()),
        }
    }

    async fn update_namespace(&self, namespace: &[String], update: NamespaceUpdate) -> Result {
        let updates = update.updates.unwrap_or_default();
        let removals = update.removals.unwrap_or_default();
        if let Some(key) = removals.iter().find(|key| updates.contains_key(*key)) {
            return Err(Failure::unprocessable(format!("the property {key} is both set and removed")));
        }
        ok(json!(self.warehouse.update_namespace(namespace, updates, removals).await?))
    }

    async fn register(&self, namespace: &[String], request: Registration) -> Result {
        let name = TableName::new(namespace, &request.name);
        if request.overwrite == Some(true) && self.warehouse.has_table(&name).await? {
            return Err(Failure::unsupported(format!("{name} cannot be overwritten: drop it, and then register it")));
        }
        self.table(Box::pin(self.warehouse.register(&name, &request.metadata_location)).await?)
    }

    /// DuckDB sends every commit so.
    async fn transaction(&self, transaction: Transaction) -> Result {
        if transaction.table_changes.len() > 1 {
            let remedy = "commit to the tables in a clone of the volume, and promote that";
            return Err(Cause::Invalid.with(format!("a transaction can change only one table: {remedy}")).into());
        }
        for TableChange { identifier, commit } in transaction.table_changes {
            Box::pin(self.warehouse.commit(&identifier, commit)).await?;
        }
        no_content()
    }

    /// A purge goes on if its client stops waiting: it cannot be repeated.
    async fn drop_table(self, name: TableName, purge: bool) -> Result {
        let Request { warehouse, caller, .. } = self;
        let dropped = tokio::spawn(async move {
            let _caller = caller;
            warehouse.drop_table(&name, purge).await
        });
        dropped.await.map_err(|error| Cause::Unavailable.with(error))??;
        no_content()
    }

    async fn require(&self, name: &TableName) -> Result<()> {
        match Box::pin(self.warehouse.has_table(name)).await? {
            true => Ok(()),
            false => Err(weft_dataops::iceberg::Error::NoTable(format!("there is no table {name}")).into()),
        }
    }

    fn table(&self, table: Loaded) -> Result {
        with_metadata(json!({ "config": self.storage, "storage-credentials": self.credentials() }), table)
    }

    fn credentials(&self) -> Value {
        json!([{ "prefix": format!("s3://{}/", self.bucket), "config": self.storage }])
    }
}

/// The metadata is JSON already, and may be large.
fn with_metadata(mut reply: Value, table: Loaded) -> Result {
    reply["metadata-location"] = table.metadata_location.into();
    let start = reply.to_string();
    let json = [&start.as_bytes()[..start.len() - 1], b",\"metadata\":", &table.metadata, b"}"].concat();
    Ok(json_bytes(StatusCode::OK, Bytes::from(json)))
}

fn ok(reply: Value) -> Result {
    Ok(json_response(StatusCode::OK, &reply))
}

fn no_content() -> Result {
    let mut response = json_bytes(StatusCode::NO_CONTENT, Bytes::new());
    response.headers_mut().clear();
    Ok(response)
}
