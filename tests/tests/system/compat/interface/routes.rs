//! Released HTTP routes are still served. A line of `fixtures/released/routes.txt` is `PORT METHOD PATH`.
//!
//! A route counts as served even if it refuses the request's arguments. The tests of each protocol check what it does.

use weft_tests::Cluster;

use crate::compat::fixture;
use crate::compat::server::{Response, Server, bearer, request};

/// The registry reads these before it looks at the action.
const QUERY: &str = "name=none&version=1";
const BODY: &str = r#"{"name": "none", "version": "1"}"#;

/// Routes that were never released, one for each place that can refuse one.
const UNKNOWN: [&str; 16] = [
    "node GET /none-such",
    "s3 GET /.weft/none-such",
    "api GET /none-such",
    "api POST /mlflow/api/2.0/mlflow/none-such",
    "api POST /mlflow/api/2.0/mlflow/experiments/none-such",
    "api POST /mlflow/api/2.0/mlflow/runs/none-such",
    "api POST /mlflow/api/2.0/mlflow/registered-models/none-such",
    "api POST /mlflow/api/2.0/mlflow/model-versions/none-such",
    "api POST /mlflow/api/2.0/mlflow/logged-models/m-00000000000000000000000000000001/none-such",
    "api GET /mlflow/api/2.0/mlflow/runs/delete",
    "api GET /hub/api/none-such",
    "api POST /hub/api/models/team/m/branch/other",
    "api HEAD /hub/team/m/none-such/main/file",
    "console GET /none-such",
    "console GET /sign-out",
    "console POST /login/none-such",
];

struct Ports {
    node: String,
    s3: Server,
    kafka: Server,
    api: Server,
    console: Server,
    authorization: String,
    cookie: String,
}

impl Ports {
    fn start(cluster: &Cluster) -> Ports {
        let shell = cluster.shell();
        shell.run("echo 1 >file; weft model publish file /models/team/m; weft dataset publish file /datasets/team/d");

        let [s3, kafka, api] = ["s3", "kafka", "api"].map(|protocol| {
            let mut gateway = Server::start(&shell, &format!("weft gateway --{protocol}"), "");
            gateway.read_until("serving");
            gateway
        });

        let mut console = Server::start(&shell, "weft ui --listen", "");
        let link = console.read_until("token=");
        let signed_in = console.get(link[link.find("/?").unwrap()..].trim());
        let cookie = signed_in.header("set-cookie").and_then(|cookie| cookie.split(';').next()).expect("a session");
        let cookie = format!("cookie: {cookie}\r\n");

        let authorization = bearer(&shell.json("weft key create --json"));
        Ports { node: cluster.nodes[0].http.clone(), s3, kafka, api, console, authorization, cookie }
    }

    fn serves(&self, line: &str) -> bool {
        let [port, method, path] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("bad line: {line}") };
        match port {
            "node" => request(&self.node, method, path, "", "").status == 200,
            "s3" => self.s3.request(method, path, "", "").status == 200,
            "kafka" => self.kafka.request(method, path, "", "").status == 200,
            "api" => self.api_serves(method, path),
            "console" => is_page(&self.console.request(method, path, &self.cookie, "")),
            _ => panic!("bad line: {line}"),
        }
    }

    fn api_serves(&self, method: &str, path: &str) -> bool {
        let response = match method {
            "GET" if path.starts_with("/mlflow/") => {
                self.api.request(method, &format!("{path}?{QUERY}"), &self.authorization, "")
            }
            "GET" if path.starts_with("/.weft/") => self.api.get(path),
            "GET" | "HEAD" => self.api.request(method, path, &self.authorization, ""),
            _ => self.api.request(method, path, &self.authorization, BODY),
        };

        // Both APIs explain a refusal in JSON. With a rejected key, the unknown routes would count as served.
        let is_explained = response.body.starts_with('{') && !response.body.contains("Weft does not support");
        response.status == 200 || is_explained
    }
}

/// The console checks the session and the form's token before it finds that it has no such page.
fn is_page(response: &Response) -> bool {
    let is_signed_out = response.header("location").is_some_and(|target| target.starts_with("/sign-in?"));
    let is_unknown = ["there is no such page", "not from this session"].iter().any(|text| response.body.contains(text));
    response.status != 405 && !is_signed_out && !is_unknown
}

#[test]
fn released_routes_are_still_served() {
    let cluster = Cluster::start(1);
    let ports = Ports::start(&cluster);

    let released = std::fs::read_to_string(fixture("released/routes.txt")).unwrap();
    let gone: Vec<&str> = released.lines().filter(|line| !ports.serves(line)).collect();
    assert!(gone.is_empty(), "these were released and must keep working:\n{}", gone.join("\n"));

    let unnoticed: Vec<&str> = UNKNOWN.into_iter().filter(|line| ports.serves(line)).collect();
    assert!(unnoticed.is_empty(), "these must count as missing:\n{}", unnoticed.join("\n"));
}
