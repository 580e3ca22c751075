//! One model server: a verified copy of a version, and the process that serves it.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode};
use rustix::process::{Pid, Signal, kill_process_group, set_parent_process_death_signal};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::ServeOptions;
use super::proxy::{Proxy, body};
use crate::cache;
use crate::env::{Environment, start_error};
use crate::error::{At, Error, Result};
use crate::release::{Ref, Reference, Releases};

const MLFLOW: &str = "mlflow models serve --model-uri {dir} --host 127.0.0.1 --port {port} --env-manager local";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a server may take to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a ready server listens. Each request in flight holds a reference.
pub(super) struct Endpoint {
    pub(super) version: u64,
    pub(super) addr: SocketAddr,
}

/// A version on this machine. It can be started again without the cluster.
pub(super) struct Model {
    version: u64,
    copy: TempDir,
    environment: Environment,
}

/// A running server. Dropping it kills its process group.
pub(super) struct Server {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) model: Arc<Model>,
    child: Child,
    group: Option<Pid>,
}

impl Model {
    pub(super) async fn fetch(models: &Releases, path: &str, version: u64) -> Result<Model> {
        let release = models.show(&Reference { path: path.into(), at: Ref::Version(version) }).await?;
        let parent = cache::dir("serve")?;
        let copy = tempfile::Builder::new().prefix("model-").tempdir_in(&parent).at(&parent)?;
        models.get(&release, copy.path()).await?;
        Ok(Model { version, copy, environment: Environment::of(models.fs(), release.info.environment.as_ref()).await? })
    }

    fn command(&self, options: &ServeOptions, port: u16) -> Result<Command> {
        let dir = self.copy.path();
        let words: Vec<&str> = match options.command.is_empty() {
            false => options.command.iter().map(String::as_str).collect(),
            true if dir.join("MLmodel").exists() => MLFLOW.split(' ').collect(),
            true => {
                let why = "it has no MLmodel file: name its server after `--`, with {dir} and {port} as arguments";
                return Err(Error::Invalid(why.into()));
            }
        };
        let fill = |word: &&str| word.replace("{port}", &port.to_string()).replace("{dir}", &dir.to_string_lossy());
        let mut command = Command::from(self.environment.command(fill(&words[0])));
        command.args(words[1..].iter().map(fill)).stdin(Stdio::null()).stdout(std::io::stderr()).process_group(0);
        command.env("WEFT_MODEL_DIR", dir).env("WEFT_MODEL_VERSION", self.version.to_string());
        command.env("WEFT_MODEL_PORT", port.to_string());
        // SAFETY: the closure makes one system call, which is async-signal-safe.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
        Ok(command)
    }
}

impl Server {
    /// Starts a server, and waits until it is ready.
    pub(super) async fn start(model: Arc<Model>, options: &ServeOptions, proxy: &Proxy) -> Result<Server> {
        let free = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
        let addr = free.map_err(|error| Error::Program(format!("no port is free: {error}")))?;
        let mut command = model.command(options, addr.port())?;
        let program = command.as_std().get_program().to_string_lossy().into_owned();
        let child = command.spawn().map_err(|error| start_error(&program, &error))?;
        let group = child.id().and_then(|id| Pid::from_raw(id as i32));
        let mut server = Server { endpoint: Arc::new(Endpoint { version: model.version, addr }), model, child, group };
        tokio::select! {
            status = server.child.wait() => {
                let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
                return Err(Error::Program(format!("{program} exited before it was ready ({status})")));
            }
            ready = timeout(options.start_timeout, until_ready(&server.endpoint, options.ready.as_deref(), proxy)) => {
                let (path, limit) = (options.ready.as_deref().unwrap_or("/ping"), humantime::format_duration(options.start_timeout));
                ready.map_err(|_| Error::Program(format!("{program} did not answer {path} within {limit}")))?;
            }
        }
        Ok(server)
    }

    /// The exit status, once the process has ended.
    pub(super) fn exited(&mut self) -> Option<String> {
        self.child.try_wait().ok().flatten().map(|status| status.to_string())
    }

    /// Waits for the requests in flight, then stops the process.
    pub(super) async fn drain(mut self, limit: Duration) {
        let idle = async {
            while Arc::strong_count(&self.endpoint) > 1 {
                sleep(POLL_INTERVAL).await;
            }
        };
        // After each limit the next step goes ahead regardless.
        let _ = timeout(limit, idle).await;
        self.signal(Signal::TERM);
        let _ = timeout(EXIT_TIMEOUT, self.child.wait()).await;
    }

    fn signal(&self, signal: Signal) {
        // Fails only if the group has no process left.
        let _ = self.group.map(|group| kill_process_group(group, signal));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Without a path of the user's choice, a server that does not know `/ping` is ready once it says so.
async fn until_ready(endpoint: &Endpoint, path: Option<&str>, proxy: &Proxy) {
    let unknown = [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED, StatusCode::NOT_IMPLEMENTED];
    loop {
        let mut request = Request::new(body(String::new()));
        *request.uri_mut() = endpoint.uri(path.unwrap_or("/ping")).unwrap_or_default();
        if let Ok(Ok(response)) = timeout(PROBE_TIMEOUT, proxy.client.request(request)).await
            && (response.status().is_success() || path.is_none() && unknown.contains(&response.status()))
        {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}
