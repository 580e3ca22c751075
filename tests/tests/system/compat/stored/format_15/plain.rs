//! The cluster without TLS, or a restored copy of it, with a gateway for MLflow and the Hub.

use serde_json::Value;
use weft_tests::{Cluster, Shell};

use super::PLAIN;
use crate::compat::server::{Server, bearer};
use crate::compat::stored::archive::Stored;
use crate::tiers::QUICK_GC;

pub(super) struct Plain<'a> {
    pub(super) stored: &'a Stored,
    pub(super) cluster: &'a Cluster,
    pub(super) shell: Shell,
    gateway: Server,
    authorization: String,
}

/// Puts the stored data directory in the place of a new node's, which also gives it another address.
pub(super) fn start(stored: &Stored) -> Cluster {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].kill();

    let data = cluster.nodes[0].directory.join("data");
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(stored.path(&format!("n{PLAIN}")), data).unwrap();

    // The paths of the tier begin with `/proc/self/cwd`, so the node must run in the fixture's directory.
    let shell = cluster.shell().with("FIXTURE", stored.path("")).with("WEFT", &cluster.binary);
    shell.run(r#"printf '#!/usr/bin/env bash\ncd %q && exec %q "$@"\n' "$FIXTURE" "$WEFT" >node; chmod +x node"#);

    let node = &mut cluster.nodes[0];
    node.binary = shell.directory.join("node");
    node.configure(QUICK_GC);
    node.start();

    cluster.wait_healthy();
    cluster
}

impl<'a> Plain<'a> {
    pub(super) fn serve(stored: &'a Stored, cluster: &'a Cluster) -> Plain<'a> {
        let shell = cluster.shell();
        let mut gateway = Server::start(&shell, "weft gateway --api", "");
        gateway.read_until("serving");

        Plain { stored, cluster, shell, gateway, authorization: bearer(&stored.json("plain.key")) }
    }

    /// The body of the response to a request with the stored key, which must succeed.
    pub(super) fn call(&self, method: &str, path: &str, body: &str) -> String {
        let response = self.gateway.request(method, path, &self.authorization, body);
        assert_eq!(response.status, 200, "{method} {path}: {}", response.body);
        response.body
    }

    pub(super) fn download(&self, path: &str) -> String {
        self.call("GET", path, "")
    }

    pub(super) fn get(&self, path: &str) -> Value {
        serde_json::from_str(&self.download(path)).expect(path)
    }

    pub(super) fn post(&self, path: &str, body: &Value) -> Value {
        serde_json::from_str(&self.call("POST", path, &body.to_string())).expect(path)
    }

    /// Repeats the requests whose replies `make.sh` recorded. `correct` mends what the release answered wrongly.
    pub(super) fn assert_replies_as_released(&self, api: &str, correct: impl Fn(&mut Value)) {
        let lines = self.stored.text(&format!("{api}.replies"));
        assert!(!lines.is_empty());

        for line in lines.lines() {
            let mut recorded: Value = serde_json::from_str(line).unwrap();
            correct(&mut recorded["reply"]);
            let reply = self.get(recorded["path"].as_str().unwrap());
            assert!(extends(&reply, &recorded["reply"]), "{recorded}\nis now\n{reply}");
        }
    }
}

/// Whether `new` equals `old`, apart from further keys in objects.
fn extends(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(key, old)| new.get(key).is_some_and(|new| extends(new, old)))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| extends(new, old))
        }
        _ => new == old,
    }
}

/// The value of `key` in each object of a list.
pub(super) fn column(list: &Value, key: &str) -> Vec<Value> {
    list.as_array().unwrap_or_else(|| panic!("not a list: {list}")).iter().map(|item| item[key].clone()).collect()
}
