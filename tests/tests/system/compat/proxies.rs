//! A gateway as a proxy and distant clients use it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};
use weft_tests::{Cluster, PATIENCE, wait_for};

use super::server::{Server, bearer};

#[test]
fn the_api_uses_its_public_urls_and_answers_beside_slow_uploads() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    let key = bearer(&shell.json("weft key create --json"));
    let options = "--ui-url https://weft.example --api-url https://api.example:8443 --idle-timeout 5s";
    let mut gateway = Server::start(&shell, "weft gateway --api", options);
    gateway.read_until("serving");

    let connect = || TcpStream::connect(("127.0.0.1", gateway.port)).unwrap();
    let forwarded = format!("{key}x-forwarded-proto: https\r\n");
    let post = |path: &str, body: Value| {
        let response = gateway.request("POST", path, &forwarded, &body.to_string());
        assert_eq!(response.status, 200, "{response:?}");
        serde_json::from_str::<Value>(&response.body).unwrap()
    };
    let mut idle = connect();

    assert_eq!(gateway.get("/mlflow/").header("location"), Some("https://weft.example/experiments"));
    let repository = json!({ "organization": "t", "name": "m" });
    assert_eq!(post("/hub/api/repos/create", repository.clone())["url"], "hf://models/t/m");
    let direct = gateway.request("POST", "/hub/api/repos/create", &key, &repository.to_string());
    assert!(direct.body.contains("http://127.0.0.1:"), "{direct:?}");

    let objects = json!({ "objects": [{ "oid": "1".repeat(64), "size": 9 }] });
    let batch = post("/hub/t/m.git/info/lfs/objects/batch", objects).to_string();
    assert!(batch.contains("https://api.example:8443/"), "{batch}");

    let run = post("/mlflow/api/2.0/mlflow/runs/create", json!({ "experiment_id": "0" }));
    let (_, directory) = run["run"]["info"]["artifact_uri"].as_str().unwrap().split_once(':').unwrap();
    let artifacts = format!("/mlflow/api/2.0/mlflow-artifacts/artifacts{directory}");

    // The gateway sends `100 Continue` when it begins to read a body.
    let headers = format!("host: localhost\r\ncontent-length: 8000000\r\nexpect: 100-continue\r\n{key}");
    let mut slow = Vec::new();
    for nth in 0..20 {
        let mut stream = connect();
        stream.set_read_timeout(Some(PATIENCE.min(Duration::from_secs(50)))).unwrap();
        write!(stream, "PUT {artifacts}/{nth} HTTP/1.1\r\n{headers}\r\n").unwrap();

        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 100");
        slow.push(stream);
    }
    assert_eq!(gateway.request("PUT", &format!("{artifacts}/plot"), &key, &"x".repeat(100_000)).status, 200);
    drop(slow);

    idle.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let ended = idle.read_to_end(&mut Vec::new());
    assert!(!ended.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "the idle connection stays");
}

#[test]
fn the_trail_names_the_client_of_a_trusted_proxy() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run("echo 1 >f; weft mkdir -p /models/t; weft model publish f /models/t/m");
    let key = bearer(&shell.json("weft key create --json"));
    let mut gateway = Server::start(&shell, "weft gateway --api", "--trusted-proxy 127.0.0.1");
    gateway.read_until("serving");

    let headers = format!("{key}x-forwarded-for: 192.0.2.9, 192.0.2.7\r\n");
    assert_eq!(gateway.request("GET", "/hub/t/m/resolve/main/f", &headers, "").status, 200);
    wait_for("the read", || shell.run("weft audit --path /models/t/m --json").contains("192.0.2.7"));
}

#[test]
fn slow_commits_delay_no_other_user() {
    const COMMIT_BYTES: usize = 32 << 20;
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    let own = bearer(&shell.json("weft key create --json"));
    let mut gateway = Server::start(&shell, "weft gateway --api", "");
    gateway.read_until("serving");

    let create = |key: &str, name: &str, padding: usize| {
        let body = json!({ "organization": "t", "name": name }).to_string() + &" ".repeat(padding);
        let response = gateway.request("POST", "/hub/api/repos/create", key, &body);
        assert_eq!(response.status, 200, "{response:?}");
    };

    // The commits fill the memory, and each lacks only its last byte.
    let mut start = br#"{"key": "file", "value": {"path": "f", "content": "kept"}"#.to_vec();
    start.resize(COMMIT_BYTES - 1, b' ');
    let mut slow = Vec::new();
    for user in ["ada", "ben", "cleo"] {
        shell.run(&format!("weft user add {user} --uids '*' --role admin --out {user}"));
        let key = bearer(&shell.json(&format!("weft --credential {user} key create --json")));
        create(&key, user, 0);

        let headers = format!("host: localhost\r\ncontent-length: {COMMIT_BYTES}\r\n{key}");
        let mut stream = TcpStream::connect(("127.0.0.1", gateway.port)).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        write!(stream, "POST /hub/api/models/t/{user}/commit/main HTTP/1.1\r\n{headers}\r\n").unwrap();
        stream.write_all(&start).unwrap();
        slow.push(stream);
    }
    create(&own, "other", 3 << 20);

    for mut stream in slow {
        stream.write_all(b"}").unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }
    assert_eq!(shell.run("weft cat /models/t/ada/1/f"), "kept");
}
