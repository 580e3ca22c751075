//! How an HTTP connection ends.
//!
//! Some clients, such as urllib3 1.x, ignore `Content-Length` and take an orderly close for the end of a body. A
//! connection with an unfinished response must therefore end in an error that their transport reports.

use std::io;
use std::time::Duration;

use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::listener::Stream;

/// Longer than any TLS record, so it also spoils one that has been sent in part.
static INVALID_RECORD: [u8; 20 << 10] = [0; 20 << 10];

/// A [`Stream`] with access to its TCP socket.
pub(crate) trait Socket: Stream {
    fn tcp(&mut self) -> &mut TcpStream;

    fn is_tls(&self) -> bool;
}

impl Socket for TcpStream {
    fn tcp(&mut self) -> &mut TcpStream {
        self
    }

    fn is_tls(&self) -> bool {
        false
    }
}

impl Socket for TlsStream<TcpStream> {
    fn tcp(&mut self) -> &mut TcpStream {
        self.get_mut().0
    }

    fn is_tls(&self) -> bool {
        true
    }
}

impl Socket for BufReader<Box<dyn Socket>> {
    fn tcp(&mut self) -> &mut TcpStream {
        self.get_mut().tcp()
    }

    fn is_tls(&self) -> bool {
        self.get_ref().is_tls()
    }
}

/// From now on the peer gets a reset if the socket is dropped, or the process dies, before [`close`].
pub(crate) fn reset_unless_closed(tcp: &TcpStream) -> io::Result<()> {
    Ok(set_socket_linger(tcp, Some(Duration::ZERO))?)
}

/// Closes in order: the peer gets all that was sent.
pub(crate) fn close(mut socket: Box<dyn Socket>) -> io::Result<()> {
    Ok(set_socket_linger(socket.tcp(), None)?)
}

/// Makes the peer's read fail. Over TLS a reset is not enough: Python 3.11 reports it as the end of the stream.
pub(crate) async fn abort(mut socket: Box<dyn Socket>) -> io::Result<()> {
    if !socket.is_tls() {
        return Ok(());
    }

    socket.tcp().write_all(&INVALID_RECORD).await?;
    close(socket)
}
