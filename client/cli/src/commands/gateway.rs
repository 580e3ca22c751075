//! `weft gateway`.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::{OptionFuture, join4};
use tokio::net::TcpListener;
use weft_client::fs::Fs;
use weft_client::{ConnectOptions, Connector, Cred, CredentialFile, Kind};
use weft_console::Platform;
use weft_kafka::{Tls, Tuning};
use weft_listener::{Certificate, Limits};
use weft_oidc::jobs::JobVerifier;

use super::gateway_credential::{cleaning_cred, keep_renewed, own_cred};
use super::sso;
use crate::args::{self, ConnectArgs, GatewayArgs, TlsArgs};
use crate::connect::{self, close, connect_with};
use crate::failure::{Doing, Failure};
use crate::interrupt::{Interrupts, until_interrupted};
use crate::output;

/// A gateway that is connected and listening.
pub(crate) struct Gateway {
    pub(crate) fs: Fs,
    pub(crate) s3: Option<Service<S3>>,
    pub(crate) kafka: Option<Service<weft_kafka::Gateway>>,
    pub(crate) ui: Option<Service<weft_console::Options>>,
    pub(crate) api: Option<Service<Api>>,
    platform: Platform,
    credential: Option<CredentialFile>,
}

pub(crate) struct S3 {
    options: weft_s3::Options,
    limits: Limits,
    /// For its own work in buckets.
    own: Fs,
}

/// MLflow, the Hub and the Iceberg catalog. They have connections of their own, which cache nothing.
pub(crate) struct Api {
    options: weft_api::Options,
    fs: Fs,
    /// For its own work.
    own: Fs,
}

/// One protocol of a gateway.
pub(crate) struct Service<T> {
    /// As clients are given it.
    pub(crate) address: String,
    listener: TcpListener,
    server: T,
}

pub(crate) async fn run(to: &ConnectArgs, args: GatewayArgs) -> Result<(), Failure> {
    if args.print_config {
        return output::bytes(args::config_template().as_bytes());
    }

    let connector = connect::connector(to, connect::options(to), connect::credential(to)?);
    let gateway = until_interrupted(Gateway::start(connector, args)).await?;
    let mut interrupts = Interrupts::take()?;

    gateway.s3.iter().try_for_each(|s3| output::line(format!("serving S3 at {}", s3.address)))?;
    gateway.kafka.iter().try_for_each(|kafka| output::line(format!("serving Kafka at {}", kafka.address)))?;
    gateway.ui.iter().try_for_each(|ui| output::line(format!("serving the console at {}", ui.address)))?;
    gateway.api.iter().try_for_each(|api| output::line(format!("serving MLflow and the Hub at {}", api.address)))?;

    gateway.serve(interrupts.next()).await
}

impl Gateway {
    pub(crate) async fn start(mut connector: Connector, args: GatewayArgs) -> Result<Gateway, Failure> {
        let connect = connector.options.clone();
        let tls = certificate(&args.tls)?;
        let provider = sso::provider(&args.oidc)?;

        let bind = async |addr: &String| listen(addr, tls.is_some() || args.tls.allow_plaintext).await;
        let s3 = OptionFuture::from(args.s3.as_ref().map(bind)).await.transpose()?;
        let kafka = OptionFuture::from(args.kafka.as_ref().map(bind)).await.transpose()?;
        let ui = OptionFuture::from(args.ui.as_ref().map(bind)).await.transpose()?;
        let api = OptionFuture::from(args.api.as_ref().map(bind)).await.transpose()?;
        let port = |listener: &Option<TcpListener>| Some(listener.as_ref()?.local_addr().ok()?.port());

        let mut platform = Platform::default();
        platform.roots = args.roots.roots()?;
        platform.roots.buckets.clone_from(&args.buckets);
        platform.api_port = port(&api);
        platform.s3_port = port(&s3);
        platform.endpoints.api.clone_from(&args.api_url);
        platform.endpoints.s3.clone_from(&args.s3_url);
        platform.endpoints.has_kafka_tls = tls.is_some();
        platform.url.clone_from(&args.ui_url);
        platform.provider = provider;
        let jobs = JobVerifier::new(args.jobs.config()).map_err(|error| Failure::new(error.to_string()))?;
        platform.jobs = Some(Arc::new(jobs));
        platform.idle_timeout = args.idle_timeout;
        platform.users = Some(limits(&args).users);
        platform.trusted_proxies = args.tls.trusted_proxies();

        let mut options = weft_api::Options::new(weft_api::client_options(connect.clone()));
        options.roots = platform.roots.clone();
        options.tls = tls.as_ref().map(Certificate::server_config);
        options.upload_expiry = args.upload_expiry;
        options.console_port = port(&ui);
        options.console_url = args.ui_url.as_ref().map(|url| url.origin().ascii_serialization());
        options.url.clone_from(&args.api_url);
        options.s3_port = port(&s3);
        options.s3_url.clone_from(&args.s3_url);
        options.limits = limits(&args);
        options.mlflow_redirect = args.mlflow_redirect;

        let ui = ui.map(|listener| start_ui(listener, &args, tls.clone(), connect.clone())).transpose()?;
        connector.options = weft_s3::client_options(connect);
        connector.credential = connector.credential.map(CredentialFile::reloading);
        let credential = connector.credential.clone();
        let client = connect::connect_by(connector.clone()).await?;
        if let Some(why) = client.obstacle_to_keys() {
            return Err(Failure::new(why));
        }

        let cred = own_cred(&client);
        let fs = Fs::new(client, cred.clone());
        if let Some(provider) = &platform.provider {
            sso::check(provider, fs.client()).await?;
        }

        let api = OptionFuture::from(api.map(|listener| start_api(listener, options, &connector, &cred)))
            .await
            .transpose()?;
        let s3 = s3.map(|listener| start_s3(listener, &fs, &args, tls.clone(), &connector));
        let s3 = OptionFuture::from(s3).await.transpose()?;
        let kafka = OptionFuture::from(kafka.map(|listener| start_kafka(listener, &args, tls, connector, cred)))
            .await
            .transpose()?;
        platform.endpoints.kafka = kafka.as_ref().map(|kafka| kafka.address.clone()).or(args.kafka_advertise);
        Ok(Gateway { fs, s3, kafka, ui, api, platform, credential })
    }

    /// Serves until `stop` completes, and finishes the requests in flight.
    pub(crate) async fn serve(self, stop: impl Future<Output = ()>) -> Result<(), Failure> {
        let stop = stop.shared();
        let own = self.s3.as_ref().map(|s3| s3.server.own.clone());
        let s3 = self.s3.map(|Service { listener, server: S3 { options, limits, own }, .. }| {
            let jobs = self.platform.jobs.clone();
            weft_s3::serve_with_jobs(self.fs.clone(), own, listener, options, limits, jobs, stop.clone())
        });

        let kafka = self.kafka.map(|kafka| kafka.server.serve(kafka.listener, stop.clone()));

        let ui = self
            .ui
            .map(|ui| weft_console::serve_with(self.fs.clone(), ui.listener, ui.server, self.platform, stop.clone()));

        let api = self.api.map(|api| api.server.serve(api.listener, stop.clone()));

        let all =
            join4(OptionFuture::from(s3), OptionFuture::from(kafka), OptionFuture::from(ui), OptionFuture::from(api));
        let (.., api) = tokio::select! {
            served = all => served,
            never = Box::pin(keep_renewed(self.fs.client(), self.credential.as_ref())) => match never {},
        };

        let closed = OptionFuture::from(own.as_ref().map(|own| close(own.client()))).await;
        close(self.fs.client()).await.and(closed.unwrap_or(Ok(()))).and(api.unwrap_or(Ok(())))
    }
}

impl Api {
    async fn serve(self, listener: TcpListener, stop: impl Future<Output = ()>) -> Result<(), Failure> {
        weft_api::serve(self.fs.clone(), self.own.clone(), listener, self.options, stop).await;
        close(self.fs.client()).await.and(close(self.own.client()).await)
    }
}

fn limits(args: &GatewayArgs) -> Limits {
    let mut limits = Limits::default();
    limits.idle = args.idle_timeout.unwrap_or(limits.idle);
    limits.users = args.max_users.map_or(limits.users, usize::from);
    limits.trusted_proxies = args.tls.trusted_proxies();
    limits
}

async fn start_api(
    listener: TcpListener,
    options: weft_api::Options,
    connector: &Connector,
    cred: &Cred,
) -> Result<Service<Api>, Failure> {
    let scheme = if options.tls.is_some() { "https" } else { "http" };
    let address = format!("{scheme}://{}", listener.local_addr().doing("listen")?);
    let connect = async || connect_with(options.connect.clone(), connector.credential.as_ref()).await;

    let fs = Fs::new(connect().await?, cred.clone());
    let own = Fs::new(connect().await?, cleaning_cred(fs.client(), cred));
    own.client().act_as_gateway();
    Ok(Service { address, listener, server: Api { options, fs, own } })
}

async fn start_s3(
    listener: TcpListener,
    fs: &Fs,
    args: &GatewayArgs,
    tls: Option<Certificate>,
    connector: &Connector,
) -> Result<Service<S3>, Failure> {
    let buckets = args.buckets.clone();
    let domain = args.s3_domain.clone();
    let tls = tls.map(|tls| tls.server_config());
    if fs.metadata(&buckets).await.doing("find the buckets in")?.kind != Kind::Directory {
        return Err(Failure::usage(format!("--buckets {buckets} is not a directory")));
    }

    let address = format!("http{}://{}", if tls.is_some() { "s" } else { "" }, listener.local_addr().doing("listen")?);
    let connect = connector.options.clone();
    let own = connect_with(connect.clone(), connector.credential.as_ref()).await?;
    own.act_as_gateway();

    let options = weft_s3::Options { buckets, domain, tls, upload_expiry: args.upload_expiry, connect };
    Ok(Service {
        address,
        listener,
        server: S3 { options, limits: limits(args), own: Fs::new(own, cleaning_cred(fs.client(), fs.cred())) },
    })
}

fn start_ui(
    listener: TcpListener,
    args: &GatewayArgs,
    tls: Option<Certificate>,
    connect: ConnectOptions,
) -> Result<Service<weft_console::Options>, Failure> {
    let address = format!("http{}://{}", if tls.is_some() { "s" } else { "" }, listener.local_addr().doing("listen")?);
    let host = |name: &String| name.rsplit_once(':').map_or(name.as_str(), |(host, _)| host).to_string();
    let public_host = args.ui_url.as_ref().and_then(|url| url.host_str()).map(String::from);
    let server = weft_console::Options {
        sign_in: weft_console::SignIn::Keys(connect),
        streams: args.streams.clone(),
        hosts: args.ui.iter().chain(&args.ui_hosts).map(host).chain(public_host).collect(),
        tls: tls.map(|tls| tls.server_config()),
    };
    Ok(Service { address, listener, server })
}

async fn start_kafka(
    listener: TcpListener,
    args: &GatewayArgs,
    tls: Option<Certificate>,
    connector: Connector,
    cred: Cred,
) -> Result<Service<weft_kafka::Gateway>, Failure> {
    let local = listener.local_addr().doing("listen")?;
    let given = args.kafka_advertise.as_ref().or(args.kafka.as_ref()).and_then(|addr| addr.rsplit_once(':'));
    let (host, port) = given.expect("the parser requires a port");
    let port = port.parse().ok().filter(|port| *port != 0).unwrap_or(local.port());
    let bare_host = host.trim_matches(['[', ']']);
    if bare_host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_unspecified()) {
        let failure = Failure::usage(format!("Kafka clients cannot connect to {host}"));
        return Err(failure.hint("give the name by which they reach this machine: --kafka-advertise HOST:PORT"));
    }

    let streams = args.streams.clone();
    let advertise = (bare_host.into(), port);
    let first = tls.as_ref().map(|tls| Tls { config: tls.server_config(), certificate: tls.leaf() });
    let options = weft_kafka::Options { streams, advertise, tls: first, connector, cred };

    let mut tuning = Tuning::default();
    tuning.compaction_memory = args.compaction_memory.unwrap_or(tuning.compaction_memory);
    tuning.users = limits(args).users;
    tuning.names_in_metrics = args.kafka_metric_names;

    let server = weft_kafka::Gateway::start_with(options, tuning).await;
    let server = server.doing(format!("serve the topics in {}", args.streams))?;
    Ok(Service { address: format!("{host}:{port}"), listener, server: server.following(tls) })
}

pub(super) async fn listen(addr: &str, off_loopback: bool) -> Result<TcpListener, Failure> {
    let addrs: Vec<_> = tokio::net::lookup_host(addr).await.doing(format!("resolve {addr}"))?.collect();
    if !off_loopback && addrs.iter().any(|addr| !addr.ip().is_loopback()) {
        let failure = Failure::usage(format!("{addr} is not loopback, and data would cross the network unencrypted"));
        return Err(failure.hint("give --tls-cert and --tls-key, or --allow-plaintext"));
    }
    TcpListener::bind(&addrs[..]).await.doing(format!("listen on {addr}"))
}

pub(super) fn certificate(args: &TlsArgs) -> Result<Option<Certificate>, Failure> {
    let Some((chain, key)) = args.tls_cert.as_ref().zip(args.tls_key.as_ref()) else { return Ok(None) };
    Certificate::load(chain, key).map(Some).map_err(|error| Failure::new(error.to_string()))
}
