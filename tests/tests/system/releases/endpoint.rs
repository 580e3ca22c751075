//! A model endpoint in front of a small Python server.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use weft_tests::{Shell, ends, free_port, signal, wait_for};

/// Answers with the content of `answer` and the request's body. `/slow` waits for the file that the body names.
/// While `hung.PID` or `broken.PID` exists, that server hangs or fails.
const SERVER: &str = r#"
import http.server, os, signal, socketserver, sys, time
def leave(*args):
    time.sleep(1)
    open(f"left.{os.getpid()}", "w")
    os._exit(0)
if os.environ.get("SLOW_EXIT"):
    signal.signal(signal.SIGTERM, leave)
answer = open(sys.argv[1] + "/answer", "rb").read()
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/exit":
            os._exit(1)
        if self.path == "/slow":
            open(body + b".waits", "w")
            while not os.path.exists(body):
                time.sleep(0.02)
        if self.path == "/who":
            body = f" {os.getpid()} {self.headers['Weft-User']} {self.headers['Authorization']}".encode()
        while os.path.exists(f"hung.{os.getpid()}") or os.path.exists("hung.shadow") and self.headers["Weft-Shadow"]:
            time.sleep(0.02)
        self.send_response(500 if os.path.exists(f"broken.{os.getpid()}") else 200)
        self.end_headers()
        self.wfile.write(answer + body)
    do_GET = do_POST
    def log_message(self, *args):
        pass
if not sys.argv[2].isdigit():
    open("socket", "w").write(sys.argv[2])
    socketserver.ThreadingUnixStreamServer(sys.argv[2], Handler).serve_forever()
http.server.ThreadingHTTPServer.request_queue_size = 128
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler).serve_forever()
"#;
pub(super) const COMMAND: &str = "--ready /ping -- python3 {dir}/server.py {dir} {port}";

pub(super) fn publish(shell: &Shell, path: &str, versions: u32) {
    std::fs::create_dir_all(shell.directory.join("out")).unwrap();
    std::fs::write(shell.directory.join("out/server.py"), SERVER).unwrap();
    shell.run(&format!("for n in $(seq {versions}); do echo -n v$n: >out/answer; weft model publish out {path}; done"));
    shell.run(&format!("weft model alias {path} champion 1"));
}

pub(super) struct Endpoint {
    pub(super) port: u16,
    pub(super) process: Child,
}

#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) path: &'static str,
    pub(super) body: &'static str,
}

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) version: u64,
    pub(super) body: String,
}

impl Endpoint {
    pub(super) fn start(shell: &Shell, path: &str, args: &str) -> Endpoint {
        let port = free_port();
        let process =
            shell.command(&format!("exec weft model serve {path} --listen :{port} {args} >serve.log")).spawn();
        let mut endpoint = Endpoint { port, process: process.unwrap() };
        wait_for("the endpoint", || {
            assert!(endpoint.process.try_wait().unwrap().is_none(), "serve exited");
            TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        endpoint
    }

    pub(super) fn post(&self, path: &str, headers: &str, body: &str) -> Response {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        let head = format!("Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
        write!(stream, "POST {path} HTTP/1.0\r\n{headers}{head}\r\n\r\n{body}").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").expect("a response");
        let version = head.lines().find_map(|line| line.strip_prefix("Weft-Model-Version: ")?.parse().ok());
        Response { status: head[9..12].parse().unwrap(), version: version.unwrap_or(0), body: body.into() }
    }

    fn send(&self, request: Request) -> Response {
        self.post(request.path, "", request.body)
    }

    pub(super) fn wait_for_version(&self, request: Request, version: u64) {
        wait_for(
            &format!("version {version}"),
            || matches!(self.send(request), Response { status: 200, version: found, .. } if found == version),
        );
    }

    /// The process id of a server that answers.
    pub(super) fn server(&self) -> u32 {
        let mut pid = None;
        wait_for("a server", || {
            let response = self.post("/who", "", "");
            pid = response.body.split(' ').nth(1).and_then(|pid| pid.parse().ok()).filter(|_| response.status == 200);
            pid.is_some()
        });
        pid.unwrap()
    }

    pub(super) fn wait_for_metric(&self, line: &str) {
        wait_for(line, || self.post("/metrics", "", "").body.contains(&format!("weft_model_{line}\n")));
    }

    /// Runs `change` under 50 requests a second, all of which must succeed. Returns the bodies by version.
    pub(super) fn under_load(&self, request: Request, change: impl FnOnce() + Send) -> BTreeMap<u64, String> {
        let loading = AtomicBool::new(true);
        let mut bodies = BTreeMap::new();
        std::thread::scope(|scope| {
            let changing = scope.spawn(|| (change(), loading.store(false, Ordering::Relaxed)));
            let mut requests = Vec::new();
            while loading.load(Ordering::Relaxed) && !changing.is_finished() {
                requests.push(scope.spawn(move || self.send(request)));
                std::thread::sleep(Duration::from_millis(20));
            }
            for response in requests.into_iter().map(|request| request.join().unwrap()) {
                assert_eq!(response.status, 200, "{}", response.body);
                assert_eq!(*bodies.entry(response.version).or_insert(response.body.clone()), response.body);
            }
        });
        bodies
    }

    pub(super) fn assert_90_to_10(&self, request: Request) {
        (1..=2).for_each(|version| self.wait_for_version(request, version));
        let versions: Vec<u64> = (0..1000).map(|_| self.send(request).version).collect();
        let count = |version| versions.iter().filter(|found| **found == version).count();
        assert!((850..=950).contains(&count(1)) && count(1) + count(2) == 1000, "{} and {}", count(1), count(2));
        weft_tests::say(&format!("a 90/10 route: {} and {}", count(1), count(2)));
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        if self.process.try_wait().unwrap().is_none() {
            signal(self.process.id(), libc::SIGTERM);
            assert!(ends(&mut self.process) || std::thread::panicking(), "serve did not stop");
        }
    }
}

pub(super) const ECHO: Request = Request { path: "/predict", body: "x" };
