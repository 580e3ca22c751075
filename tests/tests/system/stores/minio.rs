//! A MinIO server, and its client `mc`.

use weft_tests::tools::conda_package;
use weft_tests::{Cluster, Shell, free_port, wait_for};

use super::Store;
use crate::backup::Server;

const SERVER: &str = "minio-server=2025.01.20.14.49.07";
const CLIENT: &str = "minio-client=2025.08.13.08.35.41";
const USER: &str = "admin";
const SECRET: &str = "admin-secret";

/// Without a configuration, `mc` would write one with aliases of public hosts.
const CONFIGURE_CLIENT: &str = r#"mkdir -p mc/certs/CAs; echo '{"version": "10", "aliases": {}}' >mc/config.json"#;

const ISSUE_CERTIFICATE: &str = "
    issue() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 2 \"$@\"; }
    mkdir certs; issue -subj /CN=private-ca -keyout ca.key -out mc/certs/CAs/ca.pem
    issue -subj /CN=minio -CA mc/certs/CAs/ca.pem -CAkey ca.key -keyout certs/private.key -out certs/public.crt \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";

pub(super) struct Minio {
    _server: Server,
    scheme: &'static str,
    port: u16,
    /// A shell in the server's directory.
    home: Shell,
}

impl Minio {
    /// Serves plain HTTP, with the bucket `yard`.
    pub(super) fn start(cluster: &Cluster) -> Minio {
        let minio = Minio::serve(cluster.shell(), "http");
        minio.with_client(&minio.home).run("mc mb store/yard");
        minio
    }

    /// Serves TLS with a private CA. The bucket `yard` has Object Lock and a default retention.
    pub(super) fn start_protected(cluster: &Cluster) -> Minio {
        let home = cluster.shell();
        home.run(&format!("mkdir -p mc/certs/CAs; {ISSUE_CERTIFICATE}"));

        let minio = Minio::serve(home, "https");
        let admin = minio.with_client(&minio.home);
        admin.run("mc mb --with-lock store/yard; mc retention set --default compliance 1d store/yard");
        minio
    }

    /// The private CA's certificate.
    pub(super) fn ca(&self) -> String {
        self.home.run("cat mc/certs/CAs/ca.pem")
    }

    /// Adds `mc`, with the alias `store` for the administrator.
    pub(super) fn with_client(&self, shell: &Shell) -> Shell {
        shell
            .clone()
            .with_programs(&conda_package(CLIENT).join("bin"))
            .with("MC_CONFIG_DIR", self.home.directory.join("mc"))
            .with("MC_UPDATE", "off")
            .with("MC_HOST_store", self.alias(USER, SECRET))
    }

    /// The value of a variable `MC_HOST_ALIAS`.
    pub(super) fn alias(&self, user: &str, secret: &str) -> String {
        format!("{}://{user}:{secret}@127.0.0.1:{}", self.scheme, self.port)
    }

    fn serve(home: Shell, scheme: &'static str) -> Minio {
        let port = free_port();
        let script = format!(
            "export MINIO_ROOT_USER={USER} MINIO_ROOT_PASSWORD={SECRET} MINIO_UPDATE=off MINIO_CALLHOME_ENABLE=off
            MINIO_BROWSER=off exec minio server --quiet --certs-dir certs --address 127.0.0.1:{port} objects"
        );
        home.run(CONFIGURE_CLIENT);

        let server = Server::start(&home.clone().with_programs(&conda_package(SERVER).join("bin")), &script);
        let minio = Minio { _server: server, scheme, port, home };
        let admin = minio.with_client(&minio.home);
        wait_for("MinIO", || admin.command("mc ls store").output().unwrap().status.success());
        minio
    }
}

impl Store for Minio {
    fn port(&self) -> u16 {
        self.port
    }

    fn configure(&self, shell: Shell, port: u16) -> Shell {
        shell
            .with("REPO", "s3://yard/some/prefix")
            .with("TIER", "s3://yard/cold")
            .with("AWS_ENDPOINT_URL", format!("{}://127.0.0.1:{port}", self.scheme))
            .with("AWS_REGION", "us-east-1")
            .with("AWS_ACCESS_KEY_ID", USER)
            .with("AWS_SECRET_ACCESS_KEY", SECRET)
    }
}
