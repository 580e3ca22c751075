//! `weft dev --gateway`: a gateway on loopback, and a key for it.

use std::time::Duration;

use super::cluster::DevCluster;
use crate::args::GatewayArgs;
use crate::commands::gateway::Gateway;
use crate::failure::{Doing, Failure};

/// Another port is picked if this one is taken.
const PORT: u16 = 7480;

/// Returns the gateway, and the lines that set up a shell for it.
pub(super) async fn start(site: &DevCluster) -> Result<(Gateway, String), Failure> {
    let port = if std::net::TcpListener::bind(("127.0.0.1", PORT)).is_ok() { PORT } else { 0 };
    let args = GatewayArgs {
        s3: format!("127.0.0.1:{port}"),
        buckets: "/".into(),
        s3_domain: None,
        tls_cert: None,
        tls_key: None,
        allow_plaintext: false,
        upload_expiry: Duration::from_secs(7 * 86_400),
    };
    let gateway = Gateway::start(site.connect_options(), site.credential()?, args).await?;
    // A restart prints the same key.
    let (client, file) = (gateway.fs.client(), site.layout().dir.join("access-key"));
    let (key, secret) = match client.access_key_secret(&std::fs::read_to_string(&file).unwrap_or_default()).await {
        Ok(known) => known,
        Err(_) => client.create_access_key(gateway.fs.cred(), None).await.doing("create an access key")?,
    };
    std::fs::write(&file, &key.id).doing(format!("write {}", file.display()))?;
    let lines = format!(
        "\nS3 is at {0}:\n  export AWS_ENDPOINT_URL={0} AWS_REGION=us-east-1\n  export AWS_ACCESS_KEY_ID={1} AWS_SECRET_ACCESS_KEY={secret}",
        gateway.url, key.id
    );
    Ok((gateway, lines))
}
