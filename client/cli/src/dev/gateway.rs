//! `weft dev --gateway`: a gateway on loopback, and a key for it.

use std::time::Duration;

use weft_client::Connector;

use super::cluster::DevCluster;
use crate::args::{DEFAULT_STREAMS, GatewayArgs};
use crate::commands::gateway::{Gateway, Service};
use crate::failure::{Doing, Failure};

const API_PORT: u16 = 7470;
const S3_PORT: u16 = 7480;
const KAFKA_PORT: u16 = 9092;
const UI_PORT: u16 = 7490;

/// Another port is picked if this one is taken.
fn address(port: u16) -> Option<String> {
    Some(format!("127.0.0.1:{}", if std::net::TcpListener::bind(("127.0.0.1", port)).is_ok() { port } else { 0 }))
}

/// Returns the gateway, and the lines that set up a shell for it.
pub(super) async fn start(site: &DevCluster) -> Result<(Gateway, String), Failure> {
    let args = GatewayArgs {
        s3: address(S3_PORT),
        kafka: address(KAFKA_PORT),
        ui: address(UI_PORT),
        api: address(API_PORT),
        streams: DEFAULT_STREAMS.into(),
        buckets: "/".into(),
        upload_expiry: Duration::from_secs(7 * 86_400),
        ..GatewayArgs::default()
    };
    let gateway = Gateway::start(Connector::new(site.connect_options(), site.credential()?), args).await?;

    // A restart prints the same key.
    let client = gateway.fs.client();
    let file = site.layout().dir.join("access-key");
    let (key, secret) = match client.access_key_secret(&std::fs::read_to_string(&file).unwrap_or_default()).await {
        Ok(known) => known,
        Err(_) => client.create_access_key(gateway.fs.cred(), None).await.doing("create an access key")?,
    };
    std::fs::write(&file, &key.id).doing(format!("write {}", file.display()))?;

    let id = key.id;
    let mut lines = String::new();
    if let Some(Service { address, .. }) = &gateway.s3 {
        lines += &format!("\nS3 is at {address}:\n  export AWS_ENDPOINT_URL={address} AWS_REGION=us-east-1\n");
        lines += &format!("  export AWS_ACCESS_KEY_ID={id} AWS_SECRET_ACCESS_KEY={secret}");
    }

    if let Some(Service { address, .. }) = &gateway.kafka {
        lines += &format!("\nKafka is at {address}:\n  bootstrap.servers={address}");
        if client.is_authenticated() {
            lines += &format!(
                "\n  security.protocol=SASL_PLAINTEXT sasl.mechanism=PLAIN sasl.username={id} sasl.password={secret}"
            );
        }
    }

    if let Some(Service { address, .. }) = &gateway.api {
        lines += &format!("\nMLflow and the Hub are at {address}:\n  export MLFLOW_TRACKING_URI={address}/mlflow");
        lines += &format!(" MLFLOW_TRACKING_USERNAME={id} MLFLOW_TRACKING_PASSWORD={secret}\n");
        lines += &format!("  export HF_ENDPOINT={address}/hub HF_TOKEN={id}:{secret} HF_HUB_DISABLE_XET=1");
        lines += &format!("\nThe Iceberg catalog is at {address}/iceberg:\n");
        lines += &format!(
            "  export PYICEBERG_CATALOG__WEFT__URI={address}/iceberg PYICEBERG_CATALOG__WEFT__TOKEN={id}:{secret}"
        );
    }

    if let Some(Service { address, .. }) = &gateway.ui {
        lines += &format!("\nThe console is at {address}:\n  sign in with the key {id} and the secret {secret}");
    }

    Ok((gateway, lines))
}
