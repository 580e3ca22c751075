//! `weft dev --gateway`: a gateway on loopback, and a key for it.

use std::time::Duration;

use super::cluster::DevCluster;
use super::layout::FIRST_PORT;
use crate::args::{DEFAULT_STREAMS, GatewayArgs};
use crate::commands::gateway::{Gateway, Service};
use crate::failure::{Doing, Failure};

/// The ports that a gateway asks for; 0 for a free one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ports {
    s3: u16,
    kafka: u16,
    ui: u16,
    api: u16,
}

impl Ports {
    pub(super) const USUAL: Ports = Ports { s3: 7480, kafka: 9092, ui: 7490, api: 7470 };

    /// The usual ports belong to the cluster at the default port. Any other continues the range of its nodes.
    pub(super) fn beside(node_ports: &[u16]) -> Ports {
        if node_ports.first() == Some(&FIRST_PORT) {
            return Ports::USUAL;
        }

        let last = node_ports.iter().copied().max();
        let following = |nth: u16| last.and_then(|last| last.checked_add(nth)).unwrap_or(0);
        Ports { s3: following(1), kafka: following(2), ui: following(3), api: following(4) }
    }
}

/// Another port is picked if this one is taken.
fn address(port: u16) -> Option<String> {
    Some(format!("127.0.0.1:{}", if std::net::TcpListener::bind(("127.0.0.1", port)).is_ok() { port } else { 0 }))
}

/// Returns the gateway, and the lines that set up a shell for it.
pub(super) async fn start(site: &DevCluster, ports: Ports) -> Result<(Gateway, String), Failure> {
    let args = GatewayArgs {
        s3: address(ports.s3),
        kafka: address(ports.kafka),
        ui: address(ports.ui),
        api: address(ports.api),
        streams: DEFAULT_STREAMS.into(),
        buckets: "/".into(),
        upload_expiry: Duration::from_secs(7 * 86_400),
        ..GatewayArgs::default()
    };
    let gateway = Gateway::start(site.connect_options(), site.credential()?, args).await?;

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
    }

    if let Some(Service { address, .. }) = &gateway.ui {
        lines += &format!("\nThe console is at {address}:\n  sign in with the key {id} and the secret {secret}");
    }

    Ok((gateway, lines))
}

#[cfg(test)]
mod tests {
    use super::Ports;

    #[test]
    fn only_the_cluster_at_the_default_port_gets_the_usual_ports() {
        assert_eq!(Ports::beside(&[7400, 7401]), Ports { s3: 7480, kafka: 9092, ui: 7490, api: 7470 });
        assert_eq!(Ports::beside(&[7500, 7501, 7502, 7503]), Ports { s3: 7504, kafka: 7505, ui: 7506, api: 7507 });
        assert_eq!(Ports::beside(&[65_533, 65_534]), Ports { s3: 65_535, kafka: 0, ui: 0, api: 0 });
    }
}
