//! How the endpoint reaches a model server: by a loopback port, which every local user can reach too, or by a Unix socket
//! in a private directory.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tempfile::TempDir;
use tokio::net::UnixStream;
use weft_listener::Body;

use crate::error::{At, Error, Result};

/// Unlike TCP, a Unix socket does not wait for room in its listen backlog.
const BACKLOG_PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Port,
    Socket,
}

impl Transport {
    /// For a server's command line, which is empty for MLflow's. `None` if it must be private and cannot be.
    pub(super) fn choose(words: &[String], must_be_private: bool) -> Option<Transport> {
        let has = |placeholder: &str| words.iter().any(|word| word.contains(placeholder));
        if has("{socket}") && !has("{port}") {
            Some(Transport::Socket)
        } else if must_be_private {
            words.is_empty().then_some(Transport::Socket)
        } else {
            Some(Transport::Port)
        }
    }
}

/// Why a request got no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// The server has not seen the request.
    #[error("{0}")]
    Connect(String),
    #[error("{0}")]
    Exchange(String),
}

pub(super) type Sent = std::result::Result<Response<Incoming>, SendError>;

/// Where one server is to listen. Dropping it removes the directory.
pub(super) struct Socket {
    dir: TempDir,
    pub(super) path: PathBuf,
}

impl Socket {
    /// It is outside the cache, because a socket's path has at most 107 bytes.
    pub(super) fn new(port: u16) -> Result<Socket> {
        let dir = tempfile::Builder::new().prefix("weft-").permissions(Permissions::from_mode(0o700)).tempdir();
        let dir = dir.at(std::env::temp_dir())?;
        let path = dir.path().join(format!("http:{port}"));

        // Some servers would truncate it, and so listen outside the directory.
        if SocketAddr::from_pathname(&path).is_err() {
            return Err(Error::Invalid(format!("{} is too long for a socket: set a shorter TMPDIR", path.display())));
        }
        Ok(Socket { dir, path })
    }

    /// The host for which gunicorn takes `HOST:PORT` to mean this socket. No server can bind a TCP port on it.
    pub(super) fn host(&self) -> String {
        format!("unix:{}/http", self.dir.path().display())
    }

    /// Each request has a connection of its own, which is cheap here.
    pub(super) fn send(&self, request: Request<Body>) -> BoxFuture<'static, Sent> {
        let (mut head, body) = request.into_parts();
        head.uri = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        head.headers.entry(header::HOST).or_insert(HeaderValue::from_static("localhost"));

        let body = body.map_err(io::Error::other).boxed_unsync();
        Box::pin(exchange(self.path.clone(), Request::from_parts(head, body)))
    }
}

async fn exchange(path: PathBuf, request: Request<UnsyncBoxBody<Bytes, io::Error>>) -> Sent {
    let stream = connect(&path).await.map_err(|error| SendError::Connect(error.to_string()))?;
    let opened = http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = opened.map_err(|error| SendError::Connect(error.to_string()))?;

    // It ends with the response, which also gets its errors.
    tokio::spawn(connection);
    sender.send_request(request).await.map_err(|error| SendError::Exchange(error.to_string()))
}

async fn connect(path: &Path) -> io::Result<UnixStream> {
    loop {
        match UnixStream::connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => tokio::time::sleep(BACKLOG_PAUSE).await,
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Transport::{self, Port, Socket};

    #[test]
    fn a_private_server_never_gets_a_port() {
        for (command, expected) in [
            ("", [Some(Port), Some(Socket)]),
            ("server --uds={socket}", [Some(Socket), Some(Socket)]),
            ("server {socket} {port}", [Some(Port), None]),
            ("server", [Some(Port), None]),
        ] {
            let words: Vec<String> = command.split_whitespace().map(String::from).collect();
            assert_eq!([false, true].map(|is_private| Transport::choose(&words, is_private)), expected, "{command}");
        }
    }
}
