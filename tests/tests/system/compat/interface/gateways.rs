//! The parts of the survey that need a client or a provider beside a gateway.

use bytes::Buf;
use weft_tests::{Shell, wait_for};

use super::provider::Provider;
use super::survey::Survey;
use crate::compat::server::Server;
use crate::lifecycle::protocols::{Kafka, Key};

const API_VERSIONS: i16 = 18;

/// The versions of Kafka's calls, and the metrics of a producer and a consumer.
pub(super) fn kafka(survey: &mut Survey, shell: &Shell) {
    let key = shell.json("weft key create --json");
    let key =
        Key { id: key["access_key"].as_str().unwrap().into(), secret: key["secret_key"].as_str().unwrap().into() };

    let mut gateway = Server::start(shell, "weft gateway --kafka", "--kafka-metric-names");
    gateway.read_until("serving");
    shell.run("weft stream create t; seq 4 | weft stream produce t");

    let mut kafka = Kafka::log_in(gateway.port, &key).unwrap();
    wait_for("a fetch", || kafka.fetch(0).unwrap() == Ok(vec![1, 2, 3, 4]));
    assert!(kafka.fetch(100).unwrap().is_err());
    wait_for("a commit", || kafka.commit(1).unwrap().is_ok());

    wait_for("the lag", || gateway.get("/.weft/metrics").body.contains("weft_kafka_group_lag{"));
    survey.metrics(&gateway.get("/.weft/metrics").body);

    let mut response = kafka.call(API_VERSIONS, 0, b"").unwrap();
    assert_eq!(response.get_i16(), 0, "the error code");
    for _ in 0..response.get_i32() {
        let api = response.get_i16();
        let versions = response.get_i16()..=response.get_i16();
        survey.found.extend(versions.map(|version| format!("kafka api {api}: version {version}")));
    }
}

/// The commands for the users of an identity provider.
pub(super) fn sign_in(survey: &mut Survey, shell: &Shell) {
    let provider = Provider::start();
    let options = format!("--oidc-issuer {} --oidc-client-id weft --oidc-plain-names", provider.url);
    let mut gateway = Server::start(shell, "weft gateway --ui", &options);
    gateway.read_until("serving");

    let commands = [
        ("login", &format!("http://127.0.0.1:{} --context work", gateway.port)[..]),
        ("user list", ""),
        ("logout", "--context work"),
        ("user revoke", "ada"),
        ("user readmit", "ada"),
    ];
    survey.run_all(shell, &commands);
}
