//! The calls of the REST catalog, by their paths below `/v1/WAREHOUSE`. Pure.

use http::Method;
use weft_dataops::iceberg::TableName;

pub(super) const ENDPOINTS: [&str; 17] = [
    "GET /namespaces",
    "POST /namespaces",
    "GET /namespaces/{namespace}",
    "HEAD /namespaces/{namespace}",
    "DELETE /namespaces/{namespace}",
    "POST /namespaces/{namespace}/properties",
    "POST /namespaces/{namespace}/register",
    "GET /namespaces/{namespace}/tables",
    "POST /namespaces/{namespace}/tables",
    "GET /namespaces/{namespace}/tables/{table}",
    "HEAD /namespaces/{namespace}/tables/{table}",
    "POST /namespaces/{namespace}/tables/{table}",
    "DELETE /namespaces/{namespace}/tables/{table}",
    "GET /namespaces/{namespace}/tables/{table}/credentials",
    "POST /namespaces/{namespace}/tables/{table}/metrics",
    "POST /tables/rename",
    "POST /transactions/commit",
];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    ListNamespaces,
    CreateNamespace,
    Namespace(Vec<String>),
    DropNamespace(Vec<String>),
    UpdateNamespace(Vec<String>),
    Register(Vec<String>),
    ListTables(Vec<String>),
    Create(Vec<String>),
    Load(TableName),
    HasTable(TableName),
    Commit(TableName),
    Drop(TableName),
    Credentials(TableName),
    Metrics,
    Rename,
    Transaction,
    ListViews,
    View,
}

impl Route {
    pub(super) fn parse(method: &Method, path: &[&str]) -> Option<Route> {
        let (namespace, rest) = match (method.as_str(), path) {
            ("GET", ["namespaces"]) => return Some(Route::ListNamespaces),
            ("POST", ["namespaces"]) => return Some(Route::CreateNamespace),
            ("POST", ["tables", "rename"]) => return Some(Route::Rename),
            ("POST", ["transactions", "commit"]) => return Some(Route::Transaction),
            (_, ["namespaces", namespace, rest @ ..]) => (levels(namespace), rest),
            _ => return None,
        };

        let table = |name: &str| TableName::new(&namespace, name);
        Some(match (method.as_str(), rest) {
            ("GET" | "HEAD", []) => Route::Namespace(namespace),
            ("DELETE", []) => Route::DropNamespace(namespace),
            ("POST", ["properties"]) => Route::UpdateNamespace(namespace),
            ("POST", ["register"]) => Route::Register(namespace),
            ("GET", ["tables"]) => Route::ListTables(namespace),
            ("POST", ["tables"]) => Route::Create(namespace),
            ("GET", ["tables", name]) => Route::Load(table(name)),
            ("HEAD", ["tables", name]) => Route::HasTable(table(name)),
            ("POST", ["tables", name]) => Route::Commit(table(name)),
            ("DELETE", ["tables", name]) => Route::Drop(table(name)),
            ("GET", ["tables", name, "credentials"]) => Route::Credentials(table(name)),
            ("POST", ["tables", _, "metrics"]) => Route::Metrics,
            ("GET", ["views"]) => Route::ListViews,
            ("GET" | "HEAD" | "DELETE", ["views", _]) => Route::View,
            _ => return None,
        })
    }
}

/// Java's client writes a space as `+`. All clients escape a plus.
pub(super) fn components(path: &str) -> Vec<String> {
    let decode = |part: &str| String::from_utf8_lossy(&urlencoding::decode_binary(part.as_bytes())).into_owned();
    path.replace('+', " ").split('/').filter(|part| !part.is_empty()).map(decode).collect()
}

pub(super) fn levels(namespace: &str) -> Vec<String> {
    namespace.split_terminator('\x1f').map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_announced_endpoint_is_served() {
        for endpoint in ENDPOINTS {
            let (method, path) = endpoint.split_once(" /").unwrap();
            let path: Vec<&str> = path.split('/').collect();
            assert!(Route::parse(&method.parse().unwrap(), &path).is_some(), "{endpoint}");
        }
    }

    #[test]
    fn names_are_decoded_as_each_client_writes_them() {
        let path = components("/namespaces/a%1Fb+c/tables/x%2Fy%2B%20z");
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        let name = TableName::new(&["a".into(), "b c".into()], "x/y+ z");
        assert_eq!(Route::parse(&Method::GET, &path), Some(Route::Load(name)));
    }
}
