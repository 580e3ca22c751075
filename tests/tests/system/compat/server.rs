//! A command that serves HTTP, and requests to it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, ChildStdout, Stdio};

use serde_json::Value;
use weft_tests::{PATIENCE, Shell, ends, free_port, signal};

/// A command that listens until it is dropped.
pub(super) struct Server {
    child: Child,
    output: BufReader<ChildStdout>,
    pub(super) port: u16,
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    head: String,
    pub(super) body: String,
}

impl Server {
    /// `command` ends with the option that takes the address, and `args` follow that.
    pub(super) fn start(shell: &Shell, command: &str, args: &str) -> Server {
        let port = free_port();
        let script = format!("exec {command} 127.0.0.1:{port} {args}");
        let mut child = shell.command(&script).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());

        Server { child, output, port }
    }

    /// Its output, up to the first line that has `word`.
    pub(super) fn read_until(&mut self, word: &str) -> String {
        let mut text = String::new();
        while !text.contains(word) {
            assert_ne!(self.output.read_line(&mut text).unwrap(), 0, "the server exited after:\n{text}");
        }
        text
    }

    pub(super) fn get(&self, path: &str) -> Response {
        self.request("GET", path, "", "")
    }

    pub(super) fn request(&self, method: &str, path: &str, headers: &str, body: &str) -> Response {
        request(&format!("127.0.0.1:{}", self.port), method, path, headers, body)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        signal(self.child.id(), libc::SIGTERM);
        ends(&mut self.child);
    }
}

impl Response {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// Each of `headers` ends with CRLF. The request is of HTTP/1.0, so that the response is not chunked.
pub(super) fn request(addr: &str, method: &str, path: &str, headers: &str, body: &str) -> Response {
    let head = format!("{method} {path} HTTP/1.0\r\nhost: {addr}\r\ncontent-length: {}\r\n{headers}", body.len());
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(format!("{head}\r\n{body}").as_bytes()).unwrap();

    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").expect("an HTTP response");

    Response { status: head[9..12].parse().unwrap(), head: head.into(), body: body.into() }
}

/// The headers of a request in JSON, with a key that `weft key create --json` printed.
pub(super) fn bearer(key: &Value) -> String {
    let [id, secret] = ["access_key", "secret_key"].map(|name| key[name].as_str().expect(name));
    format!("authorization: Bearer {id}:{secret}\r\ncontent-type: application/json\r\n")
}
