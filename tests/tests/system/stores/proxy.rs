//! An HTTP/1.1 proxy that injects faults in front of a store.
//!
//! It buffers whole requests and responses, so only the client sees the faults, and the store's own timeouts play no part.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

const THROTTLING: Duration = Duration::from_secs(120);
const SLOW_DOWN: &str = "<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>";
/// An upload or download of this size holds file data, and counts as a transfer.
const TRANSFER_BYTES: usize = 128 << 10;
/// Connections take turns on a limited link, with this much each.
const SLICE_BYTES: usize = 4 << 10;

/// The fate of one transfer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// It passes, so that the next fault comes in the middle of the work.
    Pass,
    /// It gets `503 SlowDown`, and so does every request in the next two minutes.
    Throttle,
    /// The connection goes silent after half of the body.
    Stall,
    /// The store carries it out, but the connection goes silent before the response.
    LoseResponse,
    /// The store never sees it. Unlike the others, this fault takes the next request of any size.
    Swallow,
}

/// Runs until the test's process ends.
pub(super) struct Proxy {
    pub(super) port: u16,
    link: Arc<Link>,
}

impl Proxy {
    pub(super) fn start(store_port: u16) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        // With loopback's large segments and buffers, the kernel would accept megabytes of an upload at once.
        set_option(&listener, libc::IPPROTO_TCP, libc::TCP_MAXSEG, 1460);
        set_option(&listener, libc::SOL_SOCKET, libc::SO_RCVBUF, 64 << 10);

        let link = Arc::new(Link { store_port, state: Mutex::default() });
        let shared = link.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let link = shared.clone();
                // An error means that a peer has closed its connection, and closes the other.
                thread::spawn(move || link.serve(&client));
            }
        });
        Proxy { port, link }
    }

    /// Runs `work`, whose transfers meet `faults` in turn. It must meet them all.
    pub(super) fn inject<T>(&self, faults: &[Fault], work: impl FnOnce() -> T) -> T {
        self.link.state.lock().unwrap().faults.extend(faults);
        let result = work();

        let left = self.link.state.lock().unwrap().faults.clone();
        assert!(left.is_empty(), "no request met {left:?}");
        result
    }

    /// Limits the sum of all connections, in both directions.
    pub(super) fn limit(&self, bits_per_s: u32) {
        self.link.state.lock().unwrap().bits_per_s = Some(bits_per_s);
    }
}

struct Link {
    store_port: u16,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    faults: VecDeque<Fault>,
    throttled_until: Option<Instant>,
    bits_per_s: Option<u32>,
    /// When the link has carried all that is queued.
    busy_until: Option<Instant>,
}

impl Link {
    fn serve(&self, client: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        let mut reader = BufReader::new(client);
        loop {
            let head = Head::read(&mut reader)?;
            let length = head.content_length();
            self.carry(head.0.len());

            let fault = self.next_fault(length);
            if fault == Fault::Stall {
                self.receive(&mut reader, length / 2)?;
                go_silent();
            }
            let body = self.receive(&mut reader, length)?;
            if fault == Fault::Swallow {
                go_silent();
            }

            let response = if self.is_throttled() { slow_down(&head) } else { self.forward(&head, &body)? };
            let fault = if response.len() >= TRANSFER_BYTES { self.next_fault(response.len()) } else { fault };
            match fault {
                Fault::Pass => self.send(client, &response)?,
                Fault::Throttle => self.send(client, &slow_down(&head))?,
                Fault::LoseResponse | Fault::Swallow => go_silent(),
                Fault::Stall => {
                    self.send(client, &response[..response.len() / 2])?;
                    go_silent();
                }
            }
        }
    }

    /// Takes the next fault, if it applies to a message of this size.
    fn next_fault(&self, bytes: usize) -> Fault {
        let mut state = self.state.lock().unwrap();
        if bytes < TRANSFER_BYTES && state.faults.front() != Some(&Fault::Swallow) {
            return Fault::Pass;
        }

        let fault = state.faults.pop_front().unwrap_or(Fault::Pass);
        if fault == Fault::Throttle {
            state.throttled_until = Some(Instant::now() + THROTTLING);
        }
        fault
    }

    fn is_throttled(&self) -> bool {
        self.state.lock().unwrap().throttled_until.is_some_and(|until| Instant::now() < until)
    }

    /// Asks the store on a connection of its own, whose end marks the end of the response.
    fn forward(&self, head: &Head, body: &[u8]) -> io::Result<Vec<u8>> {
        let mut store = TcpStream::connect(("127.0.0.1", self.store_port))?;
        store.write_all(head.with_connection("close").as_bytes())?;
        // A store may refuse a request without reading its body.
        let _ = store.write_all(body);

        let mut reader = BufReader::new(store);
        let mut response = Head::read(&mut reader)?.with_connection("keep-alive").into_bytes();
        reader.read_to_end(&mut response)?;
        Ok(response)
    }

    fn receive(&self, client: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
        let mut body = vec![0; length];
        for slice in body.chunks_mut(SLICE_BYTES) {
            client.read_exact(slice)?;
            self.carry(slice.len());
        }
        Ok(body)
    }

    fn send(&self, mut client: &TcpStream, bytes: &[u8]) -> io::Result<()> {
        for slice in bytes.chunks(SLICE_BYTES) {
            self.carry(slice.len());
            client.write_all(slice)?;
        }
        Ok(())
    }

    /// Waits for as long as the link takes for these bytes, and for those queued before them.
    fn carry(&self, bytes: usize) {
        let mut state = self.state.lock().unwrap();
        let Some(bits_per_s) = state.bits_per_s else { return };

        let now = Instant::now();
        let done = state.busy_until.unwrap_or(now).max(now) + Duration::from_secs(8 * bytes as u64) / bits_per_s;
        state.busy_until = Some(done);
        drop(state);

        thread::sleep(done - now);
    }
}

/// The first line and the headers of a message, without the empty line.
struct Head(String);

impl Head {
    fn read(reader: &mut impl BufRead) -> io::Result<Head> {
        let mut text = String::new();
        while !text.ends_with("\r\n\r\n") {
            if reader.read_line(&mut text)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Head(text.trim_end().into()))
    }

    /// Weft states the length of each body that it sends.
    fn content_length(&self) -> usize {
        let text = self.0.to_ascii_lowercase();
        let value = text.lines().find_map(|line| line.strip_prefix("content-length:"));
        value.map_or(0, |value| value.trim().parse().unwrap())
    }

    /// The head for sending, with this `Connection` header in place of its own.
    fn with_connection(&self, value: &str) -> String {
        let lines: Vec<_> =
            self.0.lines().filter(|line| !line.to_ascii_lowercase().starts_with("connection:")).collect();
        format!("{}\r\nconnection: {value}\r\n\r\n", lines.join("\r\n"))
    }
}

fn slow_down(request: &Head) -> Vec<u8> {
    let length = SLOW_DOWN.len();
    let body = if request.0.starts_with("HEAD ") { "" } else { SLOW_DOWN };
    format!("HTTP/1.1 503 Slow Down\r\ncontent-type: application/xml\r\ncontent-length: {length}\r\n\r\n{body}").into()
}

/// Keeps this thread's connection open, and never uses it again.
fn go_silent() -> ! {
    loop {
        thread::park();
    }
}

/// Accepted connections inherit the option.
fn set_option(listener: &TcpListener, level: i32, name: i32, value: i32) {
    let size = size_of::<i32>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and the call only reads `size` bytes of `value`.
    let result = unsafe { libc::setsockopt(listener.as_raw_fd(), level, name, (&raw const value).cast(), size) };
    assert_eq!(result, 0, "set a socket option: {}", io::Error::last_os_error());
}
