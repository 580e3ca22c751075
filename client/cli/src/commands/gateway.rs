//! `weft gateway`.

use tokio::net::TcpListener;
use weft_client::fs::Fs;
use weft_client::{ConnectOptions, CredentialFile, Kind, process_cred};

use crate::args::{ConnectArgs, GatewayArgs};
use crate::connect::{self, close, connect_with};
use crate::failure::{Doing, Failure};
use crate::interrupt::{Interrupts, until_interrupted};
use crate::output;

/// A gateway that is connected and listening.
pub(crate) struct Gateway {
    pub(crate) fs: Fs,
    pub(crate) url: String,
    listener: TcpListener,
    options: weft_s3::Options,
}

pub(crate) async fn run(to: &ConnectArgs, args: GatewayArgs) -> Result<(), Failure> {
    let gateway = until_interrupted(Gateway::start(connect::options(to), connect::credential(to)?, args)).await?;
    let mut interrupts = Interrupts::take()?;
    output::line(format!("serving S3 at {}", gateway.url))?;
    gateway.serve(interrupts.next()).await
}

impl Gateway {
    pub(crate) async fn start(
        connect: ConnectOptions,
        credential: Option<CredentialFile>,
        args: GatewayArgs,
    ) -> Result<Gateway, Failure> {
        let GatewayArgs { s3, buckets, s3_domain: domain, tls_cert, tls_key, allow_plaintext, upload_expiry } = args;
        let tls = tls_cert
            .zip(tls_key)
            .map(|(cert, key)| weft_s3::tls_config(&cert, &key))
            .transpose()
            .map_err(Failure::new)?;
        let addrs: Vec<_> = tokio::net::lookup_host(&s3).await.doing(format!("resolve {s3}"))?.collect();
        if tls.is_none() && !allow_plaintext && addrs.iter().any(|addr| !addr.ip().is_loopback()) {
            let failure = Failure::usage(format!("{s3} is not loopback, and data would cross the network unencrypted"));
            return Err(failure.hint("give --tls-cert and --tls-key, or --allow-plaintext"));
        }
        let connect = weft_s3::client_options(connect);
        let client = connect_with(connect.clone(), credential.map(CredentialFile::reloading).as_ref()).await?;
        let fs = Fs::new(client, process_cred());
        if fs.metadata(&buckets).await.doing("find the buckets in")?.kind != Kind::Directory {
            return Err(Failure::usage(format!("--buckets {buckets} is not a directory")));
        }
        let listener = TcpListener::bind(&addrs[..]).await.doing(format!("listen on {s3}"))?;
        let url = format!("http{}://{}", if tls.is_some() { "s" } else { "" }, listener.local_addr().doing("listen")?);
        Ok(Gateway { fs, url, listener, options: weft_s3::Options { buckets, domain, tls, upload_expiry, connect } })
    }

    /// Serves until `stop` completes, and finishes the requests in flight.
    pub(crate) async fn serve(self, stop: impl Future<Output = ()>) -> Result<(), Failure> {
        weft_s3::serve(self.fs.clone(), self.listener, self.options, stop).await;
        close(self.fs.client()).await
    }
}
