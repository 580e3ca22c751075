//! The blob service of Azurite, the emulator of Azure Storage.

use std::net::TcpStream;
use std::path::Path;

use weft_tests::tools::node_packages;
use weft_tests::{Cluster, Shell, free_port, wait_for};

use super::Store;
use crate::backup::Server;

const ACCOUNT: &str = "weft";
/// `azurite-secret` in Base64.
const KEY: &str = "YXp1cml0ZS1zZWNyZXQ=";

/// Azurite has no client, so this signs the request with the shared key itself.
const CREATE_CONTAINER: &str = r#"
    account=$AZURE_STORAGE_ACCOUNT_NAME key=$(base64 -d <<<$AZURE_STORAGE_ACCOUNT_KEY)
    date="x-ms-date:$(LC_ALL=C date -u '+%a, %d %b %Y %T GMT')" version=x-ms-version:2023-11-03
    signature=$(printf 'PUT\n\n\n\n\n\n\n\n\n\n\n\n%s\n%s\n%s\nrestype:container' "$date" $version /$account/$account/yard |
        openssl dgst -sha256 -hmac $key -binary | base64)
    curl -sS --fail-with-body -X PUT -H "$date" -H $version -H "authorization: SharedKey $account:$signature" \
        "$AZURE_STORAGE_ENDPOINT/yard?restype=container""#;

pub(super) struct Azurite {
    _server: Server,
    port: u16,
}

impl Azurite {
    /// Serves plain HTTP, with the container `yard`.
    pub(super) fn start(cluster: &Cluster) -> Azurite {
        let packages = node_packages(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/stores/azurite"));
        let home = cluster.shell().with_programs(&packages.join("node_modules/.bin"));
        let port = free_port();
        let script = format!(
            "export AZURITE_ACCOUNTS={ACCOUNT}:{KEY}
            exec azurite-blob --disableTelemetry --silent --inMemoryPersistence --blobHost 127.0.0.1 --blobPort {port}"
        );

        let azurite = Azurite { _server: Server::start(&home, &script), port };
        wait_for("Azurite", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        azurite.direct(&home).run(CREATE_CONTAINER);
        azurite
    }
}

impl Store for Azurite {
    fn port(&self) -> u16 {
        self.port
    }

    fn configure(&self, shell: Shell, port: u16) -> Shell {
        shell
            .with("REPO", "az://yard/some/prefix")
            .with("TIER", "az://yard/cold")
            .with("AZURE_STORAGE_ENDPOINT", format!("http://127.0.0.1:{port}/{ACCOUNT}"))
            .with("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT)
            .with("AZURE_STORAGE_ACCOUNT_KEY", KEY)
    }
}
